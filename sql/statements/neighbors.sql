-- name: dumping_roles
-- Lists the roles that can read all of the application's tables and sequences, as pg_dump requires, but not everything
-- in the schema walpost or all of the outbox's partitions, whose oids are $2. If that schema does not exist yet, the current role will own it. A relay's role is omitted unless
-- it owns a table. $1 the role that is about to get a relay's privileges.
WITH relations AS MATERIALIZED (
    SELECT c.oid, c.relname, c.relowner, c.relnamespace, n.nspname = 'walpost' OR c.oid = ANY ($2::oid[]) AS is_own
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p', 'S') AND n.nspname !~ '^(pg_|information_schema$)' AND NOT EXISTS (
        SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')
)
SELECT quote_ident(r.rolname) FROM pg_roles r
CROSS JOIN LATERAL (SELECT EXISTS (SELECT FROM relations WHERE NOT is_own AND relowner = r.oid)
    OR EXISTS (SELECT FROM pg_database WHERE datname = current_database() AND datdba = r.oid)) ownership (is_owner)
WHERE r.rolcanlogin AND NOT pg_has_role(r.oid, 'pg_read_all_data', 'USAGE')
  AND has_database_privilege(r.oid, current_database(), 'CONNECT')
  AND NOT EXISTS (SELECT FROM relations WHERE NOT is_own AND NOT (
      has_table_privilege(r.oid, oid, 'SELECT') AND has_schema_privilege(r.oid, relnamespace, 'USAGE')))
  AND (is_owner OR EXISTS (SELECT FROM relations WHERE NOT is_own) AND r.rolname IS DISTINCT FROM $1::text AND NOT EXISTS (
      SELECT FROM relations WHERE is_own AND relname = 'parked_messages' AND has_table_privilege(r.oid, oid, 'UPDATE')))
  AND NOT coalesce(
      (SELECT bool_and(has_table_privilege(r.oid, oid, 'SELECT') AND has_schema_privilege(r.oid, relnamespace, 'USAGE'))
       FROM relations WHERE is_own HAVING to_regnamespace('walpost') IS NOT NULL),
      pg_has_role(r.oid, current_user, 'USAGE'))
ORDER BY 1 LIMIT 20

-- name: replicas
-- Lists the publications that include every new table, the slots that may feed their subscribers, and whether all of these
-- slots are in use. $1 walpost's slot, $2 its publication.
WITH slots AS (
    SELECT slot_name::text, active FROM pg_replication_slots
    WHERE database = current_database() AND plugin = 'pgoutput' AND NOT temporary
      AND slot_name !~ ('^' || $1::text || '(_[0-9]+_[0-9]+)?$')
)
SELECT ARRAY(SELECT quote_ident(pubname) FROM pg_publication
             WHERE puballtables AND (pubname <> $2::text OR EXISTS (SELECT FROM slots)) ORDER BY 1),
       ARRAY(SELECT slot_name FROM slots ORDER BY 1), NOT EXISTS (SELECT FROM slots WHERE NOT active)

-- name: event_triggers
-- Lists the event triggers that the statements of `walpost setup` fire.
SELECT quote_ident(e.evtname) FROM pg_event_trigger e JOIN pg_proc f ON f.oid = e.evtfoid
WHERE e.evtenabled IN ('O', 'A') AND starts_with(e.evtevent, 'ddl_command_') AND f.pronamespace <> 'pg_catalog'::regnamespace
  AND (e.evttags && '{CREATE SCHEMA,CREATE TABLE,ALTER TABLE,CREATE INDEX,CREATE PUBLICATION,GRANT,COMMENT}') IS NOT FALSE
ORDER BY 1

-- name: reactions
-- Lists what reacts when cleanup changes a row. $1 the table's oid, $2 whether rows are marked, $3 whether they are
-- deleted.
SELECT 'trigger ' || quote_ident(tgname) FROM pg_trigger
WHERE tgrelid = $1::oid AND NOT tgisinternal AND tgname <> 'walpost_report_update' AND tgenabled IN ('O', 'A')
  AND ($2::bool AND tgtype & 16 > 0 OR $3::bool AND tgtype & 8 > 0)
UNION ALL
SELECT 'foreign key ' || quote_ident(conname) || ' of ' || conrelid::regclass::text FROM pg_constraint
WHERE $3::bool AND confrelid = $1::oid AND contype = 'f' AND conparentid = 0

-- name: uses_doctrine
-- Returns whether the database has the table in which Doctrine lists its migrations.
SELECT EXISTS (SELECT FROM pg_class WHERE relname IN ('doctrine_migration_versions', 'migration_versions'))
