"""Runs the advice for consumers: the manual's own consumer, Spring, and the clients of a schema registry."""

import os
import socket
import subprocess
import urllib.request
from pathlib import Path

from reader import COMMAND_SECONDS, WAIT_SECONDS, Block, Reader, psql, sections, wait_for

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
PAGE = sections(ROOT / "docs/consumers.md")
# The optimizing compiler only slows down such short runs.
JAVA = ["java", "-Xmx400m", "-XX:TieredStopAtLevel=1"]


def create_outbox(reader: Reader) -> str:
    url = reader.environment["DATABASE_URL"] = reader.create_database()
    reader.environment["KAFKA_BOOTSTRAP_SERVERS"] = reader.brokers
    shell(reader, "walpost setup --create-table")
    return url


def publish_twice(reader: Reader, order: int, options: str = "") -> str:
    """Publishes an event and a duplicate of it, and returns its message id."""
    message_id = psql(
        reader.environment["DATABASE_URL"],
        "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload) "
        f"VALUES ('order', '{order}', 'Placed', jsonb_build_object('amount', 100)) RETURNING message_id",
    )
    shell(reader, f"walpost run --until-caught-up {options}\nwalpost replay --key {order} --yes {options}")
    return message_id


def consume_with_python(reader: Reader, python: Path) -> None:
    """The table of invoices has no key, so a duplicate would add a row."""
    url = create_outbox(reader)
    shell(reader, f"""psql "$DATABASE_URL" -f '{ROOT}/sql/processed_messages.sql'""")
    psql(url, "CREATE TABLE invoices (order_id text, amount integer)")
    for order in [1, 2]:
        publish_twice(reader, order)
    [program] = PAGE["Deduplication by id"]
    text = program.text.replace("outbox.event.order", reader.topic).replace('"billing"', f'"{reader.name}"')
    consumer = subprocess.Popen([python, "-c", text], env=reader.environment)
    reader.cleanup.callback(consumer.wait)
    reader.cleanup.callback(consumer.kill)
    # This event follows the duplicate of each key, so the consumer has seen those once it has processed these.
    for order in [1, 2]:
        publish_twice(reader, order)
    invoices = "SELECT string_agg(order_id, ' ' ORDER BY order_id) FROM invoices"
    wait_for("four events", lambda: psql(url, "SELECT count(*) FROM processed_messages") == "4")
    assert psql(url, invoices) == "1 1 2 2", psql(url, invoices)


def consume_with_spring(reader: Reader, application: Path) -> None:
    create_outbox(reader)
    [setting] = PAGE["Spring Cloud Stream"]
    (reader.directory / "walpost.toml").write_text(setting.text)
    by_default, renamed = publish_twice(reader, 1), publish_twice(reader, 2, "-c walpost.toml")
    properties = {
        "topic": reader.topic,
        "records": 4,
        "logging.level.root": "warn",
        "spring.kafka.bootstrap-servers": reader.brokers,
        "spring.kafka.consumer.auto-offset-reset": "earliest",
        "spring.cloud.stream.bindings.stream-in-0.destination": reader.topic,
        "spring.cloud.stream.bindings.stream-in-0.group": f"{reader.topic}.stream",
    }
    command = [*JAVA, "-cp", "target/classes:target/dependency/*", "billing.Billing"]
    command += [f"--{name}={value}" for name, value in properties.items()]
    done = subprocess.run(command, cwd=application, stdout=subprocess.PIPE, text=True, timeout=3 * WAIT_SECONDS)
    print(done.stdout)
    done.check_returncode()
    lines = done.stdout.splitlines()
    assert lines.count(f"listener {by_default} null") == 2, "a listener must see the header id of both copies"
    streamed = [line.split()[1:] for line in lines if line.startswith("stream ")]
    ids = {id for id, _ in streamed}
    assert len(ids) == 4 and by_default not in ids, "the manual says that a stream gets a new id for each copy"
    assert [message_id for _, message_id in streamed].count(renamed) == 2, "the renamed header must reach the stream"


def decode_with_registry(reader: Reader, python: Path, registry: Path) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    # The management interface would listen on port 9000 of every address.
    listeners = ["http.host=127.0.0.1", f"http.port={port}", "management.host=127.0.0.1", "management.port=0"]
    command = [*JAVA, *(f"-Dquarkus.{setting}" for setting in listeners), "-jar", str(registry / "quarkus-run.jar")]
    # The registry would take variables such as KAFKA_BOOTSTRAP_SERVERS as its own settings.
    server = subprocess.Popen(command, cwd=reader.directory, env={"PATH": os.environ["PATH"]})
    reader.cleanup.callback(server.wait)
    reader.cleanup.callback(server.kill)
    url = reader.environment["REGISTRY_URL"] = f"http://127.0.0.1:{port}/apis/ccompat/v7"
    wait_for("the schema registry", lambda: answers(f"{url}/subjects"))
    for case in ["serializer_output", "json_schema", "bare_avro"]:
        reader.environment["WALPOST_SLOT"] = f"{reader.name}_{case}"
        create_outbox(reader)
        client = [str(python), "-B", str(HERE / "registry_client.py"), case]
        subprocess.run(client, cwd=reader.directory, env=reader.environment, check=True, timeout=COMMAND_SECONDS)


def answers(url: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=WAIT_SECONDS):
            return True
    except OSError:
        return False


def shell(reader: Reader, commands: str) -> str:
    return reader.follow([Block("sh", f"{commands}\n")], is_localized=True)
