-- name: fingerprint
-- An expression for the fingerprint, which changes whenever the publication, its contents or the table is changed or
-- replaced. $1 publication, $2 schema and $3 name of the table. A long list is hashed. The entry for walpost.updated_rows
-- counts neither here nor among the publication's tables, because no row is missed without it.
--
-- The table is marked as unlogged if any partition of it or of another published table is, because those rows are in no
-- stream. pg_partition_tree() is avoided, because it would wait for the locks of DDL.
concat_ws(' ',
    'publication=' || coalesce(
        (SELECT p.oid::text || '/' || p.xmin::text FROM pg_publication p WHERE p.pubname = $1::text), 'none'),
    'tables=' || coalesce(
        (SELECT CASE WHEN length(listed.rows) > 200 THEN md5(listed.rows) ELSE listed.rows END
         FROM (SELECT string_agg(r.oid::text || '/' || r.xmin::text, ',' ORDER BY r.oid) AS rows
               FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
               WHERE p.pubname = $1::text
                 AND r.prrelid NOT IN (SELECT oid FROM pg_class WHERE relname = 'updated_rows' AND relnamespace = to_regnamespace('walpost'))) listed), 'none'),
    -- With several tables, a table that takes over another one's name is not published in its place.
    (SELECT 'names=' || left(md5(string_agg(n.nspname || '.' || c.relname, ',' ORDER BY c.oid)), 8) || ':'
            || string_agg(c.oid::text, ',' ORDER BY c.oid)
     FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
     JOIN pg_class c ON c.oid = r.prrelid JOIN pg_namespace n ON n.oid = c.relnamespace
     WHERE p.pubname = $1::text AND (n.nspname, c.relname) <> ('walpost', 'updated_rows') HAVING count(*) > 1),
    -- A table that inherits from a published one is not published with it. Its rows can be read through the outbox, but
    -- are in no stream.
    (WITH RECURSIVE named AS (
         SELECT r.prrelid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
             WHERE p.pubname = $1::text
     ), heirs AS (
         SELECT i.inhrelid FROM named JOIN pg_class c ON c.oid = named.prrelid AND c.relkind = 'r'
         JOIN pg_inherits i ON i.inhparent = c.oid
         UNION SELECT i.inhrelid FROM heirs JOIN pg_inherits i ON i.inhparent = heirs.inhrelid)
     SELECT 'children=' || left(md5(string_agg(inhrelid::text, ',' ORDER BY inhrelid)), 8)
     FROM heirs WHERE inhrelid NOT IN (SELECT prrelid FROM named)),
    -- The rows of a partition are streamed as those of its topmost published ancestor.
    (SELECT 'ancestor=' || min(r.prrelid::int8)
     FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, pg_partition_ancestors(c.oid) a (relid),
          pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
     WHERE n.nspname = $2::text AND c.relname = $3::text AND c.relispartition
       AND p.pubname = $1::text AND p.pubviaroot AND r.prrelid = a.relid AND r.prrelid <> c.oid),
    'schemas=' || {schemas},
    'table=' || coalesce(
        (SELECT c.oid::text || '/' || CASE WHEN EXISTS (
             WITH RECURSIVE part AS (
                 SELECT c.oid AS id
                 UNION SELECT r.prrelid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
                       WHERE p.pubname = $1::text
                 UNION ALL
                 SELECT i.inhrelid FROM part JOIN pg_inherits i ON i.inhparent = part.id)
             SELECT FROM part JOIN pg_class leaf ON leaf.oid = part.id WHERE leaf.relpersistence <> 'p'
         ) THEN 'u' ELSE 'p' END
         FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
         WHERE n.nspname = $2::text AND c.relname = $3::text),
        -- A list of tables needs no first table.
        (WITH RECURSIVE part AS (
             SELECT r.prrelid AS id FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid WHERE p.pubname = $1::text
             UNION ALL
             SELECT i.inhrelid FROM part JOIN pg_inherits i ON i.inhparent = part.id)
         SELECT '0/u' FROM part WHERE (SELECT relpersistence FROM pg_class WHERE oid = part.id) <> 'p' LIMIT 1),
        'none'))

-- name: schemas
-- The part of the fingerprint for schemas in the publication, which needs Postgres 15 or later.
coalesce(
        (SELECT CASE WHEN length(listed.rows) > 200 THEN md5(listed.rows) ELSE listed.rows END
         FROM (SELECT string_agg(s.oid::text || '/' || s.xmin::text, ',' ORDER BY s.oid) AS rows
               FROM pg_publication_namespace s JOIN pg_publication p ON p.oid = s.pnpubid
               WHERE p.pubname = $1::text) listed), 'none')
