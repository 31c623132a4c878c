-- name: table
-- Describes relations of any kind. {selected} stands for a condition such as `table_with_name`.
--
-- The statement locks no table, so it neither waits for a migration nor deadlocks with one. pg_partition_tree() would
-- lock every partition, and so would pg_get_expr() with a table's OID, which only a generated column requires.
-- Planning takes longer than execution, so this statement and `publication` prefer subqueries to joins.
SELECT jsonb_build_object(
    'oid', c.oid::int8,
    'schema', n.nspname,
    'name', c.relname,
    'owner', pg_get_userbyid(c.relowner),
    'kind', c.relkind,
    'persistence', c.relpersistence,
    'replica_identity', c.relreplident,
    'row_security', row_security_active(c.oid),
    'estimated_rows', c.reltuples::int8,
    'has_primary_key', primary_key.columns IS NOT NULL,
    {family}
    'columns', (
        SELECT coalesce(jsonb_agg(jsonb_build_object(
                   'name', a.attname,
                   'number', a.attnum,
                   'type_oid', a.atttypid::int8,
                   'value_type_oid', (
                       WITH RECURSIVE base AS (
                           SELECT t.oid, t.typbasetype FROM pg_type t WHERE t.oid = a.atttypid
                           UNION ALL SELECT t.oid, t.typbasetype
                           FROM base, LATERAL (SELECT * FROM pg_type WHERE oid = base.typbasetype OFFSET 0) t)
                       SELECT oid::int8 FROM base WHERE typbasetype = 0),
                   'type', format_type(a.atttypid, a.atttypmod),
                   'not_null', a.attnotnull,
                   -- For a type with a modifier, such as timestamp(0), Postgres also stores DEFAULT NULL.
                   'has_default', (a.attgenerated <> '' OR pg_get_expr((SELECT d.adbin FROM pg_attrdef d
                       WHERE d.adrelid = c.oid AND d.adnum = a.attnum AND a.attgenerated = ''), 0)
                       NOT LIKE 'NULL::%') IS TRUE,
                   'identity', a.attidentity <> '',
                   'generated', a.attgenerated,
                   'key', (a.attnum = ANY (primary_key.columns)) IS TRUE)
                   ORDER BY a.attnum), '[]')
        FROM pg_attribute a
        WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped)
)::text, c.relkind = 'p' OR c.relispartition OR c.relhassubclass AS has_family
FROM pg_class c
JOIN pg_namespace n ON n.oid = c.relnamespace
CROSS JOIN LATERAL (SELECT (SELECT indkey FROM pg_index WHERE indrelid = c.oid AND indisprimary) AS columns OFFSET 0) primary_key
{tree}
WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f') AND {selected}

-- name: family
-- The fields of `table` that concern partitions and inheritance.
--
-- moving_columns lists the partition key columns that an UPDATE may change, which would move the row to another
-- partition. pg_depend links all columns of a partition key to their table, including those in expressions. Hash keys
-- are assumed never to change, as are the times and ids that every row has from the start. A range key counts as an id
-- if it is generated, or if it is a bigint or a UUID without a default. Any other may be a status.
'ancestors', array_remove(ARRAY(
    -- The function also finds a parent that is newer than the statement's snapshot.
    SELECT (SELECT jsonb_build_object(
                'oid', oid::int8, 'schema', (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), 'name', relname)
            FROM pg_class WHERE oid = above)
    FROM pg_partition_ancestors(c.oid) WITH ORDINALITY path (above, distance)
    WHERE c.relispartition AND above <> c.oid ORDER BY distance DESC), NULL),
'unlogged_partitions', coalesce(below.unlogged, '{}'),
'foreign_partitions', coalesce(below.foreigners, '{}'),
'default_partitions', ARRAY(
    SELECT partdefid::regclass::text FROM pg_partitioned_table WHERE partrelid = ANY (tree.oids) AND partdefid <> 0),
'is_ring', EXISTS ({ring_sequence}),
'has_had_children', c.relkind = 'r' AND c.relhassubclass,
'children', coalesce(below.children, '[]'),
'moving_columns', (
    SELECT coalesce(jsonb_agg(DISTINCT a.attname), '[]')
    FROM pg_partitioned_table p, LATERAL (
        SELECT attname, attnotnull, atttypid, attidentity,
               (SELECT pg_get_expr(adbin, 0) FROM pg_attrdef
                WHERE adrelid = attrelid AND adnum = attnum AND attgenerated = '') AS initial
        FROM pg_attribute
        WHERE attrelid = p.partrelid AND attnum = ANY (ARRAY(
            SELECT objsubid FROM pg_depend
            WHERE classid = 'pg_class'::regclass AND objid = p.partrelid AND objsubid > 0 AND deptype = 'i'
              AND refclassid = 'pg_class'::regclass AND refobjid = p.partrelid AND refobjsubid = 0))
        OFFSET 0) a
    WHERE p.partrelid = ANY (tree.oids || ARRAY(SELECT pg_partition_ancestors(c.oid)::oid)) AND p.partstrat <> 'h' AND (
        (a.attnotnull OR a.initial NOT LIKE 'NULL::%')
        AND (a.atttypid IN ('date'::regtype, 'timestamp'::regtype, 'timestamptz'::regtype)
             OR p.partstrat = 'r' AND (a.attidentity <> '' OR coalesce(
                 a.initial ~ '\w\(', a.atttypid IN ('int8'::regtype, 'uuid'::regtype))))) IS NOT TRUE),

-- name: tree
-- The FROM items that `family` needs.
CROSS JOIN LATERAL (
    WITH RECURSIVE part AS (
        SELECT c.oid UNION SELECT i.inhrelid FROM part JOIN pg_inherits i ON i.inhparent = part.oid)
    SELECT array_agg(part.oid) AS oids FROM part) tree
CROSS JOIN LATERAL (
    SELECT array_agg(oid::regclass::text) FILTER (WHERE c.relkind = 'p' AND relkind <> 'p' AND relpersistence <> 'p')
               AS unlogged,
           array_agg(oid::regclass::text) FILTER (WHERE c.relkind = 'p' AND relkind = 'f') AS foreigners,
           jsonb_agg(jsonb_build_object(
               'oid', oid::int8, 'schema', (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), 'name', relname))
               FILTER (WHERE c.relkind = 'r') AS children
    FROM pg_class WHERE oid = ANY (tree.oids) AND oid <> c.oid) below

-- name: table_with_name
-- $1 schema (null: use the search path), $2 name.
c.relname = $2::text AND (n.nspname = $1::text OR $1::text IS NULL AND pg_table_is_visible(c.oid))

-- name: all_tables
-- The application's tables with their columns, without partitions and the tables of scheduled events.
SELECT coalesce(jsonb_agg(jsonb_build_object(
           'schema', n.nspname,
           'name', c.relname,
           'columns', ARRAY(SELECT a.attname FROM pg_attribute a
               WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped))
           ORDER BY n.nspname, c.relname), '[]')::text
FROM pg_class c
JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND c.relpersistence = 'p'
  AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'walpost')
  AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'release_retry_at')

-- name: table_elsewhere
-- Lists the tables of that name in any schema and any letter case. This finds a table outside the search path, and one
-- whose name was written without its quotes. $1 name.
SELECT n.nspname, c.relname, has_schema_privilege(n.oid, 'USAGE'), pg_table_is_visible(c.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE lower(c.relname) = lower($1::text) AND c.relkind IN ('r', 'p')
ORDER BY n.nspname, c.relname

-- name: publication
-- Describes the publication, and whether and how it contains the table. $1 publication, $2 schema, $3 name and $4 oid
-- of the table (0 if there is none). The view has the columns attnames and rowfilter from Postgres 15 on, and
-- pubgencols from 18 on.
WITH RECURSIVE heirs (id) AS (
    SELECT $4::oid UNION SELECT i.inhrelid FROM heirs JOIN pg_inherits i ON i.inhparent = heirs.id
), family AS MATERIALIZED (
    -- The table, its partitions, its partitioned ancestors, and the tables that inherit from it.
    SELECT (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), relname FROM pg_class
    WHERE oid = ANY (ARRAY(TABLE heirs) || ARRAY(SELECT pg_partition_ancestors($4::oid)::oid))
    UNION ALL SELECT $2::text, $3::text
), sent AS MATERIALIZED (
    -- The view takes long to plan, so it is named once. Its other columns are computed only for the family.
    SELECT schemaname, tablename, CASE WHEN (schemaname, tablename) IN (TABLE family) THEN to_jsonb(t) END AS own
    FROM pg_publication_tables t WHERE pubname = $1::text
)
SELECT (jsonb_build_object(
    'oid', p.oid::int8,
    'name', p.pubname,
    'owner', pg_get_userbyid(p.pubowner),
    'owned', pg_has_role(p.pubowner, 'USAGE'),
    'all_tables', p.puballtables,
    'inserts', p.pubinsert,
    'other_operations', jsonb_build_object('updates', p.pubupdate, 'deletes', p.pubdelete, 'truncates', p.pubtruncate),
    'via_root', p.pubviaroot,
    'in_schema', {in_schema},
    'tables', (
        SELECT coalesce(jsonb_agg(name) FILTER (WHERE name <> '{"schema": "walpost", "name": "updated_rows"}'), '[]')
        FROM unnest(ARRAY(
            SELECT (SELECT jsonb_build_object(
                        'schema', (SELECT nspname FROM pg_namespace WHERE oid = relnamespace), 'name', relname)
                    FROM pg_class WHERE oid = r.prrelid)
            FROM pg_publication_rel r WHERE r.prpubid = p.oid ORDER BY r.oid LIMIT 50)) name),
    'published', (
        SELECT coalesce(jsonb_agg(jsonb_build_object(
                   'schema', schemaname, 'name', tablename, 'columns', own -> 'attnames', 'row_filter', own ->> 'rowfilter')
                   ORDER BY schemaname <> $2::text OR tablename <> $3::text), '[]')
        FROM sent WHERE own IS NOT NULL),
    'other_tables', ARRAY(
        SELECT jsonb_build_object('schema', schemaname, 'name', tablename) FROM sent
        WHERE own IS NULL AND (schemaname, tablename) <> ('walpost', 'updated_rows')
        ORDER BY schemaname = 'walpost', schemaname, tablename LIMIT 100)
) || (
    SELECT jsonb_build_object(
        'in_itself', count(*) FILTER (WHERE prrelid = $4::oid) > 0,
        'in_ancestor', count(*) FILTER (WHERE prrelid <> $4::oid) > 0,
        'has_column_list', count(to_jsonb(r) ->> 'prattrs') FILTER (WHERE prrelid = $4::oid) > 0)
    FROM pg_publication_rel r
    WHERE prpubid = p.oid AND prrelid = ANY ($4::oid || ARRAY(SELECT pg_partition_ancestors($4::oid)::oid))
))::text
FROM pg_publication p
WHERE p.pubname = $1::text

-- name: publication_in_schema
-- A condition that is true if the publication contains the table's schema. It needs Postgres 15 or later.
EXISTS (
        SELECT FROM pg_publication_namespace
        WHERE pnpubid = p.oid AND pnnspid = (SELECT oid FROM pg_namespace WHERE nspname = $2::text))

-- name: lineage
-- $1 the oid of a relation that may no longer exist, $2 the publications that are read. A system column's catalog row is
-- written once, whereas DETACH PARTITION and NO INHERIT write those of the inherited columns. A change from before every
-- slot's position concerns no streamed row, and a published ancestor explains why the relation is streamed.
WITH RECURSIVE ancestors AS (
    SELECT inhparent FROM pg_inherits WHERE inhrelid = $1::oid
    UNION SELECT i.inhparent FROM ancestors JOIN pg_inherits i ON i.inhrelid = ancestors.inhparent)
SELECT json_build_object(
    'ancestors', ARRAY(SELECT inhparent::int8 FROM ancestors),
    'is_orphan', NOT EXISTS (SELECT FROM pg_class WHERE oid = $1::oid) OR EXISTS (
        SELECT FROM pg_attribute creation JOIN pg_attribute a USING (attrelid)
        WHERE attrelid IN (TABLE ancestors UNION SELECT $1::oid) AND creation.attnum = -1 AND a.attnum > 0
        GROUP BY attrelid
        HAVING count(*) < 2 * count(*) FILTER (WHERE a.xmin <> creation.xmin AND age(a.xmin) <= (
            SELECT max(age(catalog_xmin)) FROM pg_replication_slots WHERE database = current_database()))
    ) AND NOT EXISTS (
        SELECT FROM ancestors JOIN pg_publication_rel r ON r.prrelid = inhparent JOIN pg_publication p ON p.oid = r.prpubid
        WHERE p.pubname = ANY ($2::text[])))::text

-- name: identity
-- Identifies the WAL history that this connection sees, as IDENTIFY_SYSTEM does.
SELECT (SELECT system_identifier::text FROM pg_control_system()),
       CASE WHEN pg_is_in_recovery() THEN NULL ELSE substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END,
       CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_current_wal_flush_lsn()::text END,
       current_database()::text,
       (SELECT oid FROM pg_database WHERE datname = current_database())

-- name: timeline
-- Returns the system identifier and the timeline of a primary, and no row on a standby.
SELECT system_identifier::text, ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8
FROM pg_control_system() WHERE NOT pg_is_in_recovery()

-- name: clock
-- Returns the server's time in milliseconds since 1970.
SELECT (extract(epoch FROM clock_timestamp()) * 1000)::int8

-- name: estimated_rows
-- Returns the planner's estimate of the rows in a table and its partitions, or null if none has been analyzed. $1 the
-- table's oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid
    UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT sum(c.reltuples) FILTER (WHERE c.reltuples >= 0)::float8
FROM pg_class c
WHERE c.relkind = 'r' AND c.oid = ANY (ARRAY(SELECT oid FROM tree)) AND (c.oid = $1::oid OR c.relispartition)

-- name: inserted_rows
-- Returns how many rows these tables and their partitions have received, or null if the server does not count them. This
-- locks no table. $1 their oids.
WITH RECURSIVE tree AS (SELECT unnest($1::oid[]) AS oid
    UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT sum(pg_stat_get_tuples_inserted(oid))::int8 FROM tree WHERE current_setting('track_counts')::bool

-- name: row_activity
-- Returns the numbers of inserted and updated rows of a table and its partitions since the statistics were reset. $1
-- its oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid
    UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT sum(pg_stat_get_tuples_inserted(oid))::int8, sum(pg_stat_get_tuples_updated(oid))::int8 FROM tree

-- name: hides_rows
-- Returns whether row security may hide rows of a table from this role. $1 its oid, $2 the command as in
-- pg_policy.polcmd. No row is hidden if policies pass every row both for that command and for SELECT.
SELECT row_security_active($1::oid) AND NOT (
    SELECT coalesce(bool_or(passes_all AND polcmd IN ('*', 'r'))
        AND bool_or(passes_all AND polcmd::text IN ('*', $2::text))
                    AND bool_and(polpermissive), false)
    FROM (SELECT *, polpermissive AND pg_get_expr(polqual, polrelid) = 'true' AS passes_all FROM pg_policy) policies
    WHERE polrelid = $1::oid AND EXISTS (SELECT FROM unnest(polroles) grantee
        WHERE grantee = 0 OR pg_has_role(grantee, 'USAGE')))

-- name: outbox_elsewhere
-- Returns a checkpoint's table and publication, if the table is still published by a publication other than the
-- configured one. $1 the table's oid, $2 the oid of its publication, $3 the name of the configured publication.
SELECT c.oid::regclass::text, p.pubname::text
FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid JOIN pg_class c ON c.oid = r.prrelid
WHERE $1::oid IN (r.prrelid, 0) AND r.prpubid = $2::text::oid AND p.pubname <> $3::text

-- name: publication_name
-- $1 the oid of a publication, as text.
SELECT pubname::text FROM pg_publication WHERE oid::text = $1::text
