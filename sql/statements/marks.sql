-- name: last_id
-- Returns the id of the last row. The placeholders are row_id and outbox_messages.
SELECT coalesce(max(row_id), 0)::text FROM outbox_messages

-- name: marked
-- Lists the messages after row $1 that a polling relay has marked as published. The placeholders are message_id, row_id
-- and outbox_messages.
SELECT message_id::text FROM outbox_messages WHERE row_id > $1::int8 AND published_at IS NOT NULL
ORDER BY row_id LIMIT 1000000

-- name: unmarked
-- Returns those of the message ids in $1 that no polling relay has marked as published. The placeholders are
-- message_id, message_id_type and outbox_messages.
SELECT message_id::text FROM outbox_messages
WHERE message_id = ANY ($1::text[]::message_id_type[]) AND published_at IS NULL
