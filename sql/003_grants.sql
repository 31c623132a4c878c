-- The minimum privileges of a relay's role. `walpost setup` replaces relay, public and outbox_messages with the names
-- of the role, the schema and the table. The role must exist, and be able to log in and to replicate:
--   CREATE ROLE relay LOGIN REPLICATION PASSWORD '...';
-- On Amazon RDS, run GRANT rds_replication TO relay. On Cloud SQL and Azure, run ALTER ROLE relay REPLICATION as the
-- admin user.
GRANT USAGE ON SCHEMA public TO relay;
GRANT SELECT ON TABLE outbox_messages TO relay; -- needed for counting and recovering rows, not for streaming
GRANT USAGE ON SCHEMA walpost TO relay;
GRANT SELECT ON TABLE walpost.schema_version TO relay;
GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE walpost.checkpoint TO relay;
GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE walpost.parked_messages TO relay;
GRANT SELECT, INSERT, UPDATE, DELETE
    ON TABLE walpost.first_rows, walpost.backlogs, walpost.receipts, walpost.unsent_messages, walpost.definitions TO relay;
GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE walpost.take_overs, walpost.table_lists, walpost.last_rows TO relay;
GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE walpost.topics, walpost.columns TO relay;
-- This is needed if CONNECT was revoked from PUBLIC. A user who does not own the database gets a warning.
DO $grant$ BEGIN EXECUTE 'GRANT CONNECT ON DATABASE ' || quote_ident(current_database()) || $role$ TO relay$role$; END $grant$;
