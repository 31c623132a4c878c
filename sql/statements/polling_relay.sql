-- name: newest_by_id
-- Returns the newest rows by walking an index backwards. The placeholders are row_columns, outbox_messages, row_id and
-- row_limit.
SELECT row_columns FROM outbox_messages ORDER BY row_id DESC LIMIT row_limit

-- name: newest_by_position
-- Returns rows from the table's last pages, which are the newest unless space was reused. Up to 64 of them can be
-- empty after a bulk insert. The placeholders are row_columns, outbox_messages, outbox_oid and row_limit.
SELECT row_columns
FROM (SELECT xmin, ctid, * FROM outbox_messages
      WHERE ctid >= (SELECT format('(%s,0)', greatest(pages - 128, 0))::tid
                     FROM div(pg_relation_size(outbox_oid), current_setting('block_size')::int) pages)
      LIMIT 40000) last_pages
ORDER BY ctid DESC LIMIT row_limit

-- name: has_marks
-- Returns whether any of the newest rows is marked, and a transaction id that precedes all later marks. The
-- placeholders are is_marked and newest_rows.
SELECT EXISTS (SELECT FROM (newest_rows) newest WHERE is_marked), pg_snapshot_xmax(pg_current_snapshot())::text

-- name: unmarked
-- Counts the unmarked rows by the facts that a polling relay may consider. The placeholders are has_failed,
-- row_status, outbox_messages and is_unmarked.
SELECT (has_failed) IS TRUE, row_status::text, count(*) FROM outbox_messages WHERE is_unmarked
GROUP BY 1, 2 ORDER BY 3 DESC LIMIT 100000

-- name: backed_off
-- Describes the first of the failed rows that are not due yet, and counts all of them.
SELECT format('id %s at %s', row_id, coalesce(to_char(row_due AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'), 'infinity')),
       count(*) OVER ()
FROM outbox_messages WHERE is_unmarked AND (has_failed) AND is_future ORDER BY row_due LIMIT 20

-- name: failed
-- Names the first of the failed rows that are due.
SELECT row_id::text FROM (
    SELECT row_id FROM outbox_messages WHERE is_unmarked AND (has_failed) AND (is_future) IS NOT TRUE LIMIT 20) failed
ORDER BY failed.row_id

-- name: may_mark
-- Returns whether this role may update all of some columns. $1 the table's oid, $2 the columns.
SELECT bool_and(has_column_privilege($1::oid, name, 'UPDATE')) IS TRUE FROM unnest($2::text[]) columns (name)

-- name: row_states
-- Returns the combinations of a status and of other marks that occur in some rows. The placeholders are row_status,
-- row_marks and examined_rows.
SELECT DISTINCT row_status::text, ARRAY[row_marks]::bool[] FROM examined_rows LIMIT 100

-- name: queue_length
-- Counts a bounded number of rows. The placeholders are outbox_messages and row_filter.
SELECT count(*) FROM (SELECT FROM outbox_messages WHERE (row_filter) LIMIT 100000) queue
