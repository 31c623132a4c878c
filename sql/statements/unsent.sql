-- name: parked
SELECT message_id, row_identity FROM walpost.parked_messages

-- name: unsent
SELECT message_id, row_identity FROM walpost.unsent_messages WHERE outbox = outbox_name AND outcome is_like 'discarded'

-- name: entries
-- A FROM list for some of the queries above.
(queries) entry

-- name: lacks_key
-- A condition on an entry: its identity is missing, or is not comparable because the key or the table has been replaced.
CASE WHEN (entry.row_identity ->> 'table_oid')::oid = outbox_oid THEN entry.row_identity -> 'key_columns' <> signature
     ELSE NOT EXISTS (SELECT FROM pg_class WHERE oid = (entry.row_identity ->> 'table_oid')::oid) END

-- name: has_any_id
-- Usually every entry has a key, and the first term then spares each of the conditions by_ids a scan of its own.
EXISTS (SELECT FROM entries WHERE lacks_key) AND (by_ids)

-- name: has_key
-- This statement and the next two are conditions on a row of the outbox. The planner expects few rows from unnest(), so
-- it hashes the list once however long it is.
row_key IN (SELECT unnest(ARRAY(
    SELECT entry.row_identity ->> 'key' FROM entries
    WHERE (entry.row_identity ->> 'table_oid')::oid = outbox_oid AND entry.row_identity -> 'key_columns' = signature)))

-- name: has_message_id
-- A char(n) id is stored with its padding.
rtrim(row_id::text) IN (SELECT unnest(ARRAY(SELECT rtrim(entry.message_id) FROM entries WHERE lacks_key)))

-- name: is_row
-- A key can be reused, so the row must also be older than the transaction that stored the identity, unless is_exempt.
((CASE WHEN is_exempt THEN 2147483647 ELSE age(xmin) END > age(((
    SELECT jsonb_object_agg(entry.row_identity ->> 'key', entry.row_identity ->> 'stored_by') FROM entries
    WHERE entry.row_identity ->> 'outbox' = outbox_name AND (entry.row_identity ->> 'table_oid')::oid = outbox_oid
      AND entry.row_identity -> 'key_columns' = signature
      AND pg_snapshot_xmax(pg_current_snapshot())::text::int8 - (entry.row_identity ->> 'stored_by')::int8
          BETWEEN 0 AND comparable
) ->> row_key)::xid8::xid)) IS TRUE)
