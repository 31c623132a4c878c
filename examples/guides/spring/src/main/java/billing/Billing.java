package billing;

import java.nio.charset.StandardCharsets;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.messaging.Message;
import org.springframework.messaging.handler.annotation.Header;

/** Prints the message ids that Spring's two kinds of consumers see, and exits when each has read `records` records. */
@SpringBootApplication
public class Billing {
    private static final Semaphore RECEIVED = new Semaphore(0);

    @Bean
    Consumer<Message<String>> stream() {
        return message -> print("stream", message.getHeaders().get("id"), message.getHeaders().get("message_id"));
    }

    @KafkaListener(topics = "${topic}", groupId = "${topic}.listener")
    void listen(
            @Header(name = "id", required = false) String id,
            @Header(name = "message_id", required = false) String messageId) {
        print("listener", id, messageId);
    }

    private static void print(String consumer, Object id, Object messageId) {
        Object text = messageId instanceof byte[] bytes ? new String(bytes, StandardCharsets.UTF_8) : messageId;
        System.out.println(consumer + " " + id + " " + text);
        RECEIVED.release();
    }

    public static void main(String[] arguments) throws InterruptedException {
        try (var application = SpringApplication.run(Billing.class, arguments)) {
            RECEIVED.acquire(2 * application.getEnvironment().getRequiredProperty("records", Integer.class));
        }
    }
}
