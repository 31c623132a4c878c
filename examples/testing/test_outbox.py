"""An application's test with pytest and psycopg. sql/assert_recorded.sql is loaded in the database at DATABASE_URL."""

import os
from collections.abc import Iterator

import psycopg
import pytest
from psycopg.types.json import Jsonb


def pay(db: psycopg.Connection, order_id: int) -> None:
    """Stands for the code that is tested."""
    db.execute(
        """INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
           VALUES ('order', %s, 'OrderPaid', %s)""",
        (str(order_id), Jsonb({"id": order_id, "total_cents": 1999})),
    )


@pytest.fixture
def db() -> Iterator[psycopg.Connection]:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        yield connection
        connection.rollback()


def test_a_payment_is_recorded(db: psycopg.Connection) -> None:
    pay(db, 4711)
    event = {"event_type": "OrderPaid", "aggregate_id": "4711", "payload": {"total_cents": 1999}}
    db.execute("SELECT assert_recorded(%s)", [Jsonb(event)])
