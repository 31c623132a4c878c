"""Follows the guide for Node.js, with a collector of its own for the spans."""

import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from reader import WAIT_SECONDS, Block, Reader, expect, sections, wait_for

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/node.md"


def follow_node_guide(reader: Reader) -> None:
    steps = sections(GUIDE)
    reader.follow(steps.pop("Create the service") + steps.pop("Write the events"))
    name_collector, start, place_orders = steps.pop("Watch the events")
    assert not steps, f"these sections were not run: {list(steps)}"
    address, exports = start_collector(reader)
    reader.follow([Block("sh", name_collector.text.replace("localhost:4318", address))])

    output = reader.directory / "records.json"
    output.touch()
    with reader.in_background(Block("sh", f"{start.text.strip()} >{output.name}\n")):
        reader.follow([place_orders])
        wait_for("the timeout", lambda: "PaymentExpired" in output.read_text())
    records = [json.loads(line) for line in output.read_text().splitlines()]
    headers = {(record["key"], record["headers"]["eventType"]): record["headers"] for record in records}
    expected = [("1", "OrderPaid"), ("1", "OrderPlaced"), ("2", "OrderPlaced"), ("2", "PaymentExpired")]
    assert sorted(headers) == expected and len(records) == len(expected), records

    traceparent = headers["2", "PaymentExpired"]["traceparent"]
    assert traceparent == headers["2", "OrderPlaced"]["traceparent"], records
    trace_id = bytes.fromhex(traceparent.split("-")[1])
    for span_name in [b"place order", b"send "]:
        assert any(trace_id in export and span_name in export for export in exports), f"no span {span_name!r}"

    late_payment = subprocess.run(
        ["node", "orders.ts", "pay", "2"],
        cwd=reader.directory,
        env=reader.environment,
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
    )
    expect("order 2 does not await a payment", late_payment.stderr)


def start_collector(reader: Reader) -> tuple[str, list[bytes]]:
    """Returns the address of a server for OTLP over HTTP, and the list to which it adds each request."""
    exports: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            exports.append(self.read_body())
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def read_body(self) -> bytes:
            if length := self.headers["Content-Length"]:
                return self.rfile.read(int(length))
            body = b""
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()
            return body

    server = reader.cleanup.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    reader.cleanup.callback(server.shutdown)
    return f"127.0.0.1:{server.server_port}", exports
