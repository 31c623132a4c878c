-- Lists the outbox rows that are not due yet. Only an outbox with a column such as available_at needs this table, and
-- `walpost setup` then creates it. Run this after 002 and 003, and run 017 too.
CREATE TABLE IF NOT EXISTS walpost.waiting_rows (
    table_oid     regclass NOT NULL,           -- this type survives a dump and a restore
    key           text[] COLLATE "C" NOT NULL, -- the values of the columns that identify the row
    outbox        text NOT NULL,               -- the setting postgres.slot
    due_at        timestamptz,                 -- null if the row was cancelled, or is not visible yet
    try_at        timestamptz NOT NULL,        -- the time of the next attempt to release the row
    utc_offset    integer,                     -- only release 0.8.0 reads it
    slot_name     text NOT NULL,               -- the slot, the epoch and the position at which the row was read
    epoch         bigint NOT NULL,
    commit_lsn    pg_lsn,                      -- null if the row was not read from the slot
    listed_order  bigint GENERATED ALWAYS AS IDENTITY,
    listed_by     xid8 NOT NULL DEFAULT pg_current_xact_id(),
    release_error text,
    PRIMARY KEY (table_oid, key)
) WITH (autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0.004, vacuum_index_cleanup = on);
CREATE INDEX IF NOT EXISTS waiting_rows_order ON walpost.waiting_rows (table_oid, try_at, listed_order);
CREATE INDEX IF NOT EXISTS waiting_rows_rejected ON walpost.waiting_rows (table_oid, due_at)
    WHERE release_error IS NOT NULL;

-- Each role receives the privileges that it has on walpost.checkpoint.
DO $walpost_privileges$
DECLARE held record;
BEGIN
    FOR held IN
        SELECT acl.privilege_type,
               CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(acl.grantee)) END AS grantee
        FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) acl
        WHERE c.oid = 'walpost.checkpoint'::regclass AND acl.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE 'GRANT ' || held.privilege_type || ' ON TABLE walpost.waiting_rows TO ' || held.grantee;
        -- pg_dump also reads the sequence.
        IF held.privilege_type = 'SELECT' THEN
            EXECUTE 'GRANT SELECT ON SEQUENCE walpost.waiting_rows_listed_order_seq TO ' || held.grantee;
        END IF;
    END LOOP;
END $walpost_privileges$;
