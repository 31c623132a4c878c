-- The rows that were in a table before its slot was created. The slot never sends the rows that this snapshot sees.
CREATE TABLE IF NOT EXISTS walpost.backlogs (
    slot_name text NOT NULL,
    table_oid oid NOT NULL,
    snapshot  pg_snapshot NOT NULL,
    PRIMARY KEY (slot_name, table_oid)
);
GRANT SELECT ON TABLE walpost.backlogs TO PUBLIC; -- only for roles with USAGE on the schema
