-- name: publications
-- Describes what each publication sends of a table. It reads only catalogs. $1 the table's oid, $2 walpost's
-- publication, $3 the connector's slot.
--
-- A partition is published under its own name or that of an ancestor, which are listed in `path`. A catalog row's xmin
-- is the transaction that last changed it. A frozen row keeps its xmin, whose age eventually becomes negative.
WITH RECURSIVE tree AS (
    SELECT $1::oid AS oid, ARRAY(SELECT relid::oid FROM pg_partition_ancestors($1::oid)) || $1::oid AS path
    UNION ALL
    SELECT i.inhrelid, CASE WHEN c.relispartition THEN tree.path ELSE '{}' END || i.inhrelid
    FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid JOIN pg_class c ON c.oid = i.inhrelid
), leaves AS (
    SELECT tree.path FROM tree JOIN pg_class c USING (oid) WHERE c.relkind = 'r'
), relatives AS (
    SELECT c.oid, c.relname, c.relnamespace, n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid IN (SELECT unnest(path) FROM tree)
), listed AS MATERIALIZED (
    SELECT t.pubname, r.oid, to_jsonb(t) ->> 'rowfilter' AS row_filter
    FROM pg_publication_tables t JOIN relatives r ON (r.nspname, r.relname) = (t.schemaname, t.tablename)
), entries AS (
    SELECT oid AS publication, age(xmin) AS age FROM pg_publication
    UNION ALL SELECT prpubid, age(xmin) FROM pg_publication_rel WHERE prrelid IN (SELECT oid FROM relatives)
    {in_schema}
)
SELECT jsonb_build_object(
    'name', p.pubname,
    'has_some', p.pubinsert AND EXISTS (SELECT FROM listed WHERE pubname = p.pubname),
    'has_all', p.pubinsert AND NOT EXISTS (
        SELECT FROM leaves WHERE NOT EXISTS (SELECT FROM listed WHERE pubname = p.pubname AND oid = ANY (path))),
    'row_filters', ARRAY(
        SELECT DISTINCT row_filter FROM listed WHERE pubname = p.pubname AND row_filter IS NOT NULL ORDER BY 1),
    'is_newer_than_own', p.pubname <> $2::text AND EXISTS (
        SELECT FROM entries, pg_publication own
        WHERE publication = p.oid AND own.pubname = $2::text AND age BETWEEN 0 AND age(own.xmin) - 1),
    'predates_slot', NOT EXISTS (
        SELECT FROM entries, pg_replication_slots s
        WHERE publication = p.oid AND s.slot_name = $3::text AND age BETWEEN 0 AND age(s.catalog_xmin)))::text
FROM pg_publication p
ORDER BY p.pubname

-- name: schemas
-- The part of the statement above for schemas in a publication, which needs Postgres 15 or later.
UNION ALL
    SELECT pnpubid, age(xmin) FROM pg_publication_namespace WHERE pnnspid IN (SELECT relnamespace FROM relatives)

-- name: publications_in_use
-- A WAL sender's query is its START_REPLICATION command. A role sees that command only for its own sessions, unless it
-- has pg_read_all_stats. $1 slot.
SELECT p.pubname::text
FROM pg_replication_slots s JOIN pg_stat_activity a ON a.pid = s.active_pid,
     regexp_split_to_table(substring(a.query FROM 'publication_names"?\s+''([^'']*)'''), '\s*,\s*') AS given (name),
     pg_publication p
WHERE s.slot_name = $1::text
  AND p.pubname = CASE WHEN given.name LIKE '"%' THEN btrim(given.name, '"') ELSE lower(given.name) END

-- name: logical_slots
-- Lists the permanent logical slots of this database.
SELECT slot_name::text FROM pg_replication_slots WHERE database = current_database() AND NOT temporary ORDER BY 1

-- name: other_slots
-- Lists the usable logical slots of this database that belong to no relay, with the one that is furthest behind first.
SELECT slot_name::text, confirmed_flush_lsn::text
FROM pg_replication_slots s
WHERE database = current_database() AND NOT temporary AND confirmed_flush_lsn IS NOT NULL AND wal_status <> 'lost'
  AND NOT EXISTS (SELECT FROM walpost.checkpoint c WHERE c.slot_name = s.slot_name)
ORDER BY s.confirmed_flush_lsn

-- name: passes_filter
-- Applies a row filter to rows that are given as one array for each column. It reads no table.
SELECT (row_filter) IS TRUE
FROM (SELECT typed_columns FROM unnest(column_arrays) AS given (column_names)) AS table_name
ORDER BY walpost_place
