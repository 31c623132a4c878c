// Adds the amounts of a topic's records to balances_java: each record once, however often it is delivered.
import static java.nio.charset.StandardCharsets.UTF_8;

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.serialization.StringDeserializer;
import tools.jackson.databind.json.JsonMapper;

/** What must happen once; the Kafka group may change, this may not. */
final String CONSUMER = "balances_java";

final JsonMapper JSON = new JsonMapper();

/** Does the record's work, unless it was done before: both are one transaction. Returns whether it did. */
boolean handle(Connection db, ConsumerRecord<String, String> record, boolean byToken) throws SQLException {
    var account = Objects.requireNonNullElse(record.key(), "");
    boolean first;
    try (var firstTime = db.prepareStatement("SELECT first_time(?, ?::uuid, ?, ?, ?, ?)")) {
        firstTime.setString(1, CONSUMER);
        firstTime.setString(2, header(record, "id"));
        firstTime.setString(3, record.topic());
        firstTime.setInt(4, record.partition());
        firstTime.setString(5, account);
        firstTime.setString(6, byToken ? header(record, "token") : null);
        var row = firstTime.executeQuery();
        row.next();
        first = row.getBoolean(1);
    }
    if (first) {
        try (var add = db.prepareStatement("""
                INSERT INTO balances_java AS b (account, amount) VALUES (?, ?)
                ON CONFLICT (account) DO UPDATE SET amount = b.amount + excluded.amount""")) {
            add.setString(1, account);
            add.setLong(2, JSON.readTree(record.value()).get("amount").longValue());
            add.executeUpdate();
        }
    }
    db.commit();
    return first;
}

String header(ConsumerRecord<?, ?> record, String name) {
    var header = record.headers().lastHeader(name);
    return header == null ? null : new String(header.value(), UTF_8);
}

void main(String[] args) throws Exception {
    var topic = args[0];
    var byToken = args[2].equals("tokens");
    var limit = Long.parseLong(args[3]); // 0: until caught up
    var crashAfter = Long.parseLong(System.getenv().getOrDefault("CRASH_AFTER", "0"));
    var settings = Map.<String, Object>of(
            ConsumerConfig.BOOTSTRAP_SERVERS_CONFIG, System.getenv("KAFKA_BOOTSTRAP_SERVERS"),
            ConsumerConfig.GROUP_ID_CONFIG, args[1],
            ConsumerConfig.AUTO_OFFSET_RESET_CONFIG, "earliest",
            ConsumerConfig.SESSION_TIMEOUT_MS_CONFIG, 10_000, // for so long nobody reads what a killed consumer had
            ConsumerConfig.ENABLE_AUTO_COMMIT_CONFIG, false);
    long processed = 0;
    long skipped = 0;
    // Whatever is thrown ends the program, and with the connection its transaction.
    try (var db = connect(System.getenv("DATABASE_URL"));
            var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
        var ends = consumer.endOffsets(consumer.partitionsFor(topic).stream()
                .map(partition -> new TopicPartition(topic, partition.partition())).toList());
        consumer.subscribe(ends.keySet().stream().map(TopicPartition::topic).distinct().toList());
        while (limit == 0 ? !reached(consumer, ends) : processed + skipped < limit) {
            var done = new HashMap<TopicPartition, OffsetAndMetadata>();
            for (var record : consumer.poll(Duration.ofSeconds(1))) {
                if (handle(db, record, byToken)) {
                    if (++processed == crashAfter) {
                        Runtime.getRuntime().halt(137);
                    }
                } else {
                    skipped++;
                }
                done.put(new TopicPartition(topic, record.partition()), new OffsetAndMetadata(record.offset() + 1));
                if (processed + skipped == limit) {
                    break;
                }
            }
            try {
                consumer.commitSync(done);
            } catch (CommitFailedException | RebalanceInProgressException e) {
                // The partitions are going to another consumer, which skips what is done.
            }
        }
    }
    System.out.printf("processed %d skipped %d%n", processed, skipped);
}

boolean reached(KafkaConsumer<?, ?> consumer, Map<TopicPartition, Long> ends) {
    var assigned = consumer.assignment();
    return !assigned.isEmpty() && assigned.stream().allMatch(it -> consumer.position(it) >= ends.get(it));
}

/** JDBC wants the user apart from the address. */
Connection connect(String url) throws SQLException {
    var uri = URI.create(url);
    var user = uri.getUserInfo().split(":", 2);
    var address = "jdbc:postgresql://" + uri.getHost() + ":" + uri.getPort() + uri.getPath();
    var db = DriverManager.getConnection(address, user[0], user.length > 1 ? user[1] : "");
    db.setAutoCommit(false);
    return db;
}
