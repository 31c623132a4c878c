"""Adds the amounts of a topic's records to balances_python: each record once, however often it is delivered."""

import argparse
import json
import os
import signal
from contextlib import closing

import psycopg
from confluent_kafka import Consumer, KafkaError, KafkaException, Message

CONSUMER = "balances_python"  # what must happen once; the Kafka group may change, this may not


def handle(db: psycopg.Connection, record: Message, by_token: bool) -> bool:
    """Does the record's work, unless it was done before: both are one transaction. Returns whether it did."""
    headers = dict(record.headers())
    message_id = headers["id"].decode()
    token = headers["token"].decode() if by_token and "token" in headers else None
    account = (record.key() or b"").decode()
    with db.transaction():
        if message_id.isdigit():  # a failover can give an integer id to a second event, so the content counts too
            (message_id,) = db.execute(
                "SELECT md5(ROW(%s::text, %s::text, %s::text, %s::text)::text)::uuid",
                (message_id, record.topic(), account, record.value().decode()),
            ).fetchone()
        (first,) = db.execute(
            "SELECT first_time(%s, %s, %s, %s, %s, %s)",
            (CONSUMER, message_id, record.topic(), record.partition(), account, token),
        ).fetchone()
        if first:
            db.execute(
                """INSERT INTO balances_python AS b (account, amount) VALUES (%s, %s)
                   ON CONFLICT (account) DO UPDATE SET amount = b.amount + excluded.amount""",
                (account, json.loads(record.value())["amount"]),
            )
    return first


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topic")
    parser.add_argument("group")
    parser.add_argument("way", choices=["ids", "tokens"])
    parser.add_argument("limit", type=int, metavar="N", help="end after N records; 0: when caught up")
    args = parser.parse_args()
    crash_after = int(os.environ.get("CRASH_AFTER", 0))

    consumer = Consumer({
        "bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"],
        "group.id": args.group,
        "auto.offset.reset": "earliest",
        "session.timeout.ms": 10_000,  # for so long nobody reads what a killed consumer had
        "enable.auto.offset.store": False,  # Kafka is told of what store_offsets() names, and of nothing else
        "enable.partition.eof": True,  # only for the end of this example
    })
    processed = skipped = 0
    at_end = set()
    with closing(consumer), psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        consumer.subscribe([args.topic])
        while not args.limit or processed + skipped < args.limit:
            record = consumer.poll(1)
            if record is None:
                continue
            if error := record.error():
                if error.code() != KafkaError._PARTITION_EOF:
                    raise KafkaException(error)
                at_end.add(record.partition())
                if not args.limit and len(at_end) == len(consumer.assignment()):
                    break
                continue
            if handle(db, record, by_token=args.way == "tokens"):
                processed += 1
                if processed == crash_after:
                    os.kill(os.getpid(), signal.SIGKILL)
            else:
                skipped += 1
            consumer.store_offsets(record)
    print(f"processed {processed} skipped {skipped}")


if __name__ == "__main__":
    main()
