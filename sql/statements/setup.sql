-- name: record_keepers
-- Anyone who keeps the checkpoints of slots has to keep this table of schema walpost, too. Its name is put in place of kept_table.
DO $$
DECLARE role text;
BEGIN
    FOR role IN
        SELECT DISTINCT quote_ident(pg_get_userbyid(grants.grantee))
        FROM pg_class c, aclexplode(c.relacl) grants
        WHERE c.oid = 'walpost.checkpoint'::regclass AND grants.privilege_type = 'UPDATE'
          AND grants.grantee NOT IN (0, c.relowner)
    LOOP
        EXECUTE 'GRANT INSERT, UPDATE, DELETE ON TABLE walpost.kept_table TO ' || role;
    END LOOP;
END $$;

-- name: sequence_rights
-- INSERT takes USAGE on the sequence of a serial column, not on that of an identity column. Anyone who may not INSERT into the table can do no
-- more with it than skip numbers.
DO $walpost$
DECLARE sequence regclass;
BEGIN
    FOR sequence IN
        SELECT s.oid FROM pg_depend d JOIN pg_class s ON s.oid = d.objid AND s.relkind = 'S'
        WHERE d.classid = 'pg_class'::regclass AND d.refclassid = 'pg_class'::regclass AND d.deptype = 'a'
          AND d.refobjid = 'outbox_messages'::regclass
    LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %s TO PUBLIC', sequence);
    END LOOP;
END $walpost$;

-- name: checkpoint_follow
-- After setup itself has changed the publication, in the same transaction: the checkpoint goes along, if it was of the
-- publication as it was before. $1 publication, $2 schema and $3 name of the table, $4 slot, $5 the fingerprint before.
UPDATE walpost.checkpoint
SET fingerprint = {fingerprint}, updated_at = clock_timestamp()
WHERE slot_name = $4::text AND fingerprint = $5::text

-- name: slot_is_free
-- Fails where somebody reads the slot: a relay that began since setup looked does not know what is about to change. Setup puts the slot's
-- name in place of walpost.
DO $$ BEGIN
    IF EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'walpost' AND active) THEN
        RAISE object_in_use USING MESSAGE = 'the slot is in use';
    END IF;
END $$
