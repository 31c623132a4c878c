-- name: store_ages
-- $1 the label of the outbox, $2 the names and patterns of its tables, $3 the age of each in seconds, or NULL. An age that
-- no longer applies leaves the time up to which it has deleted rows.
WITH given (name, age) AS (
    SELECT * FROM unnest($2::text[], $3::int8[])
), changed AS (
    UPDATE walpost.definitions SET definition = definition || jsonb_build_object(
        'age', (SELECT min(age) FROM given WHERE name = table_name),
        'until_ms', greatest((definition ->> 'until_ms')::int8,
                             (extract(epoch FROM now()) * 1000)::int8 - (definition ->> 'age')::int8 * 1000),
        'emptied_by', CASE definition ->> 'age' WHEN '0' THEN to_jsonb(pg_current_xact_id()::text::int8)
                                                ELSE definition -> 'emptied_by' END)
    WHERE outbox = $1::text AND (definition ->> 'age')::int8 IS DISTINCT FROM (SELECT min(age) FROM given WHERE name = table_name)
)
INSERT INTO walpost.definitions
SELECT $1::text, name, 0, jsonb_build_object('age', age) FROM given
WHERE age IS NOT NULL AND NOT EXISTS (SELECT FROM walpost.definitions WHERE outbox = $1::text AND table_name = name)
ON CONFLICT DO NOTHING

-- name: note_command
-- $1 the label of the outbox, $2 the table, $3 the command's age in seconds.
INSERT INTO walpost.definitions AS stored
VALUES ($1::text, $2::text, 0, jsonb_strip_nulls(jsonb_build_object(
    'until_ms', (extract(epoch FROM now()) * 1000)::int8 - $3::int8 * 1000,
    'emptied_by', CASE $3::int8 WHEN 0 THEN pg_current_xact_id()::text::int8 END)))
ON CONFLICT (outbox, table_name) DO UPDATE SET definition = stored.definition || excluded.definition || jsonb_build_object(
    'until_ms', greatest((stored.definition ->> 'until_ms')::int8, (excluded.definition ->> 'until_ms')::int8))

-- name: read
-- $1 the label of the outbox.
SELECT table_name, definition::text FROM walpost.definitions WHERE outbox = $1::text

-- name: cuts_range
-- Returns whether some of the ids from $1 to $2 are absent, while the range begins among the rows that may be deleted.
SELECT count(*) <= $2::int8::numeric - $1::int8
       AND (SELECT is_recent FROM outbox_messages WHERE row_id <= $1::int8 ORDER BY row_id DESC LIMIT 1) IS NOT TRUE
FROM outbox_messages WHERE row_id BETWEEN $1::int8 AND $2::int8
