-- The id at which walpost's rows begin in each outbox table. The horizon covers only rows from this id on. Earlier rows
-- predate the slot, or lie in a gap that an operator has accepted.
CREATE TABLE IF NOT EXISTS walpost.first_rows (
    outbox    text NOT NULL,   -- the setting postgres.slot
    table_oid oid NOT NULL,
    row_id    bigint NOT NULL, -- 0 means all rows
    PRIMARY KEY (outbox, table_oid)
);
GRANT SELECT ON TABLE walpost.first_rows TO PUBLIC; -- only for roles with USAGE on the schema
