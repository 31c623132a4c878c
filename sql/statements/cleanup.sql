-- name: swept_rows
-- Rows after an id, in the order of their ids; of each who wrote it, whether its position is confirmed, whether it is parked, and how old it is in seconds. $1 the id, $2 how many,
-- $3 horizon. Put in are outbox_messages, row_id, row_message_id, row_created_at, and among_them: which rows are of interest.
--
-- What is parked is not in Kafka, although its position is confirmed. Ages are compared as in `rows_at_risk` of catalog.sql.
WITH looked AS MATERIALIZED (
    SELECT row_id AS id, coalesce(row_message_id::text, row_id::text) AS message, xmin AS written_by,
           CASE WHEN isfinite(row_created_at) THEN extract(epoch FROM now() - row_created_at)::float8 END AS age
    FROM outbox_messages
    WHERE row_id > $1::int8 AND among_them
    ORDER BY row_id
    LIMIT $2::int8
)
SELECT id::int8, written_by::text, age(written_by) NOT BETWEEN -100000000 AND age($3::text::xid8::xid), parked.message_id IS NOT NULL, looked.age
FROM looked LEFT JOIN (SELECT DISTINCT message_id FROM walpost.parked_messages) parked ON parked.message_id = message
ORDER BY id

-- name: mark_rows
-- Marks rows as published. $1 their ids, $2 the transactions that wrote them: an id alone may be that of another row, where ids are not
-- unique or were given out anew. Put in are outbox_messages and row_id.
UPDATE outbox_messages SET published_at = now()
FROM unnest($1::int8[], $2::text[]) AS swept (swept_id, written_by)
WHERE row_id = swept_id AND xmin = written_by::xid AND published_at IS NULL

-- name: delete_rows
-- Deletes rows. $1 their ids, $2 the transactions that wrote them, as in 114. Put in are outbox_messages and row_id.
DELETE FROM outbox_messages
USING unnest($1::int8[], $2::text[]) AS swept (swept_id, written_by)
WHERE row_id = swept_id AND xmin = written_by::xid

-- name: first_row
-- From which row on the outbox is walpost's; no row: nobody has said so. $1 outbox, $2 the table's oid.
SELECT row_id FROM walpost.first_rows WHERE outbox = $1::text AND table_oid = $2::oid

-- name: lock
-- One session sweeps an outbox, for its life. $1 outbox.
SELECT pg_try_advisory_lock(hashtextextended('walpost sweep ' || $1::text, 0))

-- name: right
-- Whether this role may do it with the rows of the table. $1 the table's oid, $2 UPDATE or DELETE. A right on one column is enough for an
-- UPDATE of that column.
SELECT CASE $2::text WHEN 'UPDATE' THEN has_any_column_privilege($1::oid, 'UPDATE') ELSE has_table_privilege($1::oid, $2::text) END

-- name: member_like
-- An expression: the last member of the JSON object `parent` whose normalised name is one of `names`.
(SELECT value FROM json_each_text(CASE json_typeof(parent) WHEN 'object' THEN parent END) WITH ORDINALITY
 WHERE translate(lower(key), '_- ', '') IN (names) ORDER BY ordinality DESC LIMIT 1)
