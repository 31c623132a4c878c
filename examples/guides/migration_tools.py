"""Follows the page on migration tools with separate roles, for the plain table, the ring and scheduled events."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

from reader import Block, Reader, as_role, expect, psql, sections

HERE = Path(__file__).resolve().parent
PAGE = sections(HERE.parent.parent / "docs/guides/migrations.md")
PRINT_MIGRATION = sections(HERE.parent.parent / "docs/production.md")["5. Add the migration"][0]
INSERT = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'Placed', '{}')"
DRIZZLE_SCHEMA = """import { integer, pgTable } from "drizzle-orm/pg-core";
export const orders = pgTable("orders", { id: integer().primaryKey() });
"""
RAILS_EVENT = 'OutboxMessage.create!(aggregate_type: "order", aggregate_id: 1, event_type: "Placed", payload: {id: 1})'
TYPEORM_SOURCE = """const { DataSource } = require("typeorm");
const entities = Object.values(require("./entities"));
const url = process.env.APP_URL ?? process.env.OWNER_URL;
module.exports = new DataSource({ type: "postgres", url, entities, migrations: ["migrations/*.js"], installExtensions: false });
"""
TYPEORM_APPLICATION = """const { Outbox, Scheduled } = require("./entities");
const event = () => ({ aggregate_type: "order", aggregate_id: "1", event_type: "Placed", payload: {} });
require("./data-source").initialize().then(async (source) => {
  await source.getRepository(Outbox).insert(event());
  if (process.argv[2] === "scheduled") await source.getRepository(Scheduled).insert({ ...event(), available_at: new Date() });
  await source.destroy();
});
"""


def go_to_production(reader: Reader, migrate: Callable[[Reader], None]) -> None:
    """The application writes one event before the relay's first start, and one after it."""
    _, app, _ = create_roles(reader)
    project, written = reader.directory, []
    for kind, option in [("plain", ""), ("ring", "--partition-by ring"), ("scheduled", "--install scheduled")]:
        reader.directory = project / kind
        reader.directory.mkdir()
        database = print_migration(reader, kind, option)
        migrate(reader)
        for _ in range(2):
            psql(as_role(database, app), INSERT)
            shell(reader, "walpost run --setup --until-caught-up")
        if kind == "scheduled":
            assert not psql(database, "SELECT 1 FROM outbox_messages_scheduled"), "a due event was not released"
        written += psql(database, "SELECT message_id FROM outbox_messages ORDER BY id").split()
    for message_id, record in zip(written, reader.records().splitlines(), strict=True):
        expect(message_id, record)


def create_roles(reader: Reader) -> tuple[str, str, str]:
    owner, app, relay = (f"{reader.name}_{role}" for role in ["owner", "app", "relay"])
    psql(reader.server, f"CREATE ROLE {owner} LOGIN; CREATE ROLE {app} LOGIN; CREATE ROLE {relay} LOGIN REPLICATION")
    reader.cleanup.callback(psql, reader.server, f"DROP ROLE {owner}, {app}, {relay}")
    return owner, app, relay


def print_migration(reader: Reader, kind: str, option: str) -> str:
    """Writes walpost.sql as the production page does, with an additional option. Returns the new database."""
    owner, app, relay = (f"{reader.name}_{role}" for role in ["owner", "app", "relay"])
    database = reader.create_database()
    psql(database, f"ALTER DATABASE {urlsplit(database).path[1:]} OWNER TO {owner}")
    reader.environment |= {
        "OWNER_URL": as_role(database, owner),
        "WALPOST_DATABASE_URL": as_role(database, relay),
        "WALPOST_BROKERS": reader.brokers,
        "WALPOST_SLOT": f"{reader.name}_{kind}",
        "WALPOST_PRUNE_OLDER_THAN": "7d",
    }
    printing = PRINT_MIGRATION.text.replace("--grants relay", f"--grants {relay}").replace("TO app", f"TO {app}")
    shell(reader, printing.replace("--create-table", f"--create-table {option}"))
    return database


def with_alembic(reader: Reader) -> None:
    revision, exclusion, commands = PAGE["Alembic"]
    shell(reader, "alembic init migrations\nmv walpost.sql migrations/versions")
    url = urlsplit(reader.environment["OWNER_URL"])._replace(scheme="postgresql+psycopg").geturl()
    replace(reader.directory / "alembic.ini", "driver://user:pass@localhost/dbname", url)
    script = reader.directory / "migrations/env.py"
    replace(script, "target_metadata = None", f"import sqlalchemy\ntarget_metadata = sqlalchemy.MetaData()\n{exclusion.text}")
    replace(script, "connection=connection,", "connection=connection, include_schemas=True, include_name=include_name,")
    expect("No new upgrade operations", reader.follow([revision, commands]))


def with_drizzle(reader: Reader) -> None:
    configuration, sequence, commands, scheduled_sequences = PAGE["Drizzle"]
    (reader.directory / "schema.ts").write_text(DRIZZLE_SCHEMA)
    if reader.directory.name != "ring":
        sequence = Block(sequence.language, re.sub(".*outbox_messages_ring.*\n", "", sequence.text))
    reader.follow([configuration, Block("sh", "npx drizzle-kit generate\n"), sequence])
    if reader.directory.name == "scheduled":
        reader.follow([scheduled_sequences])
    reader.follow([commands])
    expect("No schema changes", shell(reader, "npx drizzle-kit generate"))
    expect("No changes detected", shell(reader, "npx drizzle-kit push --verbose"))


def with_flyway(reader: Reader) -> None:
    shutil.copy(HERE / "flyway/pom.xml", reader.directory)
    (reader.directory / "src/main/resources/db/migration").mkdir(parents=True)
    url = urlsplit(reader.environment["OWNER_URL"])
    reader.environment["FLYWAY_URL"] = f"jdbc:postgresql://{url.netloc.rpartition('@')[2]}{url.path}"
    reader.environment["FLYWAY_USER"] = str(url.username)
    reader.environment.setdefault("MAVEN_OPTS", "-XX:TieredStopAtLevel=1")
    expect("Successfully applied 1 migration", reader.follow(PAGE["Flyway"]))


def with_rails(reader: Reader) -> None:
    shutil.copytree(HERE / "rails", reader.directory, dirs_exist_ok=True)
    owner = reader.environment["OWNER_URL"]
    reader.environment["DATABASE_URL"] = owner
    reader.follow(PAGE["Rails"])
    app = as_role(owner, f"{reader.name}_app")
    reader.follow([Block("sh", f"DATABASE_URL={app} rails runner '{RAILS_EVENT}'\n")], is_localized=True)
    # Rails builds the databases for development and tests from its dump of the schema.
    rebuilt = reader.create_database()
    variables = f"DATABASE_URL={rebuilt} WALPOST_DATABASE_URL={rebuilt} WALPOST_SLOT=${{WALPOST_SLOT}}_rebuilt"
    commands = f"rails db:schema:load\nrails runner '{RAILS_EVENT}'\nwalpost run --dev --until-caught-up --to-stdout"
    output = reader.follow([Block("sh", f"(unset WALPOST_BROKERS; export {variables}\n{commands})\n")], is_localized=True)
    expect(psql(rebuilt, "SELECT message_id FROM outbox_messages"), output)


def with_typeorm(reader: Reader) -> None:
    (reader.directory / "data-source.js").write_text(TYPEORM_SOURCE)
    (reader.directory / "application.js").write_text(TYPEORM_APPLICATION)
    expect("schema is up to date", reader.follow(PAGE["TypeORM"]))
    owner, app, kind = reader.environment["OWNER_URL"], f"{reader.name}_app", reader.directory.name
    if kind == "scheduled":
        psql(owner, f"GRANT SELECT, INSERT ON outbox_messages_scheduled TO {app}")
    reader.follow([Block("sh", f"APP_URL='{as_role(owner, app)}' node application.js {kind}\n")], is_localized=True)


def shell(reader: Reader, commands: str) -> str:
    return reader.follow([Block("sh", f"{commands}\n")])


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    expect(old, text)
    file.write_text(text.replace(old, new))
