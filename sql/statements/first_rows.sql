-- name: read
-- $1 outbox, $2 the table's oid.
SELECT row_id FROM walpost.first_rows WHERE outbox = $1::text AND table_oid = $2::oid

-- name: recorded_by
-- The transaction that recorded the first row. The same parameters as `read`.
SELECT xmin::text FROM walpost.first_rows WHERE outbox = $1::text AND table_oid = $2::oid

-- name: set
-- $1 outbox, $2 the table's oid, $3 the row's id.
INSERT INTO walpost.first_rows (outbox, table_oid, row_id) VALUES ($1::text, $2::oid, $3::int8)
ON CONFLICT (outbox, table_oid) DO UPDATE SET row_id = excluded.row_id

-- name: forget
-- The outbox is torn down, or a table comes to it, maybe again. $1 outbox, $2 the table's oid (null: all of them).
DELETE FROM walpost.first_rows WHERE outbox = $1::text AND ($2::oid IS NULL OR table_oid = $2::oid)

-- name: list
-- Replaces the list of earlier rows, in one transaction. `KeyHash` fills in the placeholders. The list of a table with more than
-- max_rows rows stays empty, without a header.
SET LOCAL row_security = off;
DELETE FROM walpost.earlier_rows WHERE (outbox, table_oid) = (list_id);
INSERT INTO walpost.earlier_rows
SELECT list_id, bucket, hashes FROM (
    SELECT hash & 65535, array_agg(hash) FROM (SELECT key_hash FROM outbox_messages) keys (hash) GROUP BY 1
    UNION ALL SELECT -1, ARRAY[hashtextextended(key_definition, 0)]
) list (bucket, hashes)
WHERE NOT EXISTS (SELECT FROM outbox_messages OFFSET max_rows)

-- name: has_list
SELECT EXISTS (SELECT FROM walpost.earlier_rows
               WHERE (outbox, table_oid, bucket) = (list_id, -1) AND hashes = ARRAY[hashtextextended(key_definition, 0)])

-- name: is_listed
-- A condition on a row of the outbox. The hash has its own scope, where no column of the list can hide one of the outbox.
EXISTS (SELECT FROM (SELECT key_hash) own (hash), walpost.earlier_rows list
        WHERE (list.outbox, list.table_oid, list.bucket) = (list_id, (own.hash & 65535)::int4) AND own.hash = ANY (list.hashes))

-- name: forget_list
-- The same parameters as `forget`.
DELETE FROM walpost.earlier_rows WHERE outbox = $1::text AND ($2::oid IS NULL OR table_oid = $2::oid)
