-- name: fingerprint
-- An expression for the fingerprint, which changes whenever the publication, its contents or the table is changed or
-- replaced. $1 publication, $2 schema and $3 name of the table. A long list is hashed. The entry for walpost.updated_rows
-- counts neither here nor among the publication's tables, because no row is missed without it.
--
-- The table is marked as unlogged if any partition of it or of another published table is, because those rows are in no
-- stream. pg_partition_tree() is avoided, because it would wait for the locks of DDL. Planning takes longer than
-- execution and grows with each join, so the expression names each catalog as seldom as it can.
(WITH RECURSIVE publication AS MATERIALIZED (
    SELECT oid, xmin, pubviaroot FROM pg_publication WHERE pubname = $1::text
), entries AS MATERIALIZED (
    SELECT r.oid, r.xmin, r.prrelid, c.relkind, c.nspname || '.' || c.relname AS name,
           (c.nspname, c.relname) <> ('walpost', 'updated_rows') AS counts
    FROM pg_publication_rel r, LATERAL (
        SELECT relkind, relname, (SELECT nspname FROM pg_namespace WHERE oid = relnamespace)
        FROM pg_class WHERE oid = r.prrelid OFFSET 0) c
    WHERE r.prpubid = (SELECT oid FROM publication)
), outbox AS MATERIALIZED (
    SELECT oid, relispartition FROM pg_class
    WHERE relname = $3::text AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $2::text)
), parts (id, is_of_ordinary_entry) AS (
    SELECT oid, false FROM outbox
    UNION ALL SELECT prrelid, relkind = 'r' FROM entries
    UNION SELECT i.inhrelid, is_of_ordinary_entry FROM parts JOIN pg_inherits i ON i.inhparent = parts.id
)
SELECT concat_ws(' ',
    'publication=' || coalesce((SELECT oid::text || '/' || xmin::text FROM publication), 'none'),
    'tables=' || coalesce(CASE WHEN length(listed.rows) > 200 THEN md5(listed.rows) ELSE listed.rows END, 'none'),
    -- With several tables, a table that takes over another one's name is not published in its place.
    CASE WHEN listed.count > 1 THEN 'names=' || left(md5(listed.names), 8) || ':' || listed.oids END,
    -- A table that inherits from a published one is not published with it. Its rows can be read through the outbox, but
    -- are in no stream.
    (SELECT 'children=' || left(md5(string_agg(id::text, ',' ORDER BY id)), 8)
     FROM parts WHERE is_of_ordinary_entry AND id NOT IN (SELECT prrelid FROM entries)),
    -- The rows of a partition are streamed as those of its topmost published ancestor.
    (SELECT 'ancestor=' || min(prrelid::int8) FROM entries
     WHERE (SELECT pubviaroot FROM publication) AND prrelid <> (SELECT oid FROM outbox)
       AND prrelid = ANY (ARRAY(SELECT pg_partition_ancestors(oid)::oid FROM outbox WHERE relispartition))),
    'schemas=' || {schemas},
    -- A list of tables needs no first table.
    'table=' || CASE WHEN EXISTS (SELECT FROM parts WHERE (SELECT relpersistence FROM pg_class WHERE oid = id) <> 'p')
                     THEN coalesce((SELECT oid FROM outbox), 0)::text || '/u'
                     ELSE coalesce((SELECT oid::text || '/p' FROM outbox), 'none') END)
FROM (SELECT count(*), string_agg(oid::text || '/' || xmin::text, ',' ORDER BY oid) AS rows,
             string_agg(name, ',' ORDER BY prrelid) AS names, string_agg(prrelid::text, ',' ORDER BY prrelid) AS oids
      FROM entries WHERE counts) listed)

-- name: schemas
-- The part of the fingerprint for schemas in the publication, which needs Postgres 15 or later.
coalesce(
        (SELECT CASE WHEN length(rows) > 200 THEN md5(rows) ELSE rows END
         FROM (SELECT string_agg(oid::text || '/' || xmin::text, ',' ORDER BY oid) AS rows
               FROM pg_publication_namespace WHERE pnpubid = (SELECT oid FROM publication)) schemas), 'none')
