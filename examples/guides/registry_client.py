"""Writes events in one of the ways that docs/formats.md describes for schema registries, and decodes their records
with Confluent's deserializers. The argument names the function to run, and the default table must be set up."""

import io
import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import fastavro
from confluent_kafka import Consumer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.wrappers_pb2 import Int64Value

from reader import WAIT_SECONDS, psql, sections

ADD_COLUMN, SETTING = sections(Path(__file__).resolve().parents[2] / "docs/formats.md")["Schema registries"]
DATABASE, PREFIX = os.environ["DATABASE_URL"], os.environ["WALPOST_SLOT"]
REGISTRY = SchemaRegistryClient({"url": os.environ["REGISTRY_URL"]})
ORDER = {"id": 4711, "name": "Zoë"}
AVRO = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}, {"name": "name", "type": "string"}]}
JSON = {"title": "Order", "type": "object", "required": ["id"], "properties": {"id": {"type": "integer"}}}


def serializer_output() -> None:
    use_bytea()
    formats = {
        "avro": (ORDER, AvroSerializer(REGISTRY, json.dumps(AVRO)), AvroDeserializer(REGISTRY)),
        "json": (ORDER, JSONSerializer(json.dumps(JSON), REGISTRY), json_deserializer()),
        "protobuf": (Int64Value(value=4711), ProtobufSerializer(Int64Value, REGISTRY), ProtobufDeserializer(Int64Value)),
    }
    for name, (event, serializer, deserializer) in formats.items():
        topic = f"{PREFIX}.{name}"
        publish(topic, "\\x" + serializer(event, SerializationContext(topic, MessageField.VALUE)).hex())
        assert decode(topic, deserializer) == event, name


def json_schema() -> None:
    name_schema(Schema(json.dumps(JSON), "JSON"))
    publish(PREFIX, json.dumps(ORDER))
    assert decode(PREFIX, json_deserializer()) == ORDER


def bare_avro() -> None:
    use_bytea()
    name_schema(Schema(json.dumps(AVRO), "AVRO"))
    payload = io.BytesIO()
    fastavro.schemaless_writer(payload, AVRO, ORDER)
    publish(PREFIX, "\\x" + payload.getvalue().hex())
    assert decode(PREFIX, AvroDeserializer(REGISTRY)) == ORDER


def json_deserializer() -> JSONDeserializer:
    return JSONDeserializer(None, schema_registry_client=REGISTRY)


def use_bytea() -> None:
    psql(DATABASE, "ALTER TABLE outbox_messages ALTER payload TYPE bytea USING NULL")


def name_schema(schema: Schema) -> None:
    schema_id = REGISTRY.register_schema(f"{PREFIX}-value", schema)
    psql(DATABASE, ADD_COLUMN.text.replace("17", str(schema_id)))
    Path("walpost.toml").write_text(SETTING.text)
    os.environ["WALPOST_CONFIG"] = "walpost.toml"


def publish(topic: str, payload: str) -> None:
    columns = "aggregate_type, aggregate_id, event_type, topic, payload"
    psql(DATABASE, f"INSERT INTO outbox_messages ({columns}) VALUES ('order', '4711', 'Placed', '{topic}', '{payload}')")
    subprocess.run(["walpost", "run", "--until-caught-up"], check=True, timeout=WAIT_SECONDS)


def decode(topic: str, deserializer: Callable[[bytes, SerializationContext], Any]) -> Any:
    brokers = os.environ["KAFKA_BOOTSTRAP_SERVERS"]
    with closing(Consumer({"bootstrap.servers": brokers, "group.id": topic, "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe([topic])
        record = consumer.poll(WAIT_SECONDS)
    assert record is not None and not record.error(), f"{topic} has no record"
    event = deserializer(record.value(), SerializationContext(topic, MessageField.VALUE))
    print(f"{topic}: {event}")
    return event


if __name__ == "__main__":
    {case.__name__: case for case in [serializer_output, json_schema, bare_avro]}[sys.argv[1]]()
