-- name: oid
-- An expression for the oid of walpost.updated_rows, or 0. Unlike a cast of the name, it needs no privilege.
coalesce((SELECT oid FROM pg_class WHERE relname = 'updated_rows' AND relnamespace = to_regnamespace('walpost')), 0)

-- name: unreported
-- Lists those of the tables outbox_oids whose updates are not reported, because the table, a partition or a child lacks a
-- working trigger. A trigger is recognized by its function, and not by its name. This locks no table.
WITH RECURSIVE tree (outbox_oid, part_oid) AS (
    SELECT oid, oid FROM unnest(outbox_oids) given (oid)
    UNION SELECT outbox_oid, inhrelid FROM tree JOIN pg_inherits ON inhparent = part_oid
)
SELECT DISTINCT outbox_oid FROM tree JOIN pg_class part ON part.oid = part_oid
WHERE part.relkind IN ('r', 'p') AND NOT EXISTS (
    SELECT FROM pg_trigger t JOIN pg_proc f ON f.oid = t.tgfoid, pg_class reports
    WHERE t.tgrelid = part_oid AND t.tgenabled IN ('O', 'A') AND strpos(f.prosrc, 'walpost.updated_rows') > 0
      AND reports.oid = reports_oid AND has_schema_privilege(f.proowner, reports.relnamespace, 'USAGE')
      AND has_table_privilege(f.proowner, reports.oid, 'INSERT') AND has_table_privilege(f.proowner, reports.oid, 'SELECT')
      AND has_table_privilege(f.proowner, reports.oid, 'DELETE'))

-- name: lacks_entry
-- A condition: the publication publication_text exists, and does not send the reports.
EXISTS (SELECT FROM pg_publication p WHERE pubname = publication_text AND NOT puballtables AND NOT EXISTS (
    SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = reports_oid))

-- name: may_be_shared
-- Returns whether the publication $1 sends more than inserts, while the database has a slot that is not walpost's. Such
-- a publication may feed a subscriber, which would receive the reports, or stop at the first one. $2 the own slot.
SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1::text AND (pubupdate OR pubdelete)) AND EXISTS (
    SELECT FROM pg_replication_slots
    WHERE database = current_database() AND plugin = 'pgoutput' AND NOT temporary AND slot_name <> $2::text
      AND slot_name::text NOT IN (SELECT slot_name FROM walpost.checkpoint))

-- name: needs_own_schema
-- Returns whether this role may create a function in the schema walpost, but not in the schema $1.
SELECT coalesce(bool_and(has_schema_privilege(oid, 'CREATE') = (nspname = 'walpost')) AND count(*) = 2, false)
FROM pg_namespace WHERE nspname IN ('walpost', $1::text)

-- name: add_entry
BEGIN IF lacks_entry THEN
    ALTER PUBLICATION publication_name ADD TABLE walpost.updated_rows;
END IF; END

-- name: keep_entry
BEGIN IF lacks_entry THEN
    set_table;
ELSE
    set_table, walpost.updated_rows;
END IF; END

-- name: install
-- Gives the table table_text and its children the trigger, unless they have it. The function runs as the table's owner,
-- so that no other role decides what an update executes. Writers wait for at most the second lock timeout.
DECLARE
    outbox      regclass := table_text;
    table_owner regrole := (SELECT relowner FROM pg_class WHERE oid = table_text::regclass);
    old_timeout text := current_setting('lock_timeout');
    rejecting   regprocedure;
    part        regclass;
BEGIN
    IF NOT has_schema_privilege(table_owner, 'walpost', 'USAGE') THEN
        EXECUTE 'GRANT USAGE ON SCHEMA walpost TO ' || table_owner;
    END IF;
    IF NOT (SELECT bool_and(has_table_privilege(table_owner, reports_oid, needed)) FROM unnest('{SELECT,INSERT,DELETE}'::text[]) needed) THEN
        EXECUTE 'GRANT SELECT, INSERT, DELETE ON TABLE walpost.updated_rows TO ' || table_owner;
    END IF;
    IF NOT is_unreported THEN RETURN; END IF;
create_function
    IF (SELECT proowner FROM pg_proc WHERE oid = function_text::regprocedure) <> table_owner THEN
        EXECUTE 'ALTER FUNCTION ' || function_text || ' OWNER TO ' || table_owner;
    END IF;
    SELECT tgfoid INTO rejecting FROM pg_trigger WHERE tgrelid = outbox AND tgname = 'walpost_reject_update' AND tgparentid = 0;
    PERFORM set_config('lock_timeout', '5s', true);
    LOCK TABLE outbox_messages IN SHARE UPDATE EXCLUSIVE MODE;
    PERFORM set_config('lock_timeout', '500ms', true);
    IF rejecting IS NOT NULL THEN
        DROP TRIGGER walpost_reject_update ON outbox_messages;
        BEGIN
            EXECUTE 'DROP FUNCTION ' || rejecting;
        EXCEPTION WHEN dependent_objects_still_exist OR insufficient_privilege THEN NULL;
        END;
    END IF;
    FOR part IN
        WITH RECURSIVE tree (oid) AS (SELECT outbox::oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
        SELECT oid FROM tree JOIN pg_class USING (oid) WHERE oid = outbox OR relkind = 'r' AND NOT relispartition
    LOOP
        EXECUTE trigger_start || part || trigger_end;
    END LOOP;
    PERFORM set_config('lock_timeout', old_timeout, true);
    -- A grant without the right to it is only a warning.
    IF is_unreported THEN
        RAISE insufficient_privilege USING MESSAGE = 'role ' || table_owner || ' may not write to walpost.updated_rows';
    END IF;
END

-- name: unused
-- Lists the reporting triggers of the tables $1 and of their children, with their tables and functions, unless a
-- checkpoint still belongs to a publication that has the table.
WITH RECURSIVE tree (outbox_oid, part_oid) AS (
    SELECT oid, oid FROM unnest($1::oid[]) given (oid)
    UNION SELECT outbox_oid, inhrelid FROM tree JOIN pg_inherits ON inhparent = part_oid
)
SELECT DISTINCT quote_ident(tgname), n.nspname::text, c.relname::text, f.pronamespace::regnamespace || '.' || quote_ident(f.proname)
FROM tree JOIN pg_trigger t ON t.tgrelid = part_oid JOIN pg_proc f ON f.oid = t.tgfoid
JOIN pg_class c ON c.oid = part_oid JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE t.tgparentid = 0 AND strpos(f.prosrc, 'walpost.updated_rows') > 0 AND NOT EXISTS (
    SELECT FROM walpost.checkpoint other WHERE other.table_oid IN (outbox_oid, part_oid) OR EXISTS (
        SELECT FROM pg_publication_rel r
        WHERE r.prrelid IN (outbox_oid, part_oid) AND starts_with(other.fingerprint, 'publication=' || r.prpubid || '/')))

-- name: drop_function
-- Another table may use the function too.
BEGIN
    DROP FUNCTION function_name();
EXCEPTION WHEN dependent_objects_still_exist THEN NULL;
END

-- name: has_unused_entry
-- Returns whether the publication $1 sends the reports, although no checkpoint belongs to it.
SELECT EXISTS (
    SELECT FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid
    WHERE pubname = $1::text AND prrelid = reports_oid
      AND NOT EXISTS (SELECT FROM walpost.checkpoint WHERE starts_with(fingerprint, 'publication=' || p.oid || '/')))
