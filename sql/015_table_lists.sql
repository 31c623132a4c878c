-- What a relay must know to follow tables that come and go. Run this after 013.
CREATE TABLE IF NOT EXISTS walpost.table_lists (
    outbox      text PRIMARY KEY,            -- the setting postgres.slot
    watches     jsonb NOT NULL DEFAULT '{}', -- for each name or pattern, the moment after which a table is new
    fingerprint text,                        -- a fingerprint of the checkpoint
    members     jsonb,                       -- the entries that the publication had with that fingerprint
    undecided   oid[] NOT NULL DEFAULT '{}'  -- the tables that have joined without all of their rows
);
GRANT SELECT ON TABLE walpost.table_lists TO PUBLIC; -- only for roles with USAGE on the schema

-- Carries the existing rows of a table into the WAL while the table joins the publication. It is empty at other times.
CREATE TABLE IF NOT EXISTS walpost.joining_rows (
    source  text COLLATE "C" PRIMARY KEY, -- the tableoid, ctid and xmin of the row
    content text NOT NULL                 -- JSON with the table and the columns, as for a parked row
);

-- The last published row of each table, which tells an automatic recovery whether later rows may have been deleted.
CREATE TABLE IF NOT EXISTS walpost.last_rows (
    slot_name text NOT NULL,
    table_oid oid NOT NULL,
    last_row  jsonb NOT NULL,
    PRIMARY KEY (slot_name, table_oid)
) WITH (fillfactor = 20);

-- Finds the requests of `walpost parked` without reading the other parked messages.
CREATE INDEX IF NOT EXISTS parked_messages_requested ON walpost.parked_messages (slot_name) WHERE state IN ('retry', 'discard');

-- The version changes only if earlier releases can no longer use the schema. The format changes with every addition.
ALTER TABLE walpost.schema_version ADD COLUMN IF NOT EXISTS format integer NOT NULL DEFAULT 6;
