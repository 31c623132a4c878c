import java.sql.Connection;
import java.sql.SQLException;

/** The code under test in the Java recipe of examples/testing. */
record Payments(Connection db) {
    void pay(int orderId) throws SQLException {
        try (var insert = db.prepareStatement("""
                INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
                VALUES ('order', ?, 'OrderPaid', '{}')""")) {
            insert.setString(1, Integer.toString(orderId));
            insert.execute();
        }
    }
}
