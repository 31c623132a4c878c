-- Creates the replication slot. This must not run in a transaction that has written anything, and it waits for all open
-- transactions. `walpost setup` replaces walpost with the configured name.
SELECT lsn FROM pg_create_logical_replication_slot('walpost', 'pgoutput', false, false);
