-- name: newest_by_id
-- Returns the newest rows by walking an index backwards. The placeholders are row_columns, outbox_messages and row_id.
SELECT row_columns FROM outbox_messages ORDER BY row_id DESC LIMIT 1000

-- name: newest_by_position
-- Returns rows from the table's last pages, which are the newest unless space was reused. Up to 64 of them can be
-- empty after a bulk insert. The placeholders are row_columns, outbox_messages and outbox_oid.
SELECT row_columns
FROM (SELECT xmin, ctid, * FROM outbox_messages
      WHERE ctid >= (SELECT format('(%s,0)', greatest(pages - 128, 0))::tid
                     FROM div(pg_relation_size(outbox_oid), current_setting('block_size')::int) pages)
      LIMIT 40000) last_pages
ORDER BY ctid DESC LIMIT 1000

-- name: has_marks
-- Returns whether any of the newest rows is marked, and a transaction id that precedes all later marks. The
-- placeholders are is_marked and newest_rows.
SELECT EXISTS (SELECT FROM (newest_rows) newest WHERE is_marked), pg_snapshot_xmax(pg_current_snapshot())::text

-- name: next_transaction
-- Returns a transaction id that precedes all later marks.
SELECT pg_snapshot_xmax(pg_current_snapshot())::text

-- name: unmarked
-- Counts the unmarked rows by the facts that a polling relay may consider. The placeholders are row_due, has_failed,
-- row_status, outbox_messages and is_unmarked.
SELECT row_due::text, (has_failed) IS TRUE, row_status::text, count(*) FROM outbox_messages WHERE is_unmarked
GROUP BY 1, 2, 3 ORDER BY 4 DESC LIMIT 100000
