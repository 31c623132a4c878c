-- The connectors that `walpost take-over` replaces, and how far the rows of each table have been published.
CREATE TABLE IF NOT EXISTS walpost.take_overs (
    outbox   text PRIMARY KEY, -- the setting postgres.slot
    progress jsonb NOT NULL
);
GRANT SELECT ON TABLE walpost.take_overs TO PUBLIC; -- only for roles with USAGE on the schema
