package shop;

import java.nio.charset.StandardCharsets;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;

/** Adds one line to an invoice for each event. It would normally belong to another service, with its own database. */
@Component
public class Billing {
    private static final Logger LOG = LoggerFactory.getLogger(Billing.class);

    private final JdbcClient jdbc;

    Billing(JdbcClient jdbc) {
        this.jdbc = jdbc;
    }

    @KafkaListener(topics = "${billing.topic}")
    @Transactional
    public void bill(ConsumerRecord<String, String> record) {
        var id = new String(record.headers().lastHeader("id").value(), StandardCharsets.UTF_8);
        if (jdbc.sql("SELECT first_time('billing', ?::uuid)").param(id).query(Boolean.class).single()) {
            addLine(record.key(), record.value());
        }
    }

    private void addLine(String order, String event) {
        jdbc.sql("INSERT INTO invoice_lines (order_id, amount) VALUES (?::bigint, (?::jsonb ->> 'amount')::bigint)")
                .params(order, event)
                .update();
        LOG.info("billed order {}", order);
    }
}
