-- name: read
-- $1 slot, $2 key.
SELECT coalesce(notes -> $2::text, 'null')::text FROM walpost.checkpoint WHERE slot_name = $1::text

-- name: write
-- $1 slot, $2 key, $3 the note.
UPDATE walpost.checkpoint SET notes = coalesce(notes, '{}') || jsonb_build_object($2::text, $3::text::jsonb)
WHERE slot_name = $1::text AND set_config('synchronous_commit', 'off', true) IS NOT NULL

-- name: write_last_rows
-- $1 slot, $2 the OIDs of tables, $3 the last row of each. Neither function locks a table.
INSERT INTO walpost.last_rows
SELECT $1::text, table_oid, last_row::jsonb || jsonb_build_object(
    'file', (WITH RECURSIVE tree AS (SELECT given.table_oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
             SELECT max(pg_relation_filenode(oid)::int8) FROM tree),
    'stored_by', pg_current_xact_id()::text::numeric)
FROM unnest($2::oid[], $3::text[]) given (table_oid, last_row)
WHERE set_config('synchronous_commit', 'off', true) IS NOT NULL
ON CONFLICT (slot_name, table_oid) DO UPDATE SET last_row = excluded.last_row

-- name: read_last_rows
-- $1 slot, $2 the tables' oids.
SELECT jsonb_agg((SELECT last_row FROM walpost.last_rows WHERE slot_name = $1::text AND table_oid = given.oid) ORDER BY n)::text
FROM unnest($2::oid[]) WITH ORDINALITY given (oid, n)

-- name: last_row_of_any_shard
-- $1 outbox, with which the names of its slots begin, $2 the table's oid.
SELECT last_row::text FROM walpost.last_rows WHERE starts_with(slot_name, $1::text) AND table_oid = $2::oid
ORDER BY last_row -> 'stored_by' DESC LIMIT 1

-- name: set_due
-- Stores when cleanup deletes a last row, unless a relay has stored another row. $1 slot, $2 the table's oid, $3 the
-- row's key, $4 the time.
UPDATE walpost.last_rows SET last_row = jsonb_set(last_row, '{due_at}', to_jsonb($4::int8))
WHERE slot_name = $1::text AND table_oid = $2::oid AND last_row ->> 'key' = $3::text
  AND set_config('synchronous_commit', 'off', true) IS NOT NULL

-- name: due_at
-- Returns the Unix time at which a row reaches the age $1, or NULL if there is no such row.
SELECT (SELECT floor(extract(epoch FROM row_created_at))::int8 + $1::int8 FROM outbox_messages
        WHERE is_row AND isfinite(row_created_at) LIMIT 1)

-- name: is_due
-- $1 a Unix time, or NULL.
SELECT ($1::int8 <= extract(epoch FROM now())) IS TRUE

-- name: is_accounted_for
-- Returns whether a last row still exists, or cleanup was due to delete it. $1 the table's oid, $2 the file that it had,
-- $3 the row's due time, $4 whether keys are never reused. After TRUNCATE, the table has another file, and a newer row
-- may have the same key. VACUUM FULL also changes the file, and marking makes the row look newer. A rewrite does both,
-- in a transaction that alters a column. A change from before the horizon of slot $5 has removed only published rows.
SELECT (is_same_file OR was_altered IS TRUE OR is_passed IS TRUE) AND ($3::int8 <= extract(epoch FROM now())) IS TRUE
    OR EXISTS (SELECT FROM outbox_messages WHERE is_row AND (
        storage.is_same_file OR $4::bool OR NOT (is_newer) OR has_own_mark
        OR xmin IN (SELECT a.xmin FROM pg_attribute a WHERE a.attrelid = $1::oid AND a.attnum > 0)))
FROM (WITH RECURSIVE tree AS (SELECT $1::oid AS oid
          UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
      SELECT bool_or(pg_relation_filenode(c.oid) = $2::oid) IS TRUE,
             bool_and((SELECT bool_and(a.attnum > 0) FROM pg_attribute a WHERE a.attrelid = c.oid AND a.xmin = c.xmin) IS TRUE)
                 FILTER (WHERE c.relkind = 'r'),
             bool_and(age(c.xmin) > (SELECT age(horizon::text::xid8::xid) FROM walpost.checkpoint WHERE slot_name = $5::text))
      FROM tree JOIN pg_class c USING (oid)) storage (is_same_file, was_altered, is_passed)

-- name: has_deletions
-- Returns whether the server has counted a deletion from a table. $1 the table's oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT sum(pg_stat_get_tuples_deleted(oid)) > 0 FROM tree

-- name: has_new_file
-- Returns whether any part of a table was ever truncated or rewritten. $1 the table's oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT EXISTS (SELECT FROM tree WHERE pg_relation_filenode(oid) <> oid)

-- name: forget_attempts
-- Resets the number of unfinished attempts, and keeps their cause. $1 slot.
UPDATE walpost.checkpoint SET notes = jsonb_set(notes, '{recovery,attempts,1}', '0')
WHERE slot_name = $1::text AND jsonb_typeof(notes #> '{recovery,attempts}') = 'array'
  AND set_config('synchronous_commit', 'off', true) IS NOT NULL
