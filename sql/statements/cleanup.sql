-- name: scan
-- For each row in_scope that the horizon may cover: its id and version, whether it is confirmed, whether it is an
-- exception, and its age in seconds. `Cleaner` fills in the placeholders of this file. Transaction ages are compared as
-- in `rows_at_risk` of catalog.sql. A row without a message id cannot have been published, and counts as an exception.
WITH scanned AS MATERIALIZED (
    SELECT row_id AS scanned_id, row_version AS scanned_version, rtrim(row_message_id) AS scanned_message,
        xmin AS written_by,
           CASE WHEN isfinite(row_created_at) THEN extract(epoch FROM now() - row_created_at)::float8 END AS seconds
    FROM outbox_messages
    WHERE is_candidate AND is_covered AND in_scope
)
SELECT scanned_id::int8, scanned_version, age(written_by) NOT BETWEEN -100000000 AND age('horizon'::xid8::xid),
       excepted.message_id IS NOT NULL OR scanned_message IS NULL, seconds
FROM scanned
LEFT JOIN (SELECT DISTINCT * FROM (exception_ids) ids) excepted (message_id) ON excepted.message_id = scanned_message

-- name: versions
-- The rows that the horizon covers once it has passed them.
SELECT row_id, row_version FROM outbox_messages
    WHERE is_candidate AND is_covered AND rtrim(row_message_id) NOT IN (exception_ids)

-- name: by_version
-- $1 ids, $2 versions: an id alone may belong to another row, if ids are not unique or are reused. IS TRUE makes the
-- planner hash the list instead of joining it.
clean_rows WHERE is_addressed
    AND ((row_id::int8, row_version) IN (SELECT * FROM unnest($1::int8[], $2::text[]))) IS TRUE

-- name: by_ctid
-- is_addressed, without an integer id. The version and row_id, a hash of the message id, exclude another row with the
-- same ctid, in another partition or after VACUUM FULL.
ctid = ANY (ARRAY(SELECT split_part(version, ' ', 2)::tid FROM unnest($2::text[]) versions (version)))

-- name: has_receipt
-- A condition on a row of the outbox. $1 the witnesses. The other parameters are the texts of each key column.
has_key AND (row_witness IN (SELECT unnest($1::bytea[]))) IS TRUE

-- name: by_receipt
clean_rows WHERE has_receipt AND is_candidate AND is_due

-- name: remaining
-- The witnesses of those rows that still exist.
SELECT row_witness FROM outbox_messages WHERE has_receipt

-- name: without_evidence
FROM outbox_messages
WHERE has_no_receipt
  AND (is_covered AND age(xmin) NOT BETWEEN -100000000 AND age('horizon'::xid8::xid)
       AND row_message_id IS NOT NULL AND rtrim(row_message_id) NOT IN (exception_ids)) IS NOT TRUE

-- name: count
-- The rows that are due, and for each reason those without evidence.
SELECT 'all', count(*) FROM outbox_messages WHERE is_candidate AND is_due
UNION ALL
SELECT CASE WHEN rtrim(row_message_id) IN (parked_ids) THEN 'parked'
            WHEN rtrim(row_message_id) IN (unsent_ids) THEN 'unsent'
            WHEN NOT (is_passed) THEN 'filtered'
            WHEN age(xmin) BETWEEN -100000000 AND age('horizon'::xid8::xid) THEN 'unconfirmed'
            ELSE 'unknown' END,
       count(*)
without_evidence AND is_candidate AND is_due
GROUP BY 1

-- name: was_given_up
-- A condition on a row of the outbox. The row's values have their own scope, where no column of the other table can
-- hide them.
EXISTS (SELECT FROM (SELECT rtrim(row_message_id), age(xmin)) own (id, row_age), walpost.unsent_messages unsent
        WHERE unsent.outbox = outbox_name AND rtrim(unsent.message_id) = own.id AND own.row_age >= age(unsent.xmin)
          AND (any_outcome OR unsent.outcome = 'discarded'))

-- name: parked_up_to
-- The highest id among the parked messages up to $1, and their number.
SELECT coalesce(max(id), 0), count(*) FROM walpost.parked_messages WHERE id <= $1::int8

-- name: end_if_idle
-- Ends a session that has been idle for $3 seconds. Returns true if it was ended or no longer exists. $1 its pid, $2
-- its application name.
SELECT coalesce((
    SELECT CASE WHEN state LIKE 'idle%' AND state_change < clock_timestamp() - make_interval(secs => $3::float8)
                THEN pg_terminate_backend(pid) ELSE false END
    FROM pg_stat_activity WHERE pid = $1::int4 AND application_name = $2::text AND pid <> pg_backend_pid()), true)

-- name: lock
-- Makes this session the only one that cleans up an outbox, until the session ends. $1 outbox.
SELECT pg_try_advisory_lock(hashtextextended('walpost sweep ' || $1::text, 0))

-- name: right
-- Returns whether this role has a privilege on the table. $1 the table's oid, $2 UPDATE or DELETE. For UPDATE, a
-- privilege on one column is enough.
SELECT CASE $2::text WHEN 'UPDATE' THEN has_any_column_privilege($1::oid, 'UPDATE')
    ELSE has_table_privilege($1::oid, $2::text) END

-- name: member_like
-- An expression for the last field of the JSON object `parent` whose normalized name is one of `names`.
(SELECT value FROM json_each_text(CASE json_typeof(parent) WHEN 'object' THEN parent END) WITH ORDINALITY
 WHERE translate(lower(key), '_- ', '') IN (names) ORDER BY ordinality DESC LIMIT 1)
