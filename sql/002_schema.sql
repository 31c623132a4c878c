-- The schema in which walpost keeps its state. The checkpoint reveals a slot that was lost, advanced or recreated, and
-- identifies the rows to recover. Parked messages are those that could not be sent.
--
-- `walpost setup` derives the upgrade of an earlier format from this file. Keep each table in one paragraph and each
-- column on one line, and add a new column after the others.
CREATE SCHEMA IF NOT EXISTS walpost;
COMMENT ON SCHEMA walpost IS 'walpost: how far its relays have brought the outbox to Kafka';

CREATE TABLE IF NOT EXISTS walpost.schema_version (
    version      integer PRIMARY KEY,       -- changes only if earlier releases can no longer use the schema
    installed_at timestamptz NOT NULL DEFAULT now(),
    format       integer NOT NULL DEFAULT 7 -- changes with every addition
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
    leader_status     jsonb,            -- the state of the relay that holds the slot, for standbys and doctor
    notes             jsonb,            -- what relays need to know after a failover
    server_started_at timestamptz,      -- of the server on which a relay last used the row; a copy has another
    rewound_at        timestamptz,      -- when a relay noticed the last restore that has kept the timeline
    rewound_timeline  bigint,           -- what that relay had been streaming
    rewound_epoch     bigint,
    rewound_to        pg_lsn,           -- the position and the time of the checkpoint that came back
    rewound_to_time   timestamptz,
    confirmed_at      timestamptz DEFAULT now(), -- when a relay last advanced confirmed_lsn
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
    row_identity      jsonb,            -- the outbox, the table's OID, the primary key's columns and their digest
    UNIQUE (slot_name, commit_lsn, ordinal, message_id)
);
CREATE INDEX IF NOT EXISTS parked_messages_unit ON walpost.parked_messages (slot_name, topic, md5(key));
CREATE INDEX IF NOT EXISTS parked_messages_order ON walpost.parked_messages (slot_name, system_identifier, commit_lsn, ordinal, id);
CREATE INDEX IF NOT EXISTS parked_messages_undecided ON walpost.parked_messages (slot_name) WHERE state = 'parked';
CREATE INDEX IF NOT EXISTS parked_messages_requested ON walpost.parked_messages (slot_name) WHERE state IN ('retry', 'discard');

-- The id at which walpost's rows begin in each outbox table. The horizon covers only rows from this id on. Earlier rows
-- predate the slot, or lie in a gap that an operator has accepted.
CREATE TABLE IF NOT EXISTS walpost.first_rows (
    outbox    text NOT NULL,   -- the setting postgres.slot
    table_oid oid NOT NULL,
    row_id    bigint NOT NULL, -- 0 means all rows
    id_column smallint,        -- the attribute number of the column to which row_id refers
    PRIMARY KEY (outbox, table_oid)
);

-- The rows that were in a table before its slot was created. The slot never sends the rows that this snapshot sees.
CREATE TABLE IF NOT EXISTS walpost.backlogs (
    slot_name text NOT NULL,
    table_oid oid NOT NULL,
    snapshot  pg_snapshot NOT NULL,
    PRIMARY KEY (slot_name, table_oid)
);

-- Each row is a batch of outbox rows whose records Kafka has confirmed, or which the operator has discarded.
CREATE TABLE IF NOT EXISTS walpost.receipts (
    id              bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    outbox          text NOT NULL,    -- the setting postgres.slot
    table_oid       oid NOT NULL,
    key_columns     text[] NOT NULL,
    witness_columns text[] NOT NULL,
    size            integer NOT NULL, -- the length of the two arrays
    keys            bytea[] NOT NULL, -- the texts of the key columns, each followed by a zero byte
    witnesses       bytea[] NOT NULL, -- the first 16 bytes of a SHA-256 digest of the witness columns
    outcome         text CHECK (outcome IN ('published', 'discarded')), -- null while the message is parked
    stage           text NOT NULL CHECK (stage IN ('parked', 'new', 'waiting', 'marked')),
    parked_as       text,             -- slot, commit LSN, ordinal and message id in walpost.parked_messages
    outlives_mark   boolean NOT NULL, -- false if the horizon also covers these rows, so that pruning needs no receipt
    written_by      xid8 NOT NULL DEFAULT pg_current_xact_id(),
    written_at      timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX IF NOT EXISTS receipts_stage ON walpost.receipts (outbox, table_oid, stage, id);
CREATE INDEX IF NOT EXISTS receipts_parked ON walpost.receipts (parked_as) WHERE stage = 'parked';
-- Digests cannot be compressed. No plan needs statistics on the arrays, for which ANALYZE would hash every element.
ALTER TABLE walpost.receipts
    ALTER witnesses SET STORAGE EXTERNAL, ALTER witnesses SET STATISTICS 0,
    ALTER keys SET STORAGE EXTERNAL, ALTER keys SET STATISTICS 0;

-- Messages that are not in their own topic although the checkpoint has passed them.
CREATE TABLE IF NOT EXISTS walpost.unsent_messages (
    outbox       text NOT NULL,
    message_id   text NOT NULL,
    outcome      text NOT NULL CHECK (outcome IN ('skipped', 'dead_letter', 'discarded')),
    recorded_at  timestamptz NOT NULL DEFAULT now(),
    id           bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    row_identity jsonb -- as in walpost.parked_messages
);
CREATE INDEX IF NOT EXISTS unsent_messages_id ON walpost.unsent_messages USING hash (rtrim(message_id));

-- The columns that walpost chose for the fields that no setting names, so that a new column does not change a record.
CREATE TABLE IF NOT EXISTS walpost.definitions (
    outbox     text NOT NULL,
    table_name text NOT NULL, -- as in the settings
    table_oid  oid NOT NULL,
    definition jsonb NOT NULL,
    PRIMARY KEY (outbox, table_name)
);

-- The connectors that `walpost take-over` replaces, and how far the rows of each table have been published.
CREATE TABLE IF NOT EXISTS walpost.take_overs (
    outbox   text PRIMARY KEY, -- the setting postgres.slot
    progress jsonb NOT NULL
);

-- What a relay must know to follow tables that come and go.
CREATE TABLE IF NOT EXISTS walpost.table_lists (
    outbox      text PRIMARY KEY,            -- the setting postgres.slot
    watches     jsonb NOT NULL DEFAULT '{}', -- for each name or pattern, the moment after which a table is new
    fingerprint text,                        -- a fingerprint of the checkpoint
    members     jsonb,                       -- the entries that the publication had with that fingerprint
    undecided   oid[] NOT NULL DEFAULT '{}'  -- the tables that have joined without all of their rows
);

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

-- The topics to which an outbox has published.
CREATE TABLE IF NOT EXISTS walpost.topics (
    outbox            text NOT NULL,                   -- the setting postgres.slot
    topic             text NOT NULL,
    topic_id          text NOT NULL,                   -- Kafka's id, which reveals a recreated topic; empty if unknown
    partitions        integer CHECK (partitions > 0),  -- keys are hashed over this many; null until a relay has looked
    former_partitions integer[] NOT NULL DEFAULT '{}', -- the earlier values, under which `walpost find` searches too
    PRIMARY KEY (outbox, topic)
);

-- The columns that each table with a definition has or has had, so that a migration changes no record unnoticed.
CREATE TABLE IF NOT EXISTS walpost.columns (
    outbox       text NOT NULL,
    table_oid    oid NOT NULL,      -- as in walpost.definitions
    name         text NOT NULL,
    number       smallint NOT NULL, -- the attribute number, by which a renamed column is followed
    former_names text[] NOT NULL,
    is_dropped   boolean NOT NULL,
    is_new       boolean NOT NULL,  -- whether it was added after the mapping had been stored
    has_value    boolean,           -- whether a row has had a value in it; null if that is not watched
    PRIMARY KEY (outbox, table_oid, name)
);

-- Carries the reports of sql/122_report_updates.sql into the WAL. Each is deleted at once, so the table is always empty.
-- Only the owner of an outbox may write to it, so the privileges that defaults have granted are revoked.
DO $walpost$
DECLARE grantee text;
BEGIN
    IF to_regclass('walpost.updated_rows') IS NOT NULL THEN RETURN; END IF;
    CREATE TABLE walpost.updated_rows (
        id            uuid PRIMARY KEY DEFAULT gen_random_uuid(), -- lets a publication of all tables stream the deletion
        table_oids    oid[] NOT NULL,  -- the row's table and its partitioned ancestors
        columns       text[] NOT NULL,
        old_row       text,            -- null if the row is too large
        new_row       text,
        omitted_by    text[] NOT NULL, -- the publications whose row filter rejects the new row
        changes_shard boolean NOT NULL
    );
    FOR grantee IN
        SELECT DISTINCT CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE acl.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) acl WHERE c.oid = 'walpost.updated_rows'::regclass AND acl.grantee <> c.relowner
    LOOP
        EXECUTE 'REVOKE ALL ON TABLE walpost.updated_rows FROM ' || grantee;
    END LOOP;
    -- A role that makes dumps must be able to read every table.
    FOR grantee IN
        SELECT CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE acl.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) acl WHERE c.oid = 'walpost.parked_messages'::regclass AND acl.privilege_type = 'SELECT'
    LOOP
        EXECUTE 'GRANT SELECT ON TABLE walpost.updated_rows TO ' || grantee;
    END LOOP;
END $walpost$;

-- This applies only to roles with USAGE on the schema.
GRANT SELECT ON TABLE walpost.first_rows, walpost.backlogs, walpost.take_overs, walpost.table_lists TO PUBLIC;
INSERT INTO walpost.schema_version (version) VALUES (2) ON CONFLICT (version) DO NOTHING;
