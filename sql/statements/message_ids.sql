-- name: indexed
-- Describes where the values of a uuid column come from, if a B-tree begins with that column. It neither reads nor locks
-- the table. $1 the table's oid, $2 the column's name.
--
-- Time-ordered ids share their first byte for months, whereas it differs among most of the bounds in a histogram of
-- random ones.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid
    UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT jsonb_build_object(
    'index', i.indexrelid::regclass::text,
    'rows', (SELECT coalesce(sum(greatest(part.reltuples, pg_stat_get_live_tuples(part.oid))), 0)::int8
             FROM tree JOIN pg_class part USING (oid) WHERE part.relkind = 'r'),
    'default', (SELECT pg_get_expr(d.adbin, 0) FROM pg_attrdef d
                WHERE d.adrelid = c.oid AND d.adnum = a.attnum AND a.attgenerated = ''),
    'values_are_spread', (
        SELECT count(DISTINCT left(bound, 2)) > 32 FROM pg_stats s, unnest(s.histogram_bounds::text::text[]) bound
        WHERE s.schemaname = n.nspname AND s.tablename = c.relname AND s.attname = a.attname))::text
FROM pg_class c
JOIN pg_namespace n ON n.oid = c.relnamespace
JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = $2::text AND a.atttypid = 'uuid'::regtype
JOIN pg_index i ON i.indrelid = c.oid AND i.indkey[0] = a.attnum AND i.indpred IS NULL
JOIN pg_class index_class ON index_class.oid = i.indexrelid
JOIN pg_am method ON method.oid = index_class.relam AND method.amname = 'btree'
WHERE c.oid = $1::oid
ORDER BY i.indexrelid LIMIT 1
