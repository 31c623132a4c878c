-- The schema in which walpost keeps its state. The checkpoint reveals a slot that was lost, advanced or recreated, and
-- identifies the rows to recover. Parked messages are those that could not be sent.
CREATE SCHEMA IF NOT EXISTS walpost;

CREATE TABLE IF NOT EXISTS walpost.schema_version (
    version      integer PRIMARY KEY,
    installed_at timestamptz NOT NULL DEFAULT now()
);

-- The progress of each slot.
CREATE TABLE IF NOT EXISTS walpost.checkpoint (
    slot_name         text PRIMARY KEY,
    relay_name        text NOT NULL,
    system_identifier text NOT NULL,
    timeline          bigint NOT NULL,
    database_oid      oid NOT NULL,
    table_oid         oid NOT NULL,
    kafka_cluster_id  text,             -- null until a relay has connected to Kafka
    fingerprint       text NOT NULL,    -- identifies the publication and the table at the start of the epoch
    epoch             bigint NOT NULL,  -- one unbroken history of LSNs
    confirmed_lsn     pg_lsn NOT NULL,  -- every row that was committed up to here is in Kafka
    horizon           xid8,             -- every row with an older xmin is in Kafka; null if unknown
    pending_horizon   xid8,             -- becomes the horizon once confirmed_lsn has reached pending_lsn
    pending_lsn       pg_lsn,
    state             text NOT NULL CHECK (state IN ('streaming', 'signed_off', 'recovering')),
    holder            text,             -- the process that set the state
    updated_at        timestamptz NOT NULL DEFAULT now(),
    CHECK ((pending_horizon IS NULL) = (pending_lsn IS NULL))
) WITH (fillfactor = 20); -- the row is rewritten every second, and free space allows heap-only updates

-- Messages that cannot be sent, and the messages that wait behind them. Each topic and key has its own queue.
CREATE TABLE IF NOT EXISTS walpost.parked_messages (
    id                bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    slot_name         text NOT NULL,
    system_identifier text NOT NULL,    -- the cluster to which the LSN belongs
    epoch             bigint NOT NULL,
    commit_lsn        pg_lsn NOT NULL,
    ordinal           bigint NOT NULL,  -- the index of the row within its transaction
    message_id        text NOT NULL,    -- together with the position, identifies a row that is streamed again
    topic             text,             -- null if it could not be determined
    key               bytea,            -- if null or empty, no message waits behind this one
    value             bytea,
    headers           json NOT NULL,    -- [[name, value], ...]
    row               json,             -- [[column, type oid, text], ...], if no record could be built
    value_bytes       bigint NOT NULL,
    state             text NOT NULL CHECK (state IN ('parked', 'waiting', 'retry', 'discard')),
    reason            text NOT NULL,
    error             text NOT NULL,
    attempts          integer NOT NULL DEFAULT 0,
    parked_at         timestamptz NOT NULL DEFAULT now(),
    updated_at        timestamptz NOT NULL DEFAULT now(),
    UNIQUE (slot_name, commit_lsn, ordinal, message_id)
);
CREATE INDEX IF NOT EXISTS parked_messages_unit ON walpost.parked_messages (slot_name, topic, md5(key));

-- The state of the relay that holds the slot, for standbys and doctor. Schemas of version 0.1.0 lack the column.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS leader_status jsonb;

COMMENT ON SCHEMA walpost IS 'walpost: how far its relays have brought the outbox to Kafka';
INSERT INTO walpost.schema_version (version) VALUES (2) ON CONFLICT (version) DO NOTHING;
