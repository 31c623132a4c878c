-- name: record_keepers
-- Grants write access to a table of the schema walpost to every role that may update the checkpoints. The placeholder
-- kept_table stands for its name.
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
-- INSERT needs USAGE on the sequence of a serial column, unlike that of an identity column. A role without INSERT on
-- the table can only use this privilege to skip numbers. The sequence of a ring is left out, because it selects a partition.
DECLARE sequence regclass;
BEGIN
    FOR sequence IN
        SELECT s.oid FROM pg_depend d JOIN pg_class s ON s.oid = d.objid AND s.relkind = 'S'
        WHERE d.classid = 'pg_class'::regclass AND d.refclassid = 'pg_class'::regclass AND d.deptype = 'a'
          AND d.refobjid = table_text::regclass AND NOT EXISTS (
              SELECT FROM pg_attrdef WHERE (adrelid, adnum) = (d.refobjid, d.refobjsubid)
                AND strpos(pg_get_expr(adbin, adrelid), 'pg_sequence_last_value(') > 0)
    LOOP
        EXECUTE 'GRANT USAGE ON SEQUENCE ' || sequence::text || ' TO PUBLIC'; -- every insert needs the next id
    END LOOP;
END

-- name: checkpoint_follow
-- Updates the checkpoint's fingerprint in the transaction in which setup has changed the publication, provided that it
-- matched before. $1 publication, $2 schema and $3 name of the table, $4 slot, $5 the previous fingerprint.
UPDATE walpost.checkpoint
SET fingerprint = {fingerprint}, updated_at = clock_timestamp()
WHERE slot_name = $4::text AND fingerprint = $5::text

-- name: slot_is_free
-- Fails if the slot is in use, because a relay that started after setup's inspection is unaware of the change. The
-- placeholder walpost stands for the slot's name.
DO $$ BEGIN
    IF EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'walpost' AND active) THEN
        RAISE object_in_use USING MESSAGE = 'the slot is in use';
    END IF;
END $$

-- name: publication_if_missing
BEGIN IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = publication_text) THEN
creation
END IF; END

-- name: table_if_missing
-- The setting tells the later statements of the migration that the table is new.
BEGIN IF to_regclass(table_text) IS NULL THEN
creation
PERFORM set_config('walpost.created_' || table_text::regclass::oid, 'true', false);
END IF; END

-- name: is_new_partition
-- A condition on the row c of pg_class: this run of the migration has created its parent.
c.oid IN (SELECT inhrelid FROM pg_inherits WHERE current_setting('walpost.created_' || inhparent, true) = 'true')

-- name: if_table_is_new
BEGIN IF current_setting('walpost.created_' || table_text::regclass::oid, true) = 'true' THEN
creation
PERFORM set_config('walpost.created_' || table_text::regclass::oid, '', false);
END IF; END

-- name: payload_limit_if_missing
BEGIN IF NOT EXISTS (SELECT FROM pg_constraint
                     WHERE conrelid = table_text::regclass AND conname = 'outbox_messages_payload_limit') THEN
creation
END IF; END

-- name: grants_if_role_exists
-- A developer's database and that of a test rarely have the roles of production.
BEGIN IF EXISTS (SELECT FROM pg_roles WHERE rolname = role_text) THEN
granting
ELSE RAISE NOTICE USING MESSAGE = 'role ' || role_text || ' does not exist, so it gets no privileges'; END IF; END

-- name: entry_if_missing
-- A framework's reset drops the tables but keeps the publication. The first lock serializes this with a relay's setup.
BEGIN
    LOCK TABLE outbox_messages IN SHARE UPDATE EXCLUSIVE MODE;
    IF NOT EXISTS (
        SELECT FROM pg_publication p WHERE pubname = publication_text AND (puballtables OR EXISTS (
            SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = table_text::regclass))
    ) THEN
        IF EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database()) THEN
            LOCK TABLE outbox_messages IN SHARE MODE;
        END IF;
        ALTER PUBLICATION publication_name ADD TABLE table_entry;
    END IF;
END
