-- name: is_transaction_id
-- A condition on the column a with the default d.
a.atttypid = 'int8'::regtype
AND CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, 0) END IN ('((pg_current_xact_id())::text)::bigint', 'txid_current()')

-- name: column
-- Finds a column whose default is the id of the inserting transaction. $1 the table's oid, $2 publication. is_new stands
-- for a condition on the xmin of a catalog row.
SELECT json_build_object(
    'name', a.attname,
    'number', a.attnum,
    'default_set_by', d.xmin::text::int8,
    'is_reliable', NOT EXISTS (SELECT FROM pg_attrdef WHERE oid = d.oid AND is_new) AND NOT EXISTS (
        SELECT FROM pg_publication_rel
        WHERE prrelid = $1::oid AND prpubid = (SELECT oid FROM pg_publication WHERE pubname = $2::text) AND is_new),
    'has_old_zeros', EXISTS (
        WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
        SELECT FROM tree JOIN pg_attribute m ON (m.attrelid, m.attname) = (tree.oid, a.attname)
        WHERE m.attmissingval::text = '{0}'),
    'is_indexed', EXISTS (SELECT FROM pg_index WHERE indrelid = $1::oid AND indisvalid AND indkey[0] = a.attnum))::text
FROM pg_attribute a JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
WHERE a.attrelid = $1::oid AND is_transaction_id
ORDER BY a.attnum LIMIT 1

-- name: note_false_values
-- Stores the number of such a column if it is among those that have had other values, and returns its name. $1 outbox,
-- $2 the oids of tables or partitions, $3 the names of their columns.
WITH RECURSIVE seen (relid, name) AS (
    SELECT * FROM unnest($2::oid[], $3::text[])
    UNION SELECT inhparent, name FROM seen JOIN pg_inherits ON inhrelid = relid)
UPDATE walpost.definitions stored SET definition = definition || jsonb_build_object('false_values', a.attnum)
FROM seen JOIN pg_attribute a ON a.attrelid = seen.relid AND a.attname = seen.name
JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
WHERE stored.outbox = $1::text AND stored.table_oid = seen.relid AND is_transaction_id
  AND NOT definition @> jsonb_build_object('false_values', a.attnum)
RETURNING format('%s.%I', a.attrelid::regclass, a.attname)

-- name: has_false_values
-- $1 outbox, $2 the table's oid, $3 the column's number.
SELECT EXISTS (SELECT FROM walpost.definitions
               WHERE outbox = $1::text AND table_oid = $2::oid AND definition @> jsonb_build_object('false_values', $3::int2))

-- name: note_shortcut
-- Stores the transactions among which a recovery has trusted the column, and forgets those that are no longer comparable.
-- $1 outbox, $2 the table's oid, $3 the recovery's horizon, $4 the comparable distance.
UPDATE walpost.definitions
SET definition = definition || jsonb_build_object('shortcuts', (
    SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(definition -> 'shortcuts')
    WHERE key::int8 > $3::int8 - $4::int8
) || jsonb_build_object($3::int8, pg_current_xact_id()::text))
WHERE outbox = $1::text AND table_oid = $2::oid

-- name: shortcuts
-- An expression for those ranges of transactions.
ARRAY(SELECT int8range(shortcut.key::int8, shortcut.value::int8)
      FROM walpost.definitions d, jsonb_each_text(d.definition -> 'shortcuts') shortcut
      WHERE d.outbox = outbox_name AND d.table_oid = outbox_oid)

-- name: is_doubtful
-- A condition on a row of the outbox: it was written in such a range, but its column says that it is older.
CASE WHEN cardinality(shortcuts) = 0 THEN false ELSE EXISTS (
    SELECT FROM unnest(shortcuts) walpost_range
    WHERE row_inserted_by < lower(walpost_range) AND walpost_range @> (
        SELECT pg_snapshot_xmax(s)::text::int8 + age(pg_snapshot_xmax(s)::xid) FROM pg_current_snapshot() s) - age(xmin)) END

-- name: table_bytes
-- Estimates the size of a table with its partitions, without locking them. $1 its oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
SELECT coalesce(sum(greatest(relpages, 0)), 0)::int8 * current_setting('block_size')::int8 FROM tree JOIN pg_class USING (oid)
