-- name: read
-- $1 outbox, $2 the oids of the tables.
SELECT table_oid, jsonb_agg(to_jsonb(known) - 'outbox' - 'table_oid' ORDER BY number, name COLLATE "C")::text
FROM walpost.columns known WHERE outbox = $1::text AND table_oid = ANY ($2::oid[]) GROUP BY table_oid

-- name: write
-- Replaces the columns of the table $2 with those in the JSON array $3. $1 outbox, $4 the oid under which they were
-- stored until now. A relay may have noted a value since they were read.
WITH given AS (
    SELECT * FROM jsonb_populate_recordset(NULL::walpost.columns, $3::text::jsonb)
), renamed AS (
    DELETE FROM walpost.columns WHERE outbox = $1::text AND table_oid = $2::oid AND name NOT IN (SELECT name FROM given)
), moved AS (
    DELETE FROM walpost.columns WHERE outbox = $1::text AND table_oid = $4::oid AND $4::oid <> $2::oid
      AND NOT EXISTS (SELECT FROM walpost.definitions WHERE outbox = $1::text AND table_oid = $4::oid)
)
INSERT INTO walpost.columns AS stored (outbox, table_oid, name, number, former_names, is_dropped, is_new, has_value)
SELECT $1::text, $2::oid, name, number, former_names, is_dropped, is_new, has_value FROM given ORDER BY name
ON CONFLICT (outbox, table_oid, name) DO UPDATE
SET (number, former_names, is_dropped, is_new) = (excluded.number, excluded.former_names, excluded.is_dropped, excluded.is_new),
    has_value = CASE WHEN stored.has_value THEN true ELSE excluded.has_value END

-- name: note_values
-- $1 outbox, $2 the oids of the tables and $3 the names of the columns in which a row has had a value.
UPDATE walpost.columns SET has_value = true FROM unnest($2::oid[], $3::text[]) AS seen (seen_oid, seen_name)
WHERE outbox = $1::text AND table_oid = seen_oid AND (name = seen_name OR seen_name = ANY (former_names))
  AND has_value IS NOT TRUE

-- name: empty
-- Returns the numbers of the columns in which no row has had a value so far. $1 outbox, $2 the table's oid.
SELECT number::int4 FROM walpost.columns WHERE outbox = $1::text AND table_oid = $2::oid AND NOT has_value

-- name: with_values
-- Returns those of the columns $4 of the table $1.$2 that have a value other than $3, according to the newest rows or to
-- the sample that ANALYZE took. The placeholder newest_rows yields an array with the texts of these columns.
SELECT wanted.name
FROM (newest_rows) newest (texts), unnest(newest.texts, $4::text[]) wanted (value, name) WHERE wanted.value <> ALL ($3::text[])
UNION
SELECT attname::text FROM pg_stats
WHERE schemaname = $1::text::name AND tablename = $2::text::name AND attname::text = ANY ($4::text[]) AND null_frac < 1
  AND (most_common_vals::text::text[] <@ $3::text[] AND histogram_bounds IS NULL) IS NOT TRUE

-- name: has_waiting_rows
-- $1 the table's oid. An entry without a due time belongs to a cancelled row.
SELECT EXISTS (SELECT FROM walpost.waiting_rows WHERE table_oid = $1::oid AND due_at IS NOT NULL)

-- name: changed_tables
-- Returns those of the tables $1 whose columns differ from the descriptions $2. It reads only the catalog.
SELECT was.oid FROM unnest($1::oid[], $2::text[]) was (oid, columns)
WHERE was.columns <> (SELECT string_agg(attnum || ' ' || attname, ',' ORDER BY attnum) FROM pg_attribute
                      WHERE attrelid = was.oid AND attnum > 0 AND NOT attisdropped)

-- name: future_column
-- Returns the name of a column in which an unpublished row has a future time. The placeholder column_name is NULL for a
-- row without one, and some_rows is the table or a part of it.
SELECT (SELECT column_name FROM some_rows WHERE is_unpublished AND column_name IS NOT NULL LIMIT 1)
