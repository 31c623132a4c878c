-- name: left_behind
-- Counts the messages of each slot that has no checkpoint, beginning with the slot of the oldest message. The slots are
-- found by skipping through an index.
WITH RECURSIVE slots (name) AS (
    SELECT min(slot_name) FROM walpost.parked_messages
    UNION ALL
    SELECT (SELECT min(slot_name) FROM walpost.parked_messages WHERE slot_name > name) FROM slots WHERE name IS NOT NULL
), former AS MATERIALIZED (
    SELECT name FROM slots WHERE name IS NOT NULL AND NOT EXISTS (SELECT FROM walpost.checkpoint WHERE slot_name = name)
)
SELECT name, messages
FROM former, LATERAL (SELECT count(*) AS messages, min(id) AS oldest FROM walpost.parked_messages WHERE slot_name = name) p
ORDER BY oldest

-- name: keys
-- Lists the keys of a slot's messages, each with one of its message ids and with the ids of its messages. $1 slot.
SELECT key, min(message_id), array_agg(id) FROM walpost.parked_messages WHERE slot_name = $1::text GROUP BY key

-- name: key_hashes
-- Hashes keys as the row filters of shards do. The placeholder key_hash is an expression of parked_key. $1 the keys.
SELECT key_hash FROM unnest($1::bytea[]) WITH ORDINALITY AS given (parked_key, place) ORDER BY place

-- name: lock
-- Serializes the transactions that move messages between slots.
SELECT pg_advisory_xact_lock(hashtextextended('walpost parked messages', 0))

-- name: hand_on
-- Moves messages to another slot. $1 their slot, $2 their ids, $3 the new slot. Returns the old and the new parked_as
-- of each message.
--
-- The messages must precede every row of the new slot, so those at later positions, which a recovery assigns, move to
-- just before its checkpoint. The position one byte before the checkpoint belongs to the new slot's own recovery.
-- Shards number the rows of a transaction independently, so the ordinals continue after those that are in use.
WITH placed AS (
    SELECT p.id, p.commit_lsn, p.ordinal, concat_ws(' ', p.slot_name, p.commit_lsn, p.ordinal, p.message_id) AS was,
           CASE WHEN p.system_identifier = c.system_identifier THEN least(p.commit_lsn, c.confirmed_lsn - 2)
                ELSE p.commit_lsn END AS new_lsn
    FROM walpost.parked_messages p LEFT JOIN walpost.checkpoint c ON c.slot_name = $3::text
    WHERE p.slot_name = $1::text AND p.id = ANY ($2::int8[])
), numbered AS MATERIALIZED (
    SELECT id, was, new_lsn,
           coalesce((SELECT max(o.ordinal) + 1 FROM walpost.parked_messages o
                     WHERE o.slot_name = $3::text AND o.commit_lsn = new_lsn), 0)
           + CASE WHEN bool_and(commit_lsn = new_lsn) OVER (PARTITION BY new_lsn) THEN ordinal
                  ELSE row_number() OVER (PARTITION BY new_lsn ORDER BY commit_lsn, ordinal, id) END AS new_ordinal
    FROM placed
)
UPDATE walpost.parked_messages p
SET slot_name = $3::text, commit_lsn = n.new_lsn, ordinal = n.new_ordinal, updated_at = clock_timestamp()
FROM numbered n
WHERE p.id = n.id
RETURNING n.was, concat_ws(' ', p.slot_name, p.commit_lsn, p.ordinal, p.message_id)

-- name: hand_on_receipts
-- Lets receipts follow their messages. $1 the old and $2 the new values of parked_as.
UPDATE walpost.receipts r SET parked_as = moved.is_now
FROM unnest($1::text[], $2::text[]) AS moved (was, is_now)
WHERE r.stage = 'parked' AND r.parked_as = moved.was

-- name: samples
-- Returns the topic and the column `row` of those messages that are small and are no dead letters. $1 their ids.
SELECT topic, row::text FROM walpost.parked_messages
WHERE id = ANY ($1::int8[]) AND octet_length(row::text) <= 65536 AND strpos(headers::text, '["dead_letter.reason",') = 0

-- name: misrouted
-- Lists the messages of these topics, by id. $1 slot, $2 the last id that was read, $3 the maximum number, $4 the
-- maximum size, which the first message may exceed, $5 the topics, $6 a JSON object that gives some of them a pattern
-- for the messages to omit. The last column is the value if there may be a source row, which omits it.
SELECT id, topic, key, message_id, row::text, strpos(headers::text, '["dead_letter.reason",') > 0,
       CASE WHEN row IS NOT NULL THEN value END
FROM (
    SELECT p.*, sum(p.value_bytes) OVER (ORDER BY p.id) AS total
    FROM walpost.parked_messages p
    WHERE (p.slot_name = $1::text) IS TRUE AND p.id > $2::int8 AND p.topic = ANY ($5::text[])
      AND (p.row::text LIKE ((SELECT $6::text::jsonb) ->> p.topic)) IS NOT TRUE
    ORDER BY p.id
    LIMIT $3::int8
) found
WHERE total - value_bytes < $4::int8
ORDER BY id

-- name: outbox_rows
-- Evaluates an expression for the outbox rows with these message ids, and returns JSON: [[id, key, result], ...]. The
-- placeholders are outbox_messages, row_message_id, id_type, row_key and expression. $1 the message ids.
SELECT coalesce(json_agg(json_build_array(row_message_id::text, row_key, (expression)::text)), '[]')::text
FROM outbox_messages WHERE row_message_id = ANY ($1::text[]::id_type[])
