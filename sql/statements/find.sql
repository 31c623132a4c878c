-- name: facts
-- What Postgres knows about the fate of a row. `TableRowFacts` describes the fields.
json_build_object(
    'created_ms', CASE WHEN isfinite(row_created_at) THEN (extract(epoch FROM row_created_at) * 1000)::int8 END,
    'local_created_ms', CASE WHEN isfinite(row_local_time) THEN (extract(epoch FROM row_local_time) * 1000)::int8 END,
    'application_created_ms',
    CASE WHEN isfinite(row_application_time) THEN (extract(epoch FROM row_application_time) * 1000)::int8 END,
    'id', row_id::text, 'is_marked', row_mark IS NOT NULL, 'is_cancelled', row_cancelled,
    'is_passed', (row_passes) IS TRUE,
    'is_before_slot', (row_before_slot) IS TRUE, 'is_before_interval', (row_before_interval) IS TRUE,
    'is_before_settings', (row_before_settings) IS NOT FALSE, 'waiting', row_entry, 'is_confirmed', row_confirmed,
    'is_discarded', (row_discarded) IS TRUE, 'is_withheld', (row_withheld) IS TRUE,
    'is_parked', (row_parked) IS TRUE, 'is_dead_letter', (row_dead_letter) IS TRUE)

-- name: rows
-- Lists the newest selected rows with their facts, oldest first.
SELECT facts::text, row_values FROM (
    SELECT row_facts AS facts, ARRAY[column_values] AS row_values, row_number() OVER (ORDER BY ordering) AS place
    FROM outbox_messages WHERE is_selected ORDER BY 3 DESC LIMIT $1::int8) newest
ORDER BY place

-- name: unordered_rows
-- Needs neither a sort nor a temporary file. Without OFFSET, Postgres would expect early matches, and use no index.
SELECT * FROM (SELECT row_facts::text, ARRAY[column_values] FROM outbox_messages WHERE is_selected OFFSET 0) selected
LIMIT $1::int8

-- name: is_dead_letter
-- A condition on a row of the outbox. The planner expects few rows from unnest(), so it hashes the list once.
rtrim(row_message_id) IN (SELECT unnest(ARRAY(
    SELECT rtrim(u.message_id) FROM walpost.unsent_messages u WHERE u.outbox = outbox_name AND u.outcome = 'dead_letter')))

-- name: is_before_settings
-- A condition on a row of the outbox. A definition is written only if it changes.
age(xmin) > (SELECT min(age(d.xmin)) FROM walpost.definitions d
             WHERE d.outbox = outbox_name AND (d.table_oid = outbox_oid OR d.definition ? 'settings'))

-- name: value
CASE WHEN num_nulls(column_name) = 0 THEN convert_to(concat(column_name), stream_encoding) END

-- name: parked
-- $1 slots, $2 keys, $3 message ids, $4 the maximum number.
SELECT id, state, error, message_id, key,
       json_build_array(topic, reason, (extract(epoch FROM parked_at) * 1000)::int8)::text
FROM walpost.parked_messages
WHERE slot_name = ANY ($1::text[]) AND (key = ANY ($2::bytea[]) OR message_id = ANY ($3::text[])) ORDER BY id LIMIT $4::int8

-- name: parked_in_period
-- $1 slots, $2 and $3 the period in milliseconds, $4 a topic or NULL.
SELECT message_id, topic, key FROM walpost.parked_messages
WHERE slot_name = ANY ($1::text[]) AND ($4::text IS NULL OR topic = $4::text)
  AND extract(epoch FROM parked_at) * 1000 >= $2::int8 AND extract(epoch FROM parked_at) * 1000 < $3::int8

-- name: unsent
-- $1 outbox, $2 a message id.
SELECT outcome, (extract(epoch FROM recorded_at) * 1000)::int8 FROM walpost.unsent_messages
WHERE outbox = $1::text AND rtrim(message_id) = $2::text ORDER BY id DESC LIMIT 1

-- name: time
SELECT to_json(now()) #>> '{}'

-- name: found_values
-- The positions in the array `named` of the values that the selected rows have.
SELECT number FROM unnest(named) WITH ORDINALITY given (value, number)
WHERE value IN (SELECT unnest(ARRAY(SELECT DISTINCT row_value FROM outbox_messages WHERE is_selected)))
