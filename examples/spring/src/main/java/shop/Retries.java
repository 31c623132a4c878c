package shop;

import java.util.Map;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.kafka.listener.DefaultErrorHandler;
import org.springframework.util.backoff.FixedBackOff;

/** Retries a failed record every second, whatever the exception, and never skips it. */
@Configuration
class Retries {
    private static final Logger LOG = LoggerFactory.getLogger(Retries.class);

    @Bean
    DefaultErrorHandler errorHandler() {
        var handler = new DefaultErrorHandler(new FixedBackOff(1000, FixedBackOff.UNLIMITED_ATTEMPTS));
        handler.setClassifications(Map.of(), true);
        handler.setRetryListeners((record, error, attempt) -> LOG.warn("attempt {} has failed", attempt, error));
        return handler;
    }
}
