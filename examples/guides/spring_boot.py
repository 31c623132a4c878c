"""Follows the Spring guide after the production page, with concurrent requests, a failing consumer and a replay."""

import json
import re
import shutil
import socket
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from consumers import answers
from migration_tools import create_roles, print_migration, shell
from reader import WAIT_SECONDS, Block, Reader, as_role, expect, psql, sections, wait_for

ROOT = Path(__file__).resolve().parent.parent.parent
PAGE = sections(ROOT / "docs/guides/spring.md")
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
ITEMS = 40
# Spring's default handler gives up after ten attempts. A rollback does not set the sequence back.
FAIL_TWELVE_TIMES = """
CREATE SEQUENCE attempts;
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
    AS $$ BEGIN IF nextval('attempts') <= 12 THEN RAISE 'a brief failure'; END IF; RETURN NEW; END $$;
CREATE TRIGGER fail BEFORE INSERT ON invoice_lines FOR EACH ROW EXECUTE FUNCTION fail();
"""


def follow_spring_guide(reader: Reader) -> None:
    check_excerpts()
    for path in ["sql", "examples/spring"]:
        shutil.copytree(ROOT / path, reader.directory / path)
    owner, app, _ = create_roles(reader)
    database = print_migration(reader, "ring", "--partition-by ring")
    reader.follow([Block("sh", 'psql "$OWNER_URL" -q -1 -v ON_ERROR_STOP=1 -f walpost.sql\n')])

    build, start = PAGE["Run the example"]
    address = urlsplit(database).netloc.rpartition("@")[2] + urlsplit(database).path
    commands = build.text.replace("db.example:5432/app", address).replace("=app", f"={app}").replace("=owner", f"={owner}")
    reader.environment.setdefault("MAVEN_OPTS", "-XX:TieredStopAtLevel=1")
    reader.follow([Block("sh", commands)])

    with reader.in_background(Block("sh", "walpost run --setup\n")):
        shop, log = start_application(reader, start.text.split())
        psql(as_role(database, owner), FAIL_TWELVE_TIMES)
        post(f"{shop}/orders")
        with ThreadPoolExecutor(8) as requests:
            list(requests.map(post, [f"{shop}/orders/1/items?amount=1"] * ITEMS))
        history = list(range(ITEMS + 1))
        wait_for("every event in Kafka", lambda: totals(reader) == history)
        shell(reader, "walpost replay --key 1 --yes")
        # This event follows the duplicates, so the listener has seen them once it has processed it.
        post(f"{shop}/orders/1/items?amount=1000")
        wait_for("the last event", lambda: psql(database, "SELECT 1 FROM invoice_lines WHERE amount = 1000") == "1")

    assert totals(reader) == [*history, *history, ITEMS + 1000], "the replay must keep the order of the commits"
    billed = psql(database, "SELECT count(*), sum(amount) FROM invoice_lines")
    assert billed == f"{ITEMS + 2}|{ITEMS + 1000}", f"each event must be billed once, but the lines are {billed}"
    assert all(f"traceparent=00-{TRACE}-" in record for record in reader.records().splitlines())
    assert re.search(f"{TRACE}.*billed order 1", log.read_text()), "the listener must continue the request's trace"
    expect("attempt 12 has failed", log.read_text())


def check_excerpts() -> None:
    sources = " ".join(path.read_text() for path in (ROOT / "examples/spring").rglob("*.java"))
    for block in PAGE["Write an event"] + PAGE["Consume the events"]:
        expect(" ".join(block.text.split()), " ".join(sources.split()))


def start_application(reader: Reader, command: list[str]) -> tuple[str, Path]:
    """Returns the application's URL and its log."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    environment = reader.environment | {
        "JAVA_TOOL_OPTIONS": "-Xmx400m -XX:TieredStopAtLevel=1",
        "SERVER_ADDRESS": "127.0.0.1",
        "SERVER_PORT": str(port),
        "BILLING_TOPIC": reader.topic,
        "SPRING_KAFKA_CONSUMER_GROUP_ID": reader.name,
    }
    log = reader.directory / "shop.log"
    with log.open("w") as output:
        application = subprocess.Popen(command, cwd=reader.directory, env=environment, stdout=output, stderr=output)
    reader.cleanup.callback(lambda: print(log.read_text()[-5000:]))
    reader.cleanup.callback(application.wait)
    reader.cleanup.callback(application.kill)
    url = f"http://127.0.0.1:{port}"
    # Each stage of the start has its own time limit.
    for stage in ["Successfully applied 3 migrations", "Initialized JPA", "Started Shop"]:
        wait_for(f"the line {stage!r}", lambda: stage in log.read_text())
    wait_for("the application", lambda: answers(f"{url}/actuator/health"))
    return url, log


def post(url: str) -> None:
    request = urllib.request.Request(url, method="POST", headers={"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"})
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=WAIT_SECONDS).close()


def totals(reader: Reader) -> list[int]:
    return [json.loads(record[record.index("{") :])["total"] for record in reader.records().splitlines()]
