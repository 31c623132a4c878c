-- name: read
-- $1 outbox, $2 the table's name in the settings, $3 its oid (0: it does not exist). A renamed table keeps its oid, and
-- a table that is restored from a dump keeps its name.
SELECT table_oid, definition::text FROM walpost.definitions
WHERE outbox = $1::text AND (table_name = $2::text OR table_oid = $3::oid) AND table_oid <> 0
ORDER BY table_oid = $3::oid DESC LIMIT 1

-- name: all
-- $1 outbox.
SELECT table_name, table_oid, definition::text FROM walpost.definitions WHERE outbox = $1::text ORDER BY table_name

-- name: write
-- The parameters of `read`, and $4 the definition. The stored settings stay in the row of postgres.table, and the facts
-- about a table's past stay with its oid.
WITH renamed AS (
    DELETE FROM walpost.definitions WHERE outbox = $1::text AND table_name <> $2::text AND table_oid = $3::oid
    RETURNING definition
), kept AS (
    SELECT jsonb_build_object('settings', definition -> 'settings') AS settings
    FROM (TABLE renamed UNION ALL SELECT definition FROM walpost.definitions WHERE outbox = $1::text AND table_name = $2::text) earlier
    WHERE definition ? 'settings' LIMIT 1
), past AS (
    SELECT jsonb_object_agg(key, value) FROM walpost.definitions, jsonb_each(definition)
    WHERE outbox = $1::text AND table_oid = $3::oid AND key IN ('joined', 'shortcuts', 'shortcut_exceptions', 'false_values', 'former_intervals')
)
INSERT INTO walpost.definitions AS stored
VALUES ($1::text, $2::text, $3::oid, $4::text::jsonb || coalesce((TABLE kept), '{}') || coalesce((TABLE past), '{}'))
ON CONFLICT (outbox, table_name) DO UPDATE SET table_oid = excluded.table_oid, definition = excluded.definition
WHERE (stored.table_oid, stored.definition) IS DISTINCT FROM (excluded.table_oid, excluded.definition)

-- name: merge
-- $1 outbox, $2 the table's oid, $3 the fields to replace.
UPDATE walpost.definitions SET definition = definition || $3::text::jsonb WHERE outbox = $1::text AND table_oid = $2::oid

-- name: joined
-- $1 outbox.
SELECT table_oid, (definition -> 'joined')::text FROM walpost.definitions WHERE outbox = $1::text AND definition ? 'joined'

-- name: was_served
-- The parameters of `read`.
SELECT EXISTS (SELECT FROM walpost.definitions
               WHERE outbox = $1::text AND (table_name = $2::text OR table_oid = $3::oid) AND table_oid <> 0)

-- name: parked_records
-- Counts the parked messages whose key a retry does not recompute. $1 slot.
SELECT count(*) FROM walpost.parked_messages
WHERE slot_name = $1::text AND length(key) > 0 AND (row IS NULL OR value IS NOT NULL OR headers::text <> '[]')

-- name: listed
-- $1 outbox, $2 names and $3 oids of the current tables, $4 how many of the other tables to include.
SELECT table_name, table_oid, (definition - 'settings')::text
FROM (SELECT *, row_number() OVER (PARTITION BY is_current ORDER BY table_oid DESC) AS place
      FROM (SELECT *, table_name = ANY ($2::text[]) OR table_oid = ANY ($3::oid[]) AS is_current
            FROM walpost.definitions WHERE outbox = $1::text AND table_oid <> 0) own) ranked
WHERE is_current OR place <= $4::int8

-- name: read_settings
-- $1 outbox, $2 the setting postgres.table.
SELECT coalesce(definition -> 'settings', 'null')::text FROM walpost.definitions WHERE outbox = $1::text AND table_name = $2::text

-- name: write_settings
-- $1 outbox, $2 the setting postgres.table, $3 the settings. A pattern or a missing table gets a row with the oid 0.
WITH replaced AS (
    UPDATE walpost.definitions SET definition = definition - 'settings'
    WHERE outbox = $1::text AND table_name <> $2::text AND definition ? 'settings'
)
INSERT INTO walpost.definitions AS stored
VALUES ($1::text, $2::text, 0, jsonb_build_object(
    'mapping', '{"preset": "walpost", "preset_is_set": false, "fields": {}}'::jsonb, 'settings', $3::text::jsonb))
ON CONFLICT (outbox, table_name) DO UPDATE SET definition = stored.definition || (excluded.definition - 'mapping')

-- name: described_columns
-- What Debezium reads about each column to build its schema. $1 the table's oid.
SELECT coalesce(jsonb_agg(jsonb_build_object(
           'name', a.attname,
           'type_oid', a.atttypid::int8,
           'base_type_oid', base.oid::int8,
           'base_type', base.typname,
           'type_modifier', base.modifier,
           'not_null', a.attnotnull,
           'default', CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, 0) END,
           'labels', (SELECT jsonb_agg(e.enumlabel ORDER BY e.enumsortorder) FROM pg_enum e
               WHERE e.enumtypid = base.oid))
           ORDER BY a.attnum), '[]')::text
FROM pg_attribute a
LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
CROSS JOIN LATERAL (
    WITH RECURSIVE types AS (
        SELECT t.oid, t.typname, t.typbasetype, greatest(a.atttypmod, t.typtypmod) AS modifier
        FROM pg_type t WHERE t.oid = a.atttypid
        UNION ALL
        SELECT t.oid, t.typname, t.typbasetype, greatest(types.modifier, t.typtypmod)
        FROM types JOIN pg_type t ON t.oid = types.typbasetype)
    SELECT * FROM types WHERE typbasetype = 0) base
WHERE a.attrelid = $1::oid AND a.attnum > 0 AND NOT a.attisdropped

-- name: column_names
-- $1 the oids of the tables.
SELECT attrelid, array_agg(attnum ORDER BY attnum), array_agg(attname::text ORDER BY attnum) FROM pg_attribute
WHERE attrelid = ANY ($1::oid[]) AND attnum > 0 AND NOT attisdropped GROUP BY attrelid

-- name: set_refusal
-- $1 outbox, $2 slot, $3 the point at which a topic check stopped its relay, as JSON, or JSON null.
UPDATE walpost.definitions
SET definition = definition || jsonb_build_object(
    'refusals', jsonb_strip_nulls(coalesce(definition -> 'refusals', '{}') || jsonb_build_object($2::text,
        $3::text::jsonb)))
WHERE outbox = $1::text

-- name: retire
-- Copies the definition of a table to a label of its own. $1 outbox, $2 the table's name, $3 its oid.
INSERT INTO walpost.definitions
SELECT outbox, table_name || ' #' || table_oid, table_oid, definition - 'settings' FROM walpost.definitions
WHERE outbox = $1::text AND table_name = $2::text AND table_oid = $3::oid ON CONFLICT DO NOTHING
