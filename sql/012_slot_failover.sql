-- Creates the replication slot as a failover slot, on Postgres 17 and later. If the standby servers synchronize slots,
-- it survives a failover. Otherwise, the flag has no effect.
SELECT lsn FROM pg_create_logical_replication_slot('walpost', 'pgoutput', false, false, true);
