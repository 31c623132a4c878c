-- name: is_transaction_id
-- A condition on the column a with the default d.
a.atttypid = 'int8'::regtype
AND CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, 0) END IN ('((pg_current_xact_id())::text)::bigint', 'txid_current()')

-- name: column
-- Finds a column whose default is the id of the inserting transaction. $1 the table's oid.
SELECT json_build_object(
    'name', a.attname,
    'number', a.attnum,
    'default_set_by', d.xmin::text::int8,
    'has_old_zeros', EXISTS (
        WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
        SELECT FROM tree JOIN pg_attribute m ON (m.attrelid, m.attname) = (tree.oid, a.attname)
        WHERE m.attmissingval::text = '{0}'),
    'is_indexed', EXISTS (SELECT FROM pg_index WHERE indrelid = $1::oid AND indisvalid AND indkey[0] = a.attnum))::text
FROM pg_attribute a JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
WHERE a.attrelid = $1::oid AND is_transaction_id
ORDER BY a.attnum LIMIT 1

-- name: is_older
-- Returns whether neither a default nor the table's entry in the publication meets is_new. $1 the table's oid, $2 the
-- column's number, $3 publication.
SELECT NOT EXISTS (SELECT FROM pg_attrdef WHERE adrelid = $1::oid AND adnum = $2::int2 AND is_new) AND NOT EXISTS (
    SELECT FROM pg_publication_rel
    WHERE prrelid = $1::oid AND prpubid = (SELECT oid FROM pg_publication WHERE pubname = $3::text) AND is_new)

-- name: of_last_row
-- A select list for the last published row: whether it has a transaction id, whether it was inserted after the default
-- was set but claims to be older, which earlier releases did not notice in the stream, and who has rewritten it.
(row_inserted_by > 2) IS TRUE,
(NOT (is_rewritten) AND age(xmin) < age(default_set_by)
    AND row_inserted_by < horizon::text::int8 + age(horizon::xid) - age(default_set_by)) IS TRUE,
CASE WHEN is_rewritten THEN xmin::text::oid END

-- name: next_transaction
-- An expression. The xmax of a new slot's snapshot can be below its xmin.
(SELECT greatest(pg_snapshot_xmin(s), pg_snapshot_xmax(s))::text::int8 FROM pg_current_snapshot() s)

-- name: is_settled
-- A condition on a row of the outbox: the settled snapshot shows the transaction in its column. The row's xmin must agree,
-- because the column of a copied row names another transaction. An xmin that differs belongs to a savepoint or an UPDATE.
-- The snapshot does not list savepoints, so such a row is settled only if its value needs_no_proof.
CASE WHEN row_inserted_by >= horizon AND row_inserted_by < snapshot_xmax AND row_inserted_by <> ALL (in_progress::int8[])
THEN xmin = row_inserted_by::text::xid8::xid
    OR (needs_no_proof AND age(xmin) > age(snapshot_xmax::text::xid8::xid) AND xmin <> ALL (in_progress::xid8[]::xid[]))
END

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
-- The exceptions of a recovery's first attempt remain. $1 outbox, $2 the table's oid, $3 the recovery's horizon, $4 the
-- comparable distance, $5 the exceptions.
UPDATE walpost.definitions
SET definition = definition || jsonb_build_object(
    'shortcuts', (SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(definition -> 'shortcuts')
                  WHERE key::int8 > $3::int8 - $4::int8) || jsonb_build_object($3::int8, pg_current_xact_id()::text),
    'shortcut_exceptions', jsonb_build_object($3::int8, $5::text::jsonb) || (
        SELECT coalesce(jsonb_object_agg(key, value), '{}') FROM jsonb_each(definition -> 'shortcut_exceptions')
        WHERE key::int8 > $3::int8 - $4::int8))
WHERE outbox = $1::text AND table_oid = $2::oid

-- name: shortcuts
-- An expression for those shortcuts as a JSON array, or NULL. The names are unusual, so that they hide no column of the
-- outbox.
(SELECT jsonb_agg(jsonb_build_object(
     'walpost_trusted', int8range(shortcut.key::int8, shortcut.value::int8),
     'walpost_savepoints_end', exceptions -> 'savepoints_end',
     'walpost_rewritten_by', exceptions -> 'rewritten_by',
     'walpost_last_id', CASE WHEN exceptions ->> 'id_column' = id_name THEN exceptions -> 'last_id' END))
 FROM walpost.definitions d, jsonb_each_text(d.definition -> 'shortcuts') shortcut,
      LATERAL (SELECT d.definition -> 'shortcut_exceptions' -> shortcut.key) stored (exceptions)
 WHERE d.outbox = outbox_name AND d.table_oid = outbox_oid)

-- name: is_doubtful
-- A condition on a row of the outbox: it was written among those transactions, but its column says otherwise, and neither
-- a savepoint nor a rewrite explains that. The recovery has published the rows with a higher id than the last one.
CASE WHEN shortcuts IS NULL THEN false ELSE EXISTS (
    SELECT FROM jsonb_to_recordset(shortcuts) walpost_shortcut (
        walpost_trusted int8range, walpost_savepoints_end int8, walpost_rewritten_by xid, walpost_last_id int8),
    LATERAL (SELECT (SELECT pg_snapshot_xmax(s)::text::int8 + age(pg_snapshot_xmax(s)::xid) FROM pg_current_snapshot() s)
                    - age(xmin)) walpost_row (walpost_writer)
    WHERE walpost_trusted @> walpost_writer AND NOT walpost_trusted @> row_inserted_by
      AND (walpost_writer < walpost_savepoints_end OR xmin = walpost_rewritten_by OR row_id > walpost_last_id) IS NOT TRUE) END

-- name: current_bytes
-- Returns the size of a table with its partitions. $1 its oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
SELECT coalesce(sum(pg_relation_size(oid)), 0)::int8 FROM tree

-- name: table_bytes
-- Estimates the size of a table with its partitions, without locking them. $1 its oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
SELECT coalesce(sum(greatest(relpages, 0)), 0)::int8 * current_setting('block_size')::int8 FROM tree JOIN pg_class USING (oid)
