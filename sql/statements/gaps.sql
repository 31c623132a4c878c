-- name: list
-- $1 slot.
SELECT id, system_identifier, commit_lsn::text, (row -> 'gap')::text FROM walpost.parked_messages
WHERE slot_name = $1::text AND (state = 'parked' OR state = 'retry')
  AND message_id = 'gap' AND starts_with(row::text, '{"gap"')
ORDER BY id

-- name: open
-- $1 slot, $2 the position, $3 topic and $4 key of the table's queue, $5 the column `row`, $6 the error.
INSERT INTO walpost.parked_messages (
    slot_name, system_identifier, epoch, commit_lsn, ordinal, message_id, topic, key, headers, row, value_bytes, state,
    reason, error)
SELECT slot_name, (SELECT system_identifier::text FROM pg_control_system()), epoch, $2::text::pg_lsn,
       (SELECT coalesce(max(ordinal) + 1, 0) FROM walpost.parked_messages
        WHERE slot_name = $1::text AND commit_lsn = $2::text::pg_lsn),
       'gap', $3::text, $4::bytea, '[]', $5::text::json, 0, 'parked', 'gap', $6::text
FROM walpost.checkpoint WHERE slot_name = $1::text

-- name: explain
-- $1 id, $2 the column `row`, $3 the error.
UPDATE walpost.parked_messages SET row = $2::text::json, reason = 'gap', error = $3::text, updated_at = clock_timestamp()
WHERE id = $1::int8 AND state = 'parked' AND (reason, error) <> ('gap', $3::text)

-- name: close
-- The relay removes the message, and then publishes the queue. $1 id.
UPDATE walpost.parked_messages SET state = 'discard', message_id = 'closed gap', updated_at = clock_timestamp()
WHERE id = $1::int8 AND state <> 'discard'

-- name: queue
-- Returns the ids of the messages in one queue. $1 slot, $2 topic, $3 key.
SELECT id FROM walpost.parked_messages
WHERE slot_name = $1::text AND topic = $2::text AND md5(key) = md5($3::bytea) AND key = $3::bytea
