-- name: last_id
-- The last row that is there. The words row_id and outbox_messages are put in.
SELECT coalesce(max(row_id), 0)::text FROM outbox_messages

-- name: marked
-- Messages that were inserted since, and that a polling relay has marked as published. $1 the last row from before. The words
-- message_id, row_id and outbox_messages are put in.
SELECT message_id::text FROM outbox_messages WHERE row_id > $1::int8 AND published_at IS NOT NULL
ORDER BY row_id LIMIT 1000000

-- name: unmarked
-- Which of these messages no polling relay has marked as published. $1 their ids. The words message_id, message_id_type and
-- outbox_messages are put in.
SELECT message_id::text FROM outbox_messages
WHERE message_id = ANY ($1::text[]::message_id_type[]) AND published_at IS NULL
