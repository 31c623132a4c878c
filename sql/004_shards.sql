-- The shards of each outbox, with their slots and publications. The table is created only when an outbox is sharded.
CREATE TABLE IF NOT EXISTS walpost.shards (
    slot_name   text PRIMARY KEY,
    outbox      text NOT NULL,      -- the setting postgres.slot, which is the prefix of the shards' slot names
    publication text NOT NULL,
    generation  integer NOT NULL,   -- increases with each change of the shard layout
    shard       integer NOT NULL,
    shards      integer NOT NULL,   -- the number of shards in this generation
    state       text NOT NULL CHECK (state IN ('prepared', 'open', 'closing', 'closed')),
    closes_at   pg_lsn,             -- for a closing shard: its publication passes no later row
    updated_at  timestamptz NOT NULL DEFAULT now()
);
-- A relay that could not read this table would keep reading a slot that has nothing left to send. USAGE on the schema
-- still restricts access.
GRANT SELECT ON TABLE walpost.shards TO PUBLIC;
