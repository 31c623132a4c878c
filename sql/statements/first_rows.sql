-- name: read
-- $1 outbox, $2 the table's oid.
SELECT row_id FROM walpost.first_rows WHERE outbox = $1::text AND table_oid = $2::oid

-- name: set
-- $1 outbox, $2 the table's oid, $3 the row's id, $4 whether an existing value is replaced.
INSERT INTO walpost.first_rows (outbox, table_oid, row_id) VALUES ($1::text, $2::oid, $3::int8)
ON CONFLICT (outbox, table_oid) DO UPDATE SET row_id = excluded.row_id WHERE $4::bool

-- name: forget
-- The outbox is torn down, or a table comes to it, maybe again. $1 outbox, $2 the table's oid (null: all of them).
DELETE FROM walpost.first_rows WHERE outbox = $1::text AND ($2::oid IS NULL OR table_oid = $2::oid)
