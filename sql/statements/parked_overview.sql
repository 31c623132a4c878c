-- name: awaited_topics
-- Lists the topics that reject every record, each with the number of its messages, the age of the oldest in seconds,
-- and an error. $1 slots, $2 the reason of such messages.
SELECT topic, count(*), extract(epoch FROM clock_timestamp() - min(parked_at))::float8,
       min(error) FILTER (WHERE reason = $2::text)
FROM walpost.parked_messages
WHERE slot_name = ANY ($1::text[]) AND topic IS NOT NULL AND (reason = $2::text OR state = 'waiting')
GROUP BY topic HAVING bool_or(reason = $2::text) ORDER BY min(id)

-- name: unsendable
-- Has the columns of `list` in parked.sql. $1 slots, $2 the reason whose messages are omitted, $3 the maximum number.
SELECT p.id, p.state, p.topic, p.key, p.message_id, p.reason, p.error, p.attempts,
       greatest(p.value_bytes, (SELECT max(size[1]::int8) FROM regexp_matches(
           CASE WHEN p.value IS NULL THEN p.row::text END, '"bytes": ?([0-9]{1,18})[}]', 'g') size)),
       to_char(p.parked_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'),
       extract(epoch FROM clock_timestamp() - p.parked_at)::float8,
       (SELECT count(*) FROM walpost.parked_messages b
        WHERE b.slot_name = p.slot_name AND b.topic = p.topic AND md5(b.key) = md5(p.key) AND b.key = p.key
          AND length(b.key) > 0 AND b.state = 'waiting')
FROM walpost.parked_messages p
WHERE p.slot_name = ANY ($1::text[]) AND p.state <> 'waiting' AND p.reason <> $2::text
ORDER BY p.id
LIMIT $3::int8

-- name: without_queue
-- Counts the messages that lack a topic or a key, and do not wait for a topic. $1 slots, $2 the reason of those that do.
SELECT count(*) FROM walpost.parked_messages
WHERE slot_name = ANY ($1::text[]) AND (topic IS NULL OR coalesce(key, '') = '') AND reason <> $2::text
