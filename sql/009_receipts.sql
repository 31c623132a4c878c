-- The evidence on which rows are marked or deleted, and the mapping of each table. Run this after 002, 005 and 007.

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
    outbox      text NOT NULL,
    message_id  text NOT NULL,
    outcome     text NOT NULL CHECK (outcome IN ('skipped', 'dead_letter', 'discarded')),
    recorded_at timestamptz NOT NULL DEFAULT now(),
    id          bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY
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

-- The first index returns the parked messages in their order, and the second finds the undecided ones.
CREATE INDEX IF NOT EXISTS parked_messages_order
    ON walpost.parked_messages (slot_name, system_identifier, commit_lsn, ordinal, id);
CREATE INDEX IF NOT EXISTS parked_messages_undecided ON walpost.parked_messages (slot_name) WHERE state = 'parked';
