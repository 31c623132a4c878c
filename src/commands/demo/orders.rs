//! Simulates the demo's application, in which orders are placed, paid and shipped. Each step is one transaction that
//! also writes an event. Every seventh transaction is rolled back, and the next transaction repeats its step.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use crate::failure::Fallible;
use crate::postgres::{SqlError, SqlSession, Transaction};

use super::ledger::WrittenRow;
use super::screen::Screen;

/// The statement that creates the application's table.
pub(crate) const ORDERS_TABLE: &str = "\
CREATE TABLE orders (
    id     bigint PRIMARY KEY,
    total  numeric(10, 2) NOT NULL,
    status text NOT NULL
);";

/// The topic of the orders' events under the default template.
pub(crate) const TOPIC: &str = "outbox.event.order";

const PLACE: &str = "INSERT INTO orders (id, total, status) VALUES ($1, $2::text::numeric, $3)";
const CHANGE: &str = "UPDATE orders SET total = $2::text::numeric, status = $3 WHERE id = $1";
const EVENT: &str = "\
INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
VALUES ('order', $1, $2, $3::text::jsonb)
RETURNING message_id::text";

const BETWEEN: Duration = Duration::from_millis(100);
const ROLLED_BACK_EVERY: usize = 7;
/// The number of orders that are open at the same time.
const OPEN_MAX: usize = 5;

/// Announces that the transaction of a row is about to commit or roll back.
#[derive(Debug)]
pub(crate) enum TransactionEnd {
    Commit(WrittenRow),
    Rollback(WrittenRow),
}

/// The stages of an order, in the order in which it passes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OrderStatus {
    Placed,
    Paid,
    Shipped,
}

impl OrderStatus {
    fn as_str(self) -> &'static str {
        match self {
            OrderStatus::Placed => "placed",
            OrderStatus::Paid => "paid",
            OrderStatus::Shipped => "shipped",
        }
    }
}

/// One step in the life of an order.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OrderChange {
    id: i64,
    cents: i64,
    status: OrderStatus,
}

impl OrderChange {
    fn event(&self) -> String {
        format!("order_{}", self.status.as_str())
    }

    fn key(&self) -> String {
        self.id.to_string()
    }

    fn total(&self) -> String {
        format!("{}.{:02}", self.cents / 100, self.cents % 100)
    }

    fn payload(&self) -> String {
        format!(r#"{{"order": {}, "total": {}, "status": "{}"}}"#, self.id, self.total(), self.status.as_str())
    }
}

/// Writes the orders and their events.
pub(crate) struct OrderWriter {
    next_id: i64,
    open: VecDeque<OrderChange>,
}

impl OrderWriter {
    pub(crate) fn new() -> OrderWriter {
        OrderWriter { next_id: 1001, open: VecDeque::new() }
    }

    /// Returns the next step, without applying it.
    fn next(&self) -> OrderChange {
        match self.open.front() {
            Some(order) if self.open.len() >= OPEN_MAX => {
                let status = if order.status == OrderStatus::Placed { OrderStatus::Paid } else { OrderStatus::Shipped };
                OrderChange { status, ..order.clone() }
            }
            // The amount is arbitrary, and only has to differ between orders.
            _ => OrderChange {
                id: self.next_id,
                cents: 1_990 + self.next_id * 7_919 % 20_000,
                status: OrderStatus::Placed,
            },
        }
    }

    /// Applies a step that was committed.
    fn done(&mut self, step: OrderChange) {
        match step.status {
            OrderStatus::Placed => self.next_id += 1,
            OrderStatus::Paid | OrderStatus::Shipped => drop(self.open.pop_front()),
        }
        if step.status != OrderStatus::Shipped {
            self.open.push_back(step);
        }
    }

    /// Runs one transaction as a user would type it, and prints its SQL.
    pub(crate) async fn example(&mut self, session: &SqlSession, screen: &Screen) -> Fallible<WrittenRow> {
        let step = self.next();
        let sql = format!(
            "BEGIN;\n\
             INSERT INTO orders (id, total, status) VALUES ({id}, {total}, '{status}');\n\
             INSERT INTO outbox_messages\n\
             \x20   (aggregate_type, aggregate_id, event_type, payload)\n\
             VALUES ('order', '{id}', '{event}',\n\
             \x20   '{payload}');\n\
             COMMIT;",
            id = step.id,
            total = step.total(),
            status = step.status.as_str(),
            event = step.event(),
            payload = step.payload(),
        );
        screen.code(&sql)?;
        let at = Instant::now();
        session.batch_execute(&sql).await?;
        let find = "SELECT message_id::text FROM outbox_messages WHERE aggregate_id = $1";
        let row = session.query_one(find, &[&step.key()]).await?;
        let id = row.try_get(0)?;
        let written = WrittenRow { id, key: step.key(), event: step.event(), at };
        self.done(step);
        Ok(written)
    }

    /// Runs the given number of transactions at a steady rate, of which the last always commits. Each transaction is
    /// announced on `endings` before it ends, so that the receiver knows a message before it can arrive.
    pub(crate) async fn write_orders(
        &mut self,
        session: &SqlSession,
        transactions: usize,
        endings: mpsc::Sender<TransactionEnd>,
    ) -> Result<(), SqlError> {
        let mut pace = tokio::time::interval(BETWEEN);
        for n in 1..=transactions {
            pace.tick().await;
            let step = self.next();
            let statement = if step.status == OrderStatus::Placed { PLACE } else { CHANGE };
            let transaction = Transaction::begin(session, "").await?;
            session.execute(statement, &[&step.id, &step.total(), &step.status.as_str()]).await?;
            let row = session.query_one(EVENT, &[&step.key(), &step.event(), &step.payload()]).await?;
            let id = row.try_get(0)?;
            let written = WrittenRow { id, key: step.key(), event: step.event(), at: Instant::now() };
            // If the receiver was dropped, the demo is ending anyway.
            if n % ROLLED_BACK_EVERY == 0 && n < transactions {
                let _ = endings.send(TransactionEnd::Rollback(written)).await;
                transaction.roll_back().await?;
            } else {
                let _ = endings.send(TransactionEnd::Commit(written)).await;
                transaction.commit().await?;
                self.done(step);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_are_placed_paid_and_shipped_in_this_order_with_several_open() {
        let mut orders = OrderWriter::new();
        let mut steps = Vec::new();
        for _ in 0..60 {
            let step = orders.next();
            steps.push(step.clone());
            orders.done(step);
        }
        let of = |id| steps.iter().filter(|step| step.id == id).map(|step| step.status).collect::<Vec<_>>();
        assert_eq!(of(1001), [OrderStatus::Placed, OrderStatus::Paid, OrderStatus::Shipped]);
        assert_eq!(of(1007), [OrderStatus::Placed, OrderStatus::Paid, OrderStatus::Shipped]);
        assert!(steps.iter().take(10).map(|step| step.id).collect::<std::collections::HashSet<_>>().len() >= OPEN_MAX);
    }

    #[test]
    fn a_rolled_back_step_is_repeated() {
        let mut orders = OrderWriter::new();
        for _ in 0..8 {
            let step = orders.next();
            assert_eq!(orders.next(), step);
            orders.done(step);
        }
    }

    #[test]
    fn a_payload_is_json() {
        let step = OrderChange { id: 7, cents: 1_205, status: OrderStatus::Paid };
        let payload: serde_json::Value = serde_json::from_str(&step.payload()).unwrap();
        assert_eq!(payload, serde_json::json!({"order": 7, "total": 12.05, "status": "paid"}));
    }
}
