-- name: read
SELECT f.row_id AS first_id, f.id_column::int4 FROM walpost.first_rows f
WHERE f.outbox = outbox_name AND f.table_oid = outbox_oid

-- name: contains
-- A condition on a row of the outbox. It is not true if the interval has ended, or now refers to another column.
row_id >= (SELECT first_id FROM (read) stored
           WHERE stored.id_column IS NULL OR stored.id_column = (
               SELECT attnum FROM pg_attribute WHERE attrelid = outbox_oid AND attname = id_name))

-- name: contains_all
EXISTS (SELECT FROM (read) stored WHERE first_id = 0)

-- name: set
INSERT INTO walpost.first_rows (outbox, table_oid, row_id) VALUES (outbox_name, outbox_oid, first_id)
ON CONFLICT (outbox, table_oid) DO UPDATE SET row_id = excluded.row_id

-- name: set_column
UPDATE walpost.first_rows SET id_column = id_number WHERE outbox = outbox_name AND table_oid = outbox_oid

-- name: suspend
-- The new xmin makes the interval look younger than the partitions that have been attached since it began. Here and in
-- the next statement, such an interval therefore stays without effect.
UPDATE walpost.first_rows f SET row_id = unlisted FROM walpost.first_rows was
WHERE (f.outbox, f.table_oid, was.outbox, was.table_oid) = (outbox_name, outbox_oid, outbox_name, outbox_oid)
  AND f.row_id <> unlisted
RETURNING json_build_object(
    'first_id', was.row_id, 'id_column', was.id_column, 'began_by', was.xmin::text::int8,
    'can_resume', NOT EXISTS (attached))::text

-- name: resume
UPDATE walpost.first_rows SET row_id = first_id
WHERE outbox = outbox_name AND table_oid = outbox_oid AND row_id = unlisted AND NOT EXISTS (attached)

-- name: exists
-- $1 outbox, $2 the table's oid (null: all of them).
SELECT EXISTS (SELECT FROM walpost.first_rows WHERE outbox = $1::text AND ($2::oid IS NULL OR table_oid = $2::oid))

-- name: end
-- The same parameters as `exists`.
DELETE FROM walpost.first_rows WHERE outbox = $1::text AND ($2::oid IS NULL OR table_oid = $2::oid)

-- name: attached
-- The partitions that existed as tables before they were attached, if that happened after the first row was recorded.
-- Their older rows were never in the stream, and neither is any row of a foreign table. A system column's catalog row
-- is written once, by the transaction that creates the table. (pg_partition_tree() would wait for the locks of DDL.)
WITH RECURSIVE tree AS (
    SELECT outbox_oid AS oid, false AS is_attached
    UNION ALL
    SELECT i.inhrelid,
           tree.is_attached OR c.relkind = 'f' OR NOT i.xmin = a.xmin AND NOT EXISTS (
               SELECT FROM walpost.first_rows f
               WHERE f.outbox = outbox_name AND f.table_oid = outbox_oid AND age(f.xmin) BETWEEN 0 AND age(i.xmin))
    FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid
    JOIN pg_class c ON c.oid = i.inhrelid AND c.relispartition
    JOIN pg_attribute a ON a.attrelid = i.inhrelid AND a.attnum = -1
)
SELECT oid FROM tree WHERE is_attached

-- name: attaching_transactions
-- A transaction can create a table, fill it and attach it. Those rows were never in the stream either.
WITH RECURSIVE tree AS (
    SELECT inhrelid, xmin AS written_by FROM pg_inherits WHERE inhparent = outbox_oid
    UNION ALL
    SELECT i.inhrelid, i.xmin FROM tree JOIN pg_inherits i ON i.inhparent = tree.inhrelid
)
SELECT written_by FROM tree

-- name: has_list
SELECT EXISTS (SELECT FROM walpost.earlier_rows
               WHERE (outbox, table_oid, bucket) = (list_id, -1)
                   AND hashes = ARRAY[hashtextextended(key_definition, 0)])

-- name: is_listed
-- A condition on a row of the outbox. The hash has its own scope, where no column of the list can hide one of the
-- outbox.
EXISTS (SELECT FROM (SELECT key_hash) own (hash), walpost.earlier_rows list
        WHERE (list.outbox, list.table_oid, list.bucket) = (list_id, (own.hash & 65535)::int4)
            AND own.hash = ANY (list.hashes))

-- name: forget_list
-- The same parameters as `exists`.
DELETE FROM walpost.earlier_rows WHERE outbox = $1::text AND ($2::oid IS NULL OR table_oid = $2::oid)
