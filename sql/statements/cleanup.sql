-- name: scan
-- For each row in_scope: its id and version, whether it is confirmed, whether it is parked, and its age in seconds. `Cleaner` fills in
-- the placeholders of this file. Transaction ages are compared as in `rows_at_risk` of catalog.sql. A row without a message id
-- cannot have been published, and counts as parked. A char(n) id is parked with its padding.
WITH scanned AS MATERIALIZED (
    SELECT row_id AS scanned_id, row_version AS scanned_version, rtrim(row_message_id) AS scanned_message, xmin AS written_by,
           CASE WHEN isfinite(row_created_at) THEN extract(epoch FROM now() - row_created_at)::float8 END AS seconds
    FROM outbox_messages
    WHERE is_candidate AND NOT (is_earlier) AND in_scope
)
SELECT scanned_id::int8, scanned_version, age(written_by) NOT BETWEEN -100000000 AND age('horizon'::xid8::xid),
       parked.message_id IS NOT NULL OR scanned_message IS NULL, seconds
FROM scanned LEFT JOIN (SELECT DISTINCT rtrim(message_id) FROM walpost.parked_messages) parked (message_id) ON parked.message_id = scanned_message

-- name: versions
SELECT row_id, row_version FROM outbox_messages WHERE is_candidate AND NOT (is_earlier)

-- name: count_earlier
SELECT count(*) FROM outbox_messages WHERE is_candidate AND is_due AND (is_earlier)

-- name: mark_rows
-- $1 ids, $2 versions: an id alone may belong to another row, if ids are not unique or are reused. IS TRUE makes the planner
-- hash the list instead of joining it.
UPDATE outbox_messages SET set_mark
WHERE is_addressed AND ((row_id::int8, row_version) IN (SELECT * FROM unnest($1::int8[], $2::text[]))) IS TRUE

-- name: delete_rows
-- The same parameters as `mark_rows`.
DELETE FROM outbox_messages
WHERE is_addressed AND ((row_id::int8, row_version) IN (SELECT * FROM unnest($1::int8[], $2::text[]))) IS TRUE

-- name: by_ctid
-- is_addressed, without an integer id. The version and the key's hash exclude another row with the same ctid, in another partition or
-- after VACUUM FULL.
ctid = ANY (ARRAY(SELECT split_part(version, ' ', 2)::tid FROM unnest($2::text[]) versions (version)))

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
