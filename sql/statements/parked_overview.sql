-- name: awaited_topics
-- Lists the topics that reject every record, each with the number of its messages, the age of the oldest in seconds,
-- an error, and whether a message needs a request. $1 slots, $2 the reason of such messages.
SELECT topic, count(*), extract(epoch FROM clock_timestamp() - min(parked_at))::float8,
       min(error) FILTER (WHERE reason = $2::text), bool_or(state = 'parked')
FROM walpost.parked_messages
WHERE slot_name = ANY ($1::text[]) AND topic IS NOT NULL AND (reason = $2::text OR state = 'waiting')
GROUP BY topic HAVING bool_or(reason = $2::text) ORDER BY min(id)

-- name: without_queue
-- Counts the messages that lack a topic or a key, and do not wait for a topic. $1 slots, $2 the reason of those that do.
SELECT count(*) FROM walpost.parked_messages
WHERE slot_name = ANY ($1::text[]) AND (topic IS NULL OR coalesce(key, '') = '') AND reason <> $2::text
