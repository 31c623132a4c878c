-- Writes every row that walpost marks, deletes, or removes with its partition to the server's log. The triggers are
-- created in the transaction that creates a table, and they write no WAL when they fire.
CREATE FUNCTION pg_catalog.audit_note(tab regclass, cleaned text) RETURNS void LANGUAGE plpgsql
SET log_min_error_statement = panic SET log_error_verbosity = terse AS $$
DECLARE
    note text := json_build_object(
        'database', current_database(), 'table', tab::text, 'row', cleaned,
        -- Marking a row can move it to another partition, which fires the trigger for DELETE.
        'action', CASE WHEN current_query() ~* 'DELETE FROM|DROP TABLE|TRUNCATE' THEN 'deleted' ELSE 'marked' END,
        'columns', ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = tab AND attnum > 0 AND NOT attisdropped
                         ORDER BY attnum));
    charset text := CASE current_setting('server_encoding') WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END;
BEGIN
    RAISE LOG 'cleaned up: %', encode(convert_to(note, charset), 'hex');
END $$;
-- The scheduler moves rows into the outbox, which is not cleanup.
CREATE FUNCTION pg_catalog.audit_is_walpost() RETURNS boolean LANGUAGE sql STABLE
RETURN current_setting('application_name') ~ '^walpost($| (?!bench|demo|scheduler))';
CREATE FUNCTION pg_catalog.audit_row() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    PERFORM audit_note(TG_RELID, OLD::text);
    RETURN NULL;
END $$;
CREATE FUNCTION pg_catalog.audit_truncation() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    EXECUTE format('SELECT count(audit_note(tableoid, (removed.*)::text)) FROM ONLY %s removed', TG_RELID::regclass);
    RETURN NULL;
END $$;
CREATE FUNCTION pg_catalog.audit_new_tables() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
DECLARE
    tab regclass;
BEGIN
    FOR tab IN SELECT DISTINCT c.oid FROM pg_event_trigger_ddl_commands() made JOIN pg_class c ON c.oid = made.objid
               WHERE made.object_type = 'table' AND made.command_tag <> 'ALTER TABLE' AND made.schema_name <> 'walpost'
                 AND c.relkind = 'r' AND c.relpersistence <> 't'
                 AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'audit_row') LOOP
        EXECUTE format('CREATE TRIGGER audit_row AFTER UPDATE OR DELETE ON %s FOR EACH ROW WHEN (audit_is_walpost())
                        EXECUTE FUNCTION audit_row()', tab);
        EXECUTE format('CREATE TRIGGER audit_truncation BEFORE TRUNCATE ON %s WHEN (audit_is_walpost())
                        EXECUTE FUNCTION audit_truncation()', tab);
        -- pg_dump and psql omit an internal trigger.
        UPDATE pg_trigger SET tgisinternal = true WHERE tgrelid = tab AND tgname IN ('audit_row', 'audit_truncation');
    END LOOP;
END $$;
CREATE FUNCTION pg_catalog.audit_dropped_table() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
DECLARE
    tab regclass;
BEGIN
    IF audit_is_walpost() THEN
        tab := to_regclass(substring(current_query() FROM 'DROP TABLE (?:IF EXISTS )?([^;]+)'));
        IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = tab AND tgname = 'audit_row') THEN
            EXECUTE format('SELECT count(audit_note(tableoid, (dropped.*)::text)) FROM %s dropped', tab);
        END IF;
    END IF;
END $$;
CREATE EVENT TRIGGER audit_new_tables ON ddl_command_end WHEN TAG IN ('CREATE TABLE', 'CREATE TABLE AS', 'CREATE SCHEMA')
EXECUTE FUNCTION audit_new_tables();
CREATE EVENT TRIGGER audit_dropped_table ON ddl_command_start WHEN TAG IN ('DROP TABLE')
EXECUTE FUNCTION audit_dropped_table();
-- pg_dump omits the members of a built-in extension.
ALTER EXTENSION plpgsql ADD EVENT TRIGGER audit_new_tables;
ALTER EXTENSION plpgsql ADD EVENT TRIGGER audit_dropped_table;

-- Some tests move the transaction counter.
VACUUM FREEZE;
