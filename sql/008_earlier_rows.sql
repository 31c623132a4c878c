-- The rows from before walpost, in an outbox without an integer id: a 64-bit hash of each key. A collision only keeps a published row.
CREATE TABLE IF NOT EXISTS walpost.earlier_rows (
    outbox    text NOT NULL,     -- postgres.slot in the settings
    table_oid oid NOT NULL,
    bucket    integer NOT NULL,  -- the low 16 bits of the hashes; -1: the header, with the hash of the key's definition
    hashes    bigint[] NOT NULL,
    PRIMARY KEY (outbox, table_oid, bucket)
);
GRANT SELECT ON TABLE walpost.earlier_rows TO PUBLIC;
