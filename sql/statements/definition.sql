-- name: read
-- $1 outbox, $2 the table's name in the settings, $3 its oid (0: it does not exist). A renamed table keeps its oid, and
-- a table that is restored from a dump keeps its name.
SELECT table_oid, definition::text FROM walpost.definitions
WHERE outbox = $1::text AND (table_name = $2::text OR table_oid = $3::oid)
ORDER BY table_oid = $3::oid DESC LIMIT 1

-- name: all
-- $1 outbox.
SELECT table_name, table_oid, definition::text FROM walpost.definitions WHERE outbox = $1::text ORDER BY table_name

-- name: write
-- The parameters of `read`, and $4 the definition. Only the outbox's current main table keeps the settings.
WITH renamed AS (
    DELETE FROM walpost.definitions WHERE outbox = $1::text AND table_name <> $2::text AND table_oid = $3::oid
), replaced AS (
    UPDATE walpost.definitions SET definition = definition - 'settings'
    WHERE outbox = $1::text AND table_name <> $2::text AND table_oid <> $3::oid
      AND definition ? 'settings' AND $4::text::jsonb ? 'settings'
)
INSERT INTO walpost.definitions AS stored VALUES ($1::text, $2::text, $3::oid, $4::text::jsonb)
ON CONFLICT (outbox, table_name) DO UPDATE SET table_oid = excluded.table_oid, definition = excluded.definition
WHERE (stored.table_oid, stored.definition) IS DISTINCT FROM (excluded.table_oid, excluded.definition)

-- name: merge
-- $1 outbox, $2 the table's oid, $3 the fields to replace.
UPDATE walpost.definitions SET definition = definition || $3::text::jsonb WHERE outbox = $1::text AND table_oid = $2::oid

-- name: parked_records
-- Counts the parked messages whose key a retry does not recompute. $1 slot.
SELECT count(*) FROM walpost.parked_messages
WHERE slot_name = $1::text AND length(key) > 0 AND (row IS NULL OR value IS NOT NULL OR headers::text <> '[]')

-- name: is_dropped
-- $1 a table's oid.
SELECT NOT EXISTS (SELECT FROM pg_class WHERE oid = $1::oid)

-- name: follow_dropped
-- Lets the checkpoint follow a change of the publication that consists only of dropped tables. $1 slot, $2 the recorded
-- fingerprint, $3 the current one, $4 the oids of the recorded tables, $5 the tables' names in the settings, $6
-- publication.
--
-- An entry of the publication that is older than the horizon was already part of the recorded fingerprint.
WITH entries AS (
    SELECT r.prrelid, r.xmin AS written_by FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
    WHERE p.pubname = $6::text
), remaining AS (
    SELECT oid FROM pg_class WHERE oid = ANY ($4::oid[])
)
UPDATE walpost.checkpoint c SET fingerprint = $3::text, updated_at = clock_timestamp()
WHERE c.slot_name = $1::text AND c.fingerprint = $2::text AND c.state <> 'recovering' AND c.horizon IS NOT NULL
  AND (SELECT count(*) FROM remaining) < cardinality($4::oid[])
  AND ARRAY(SELECT prrelid FROM entries ORDER BY 1) = ARRAY(SELECT oid FROM remaining ORDER BY 1)
  AND ARRAY(SELECT prrelid FROM entries ORDER BY 1)
      = ARRAY(SELECT to_regclass(name)::oid FROM unnest($5::text[]) name WHERE to_regclass(name) IS NOT NULL ORDER BY 1)
  AND NOT EXISTS (SELECT FROM entries WHERE age(written_by) BETWEEN -100000000 AND age(c.horizon::xid))

-- name: described_columns
-- What Debezium reads about each column to build its schema. $1 the table's oid.
SELECT coalesce(jsonb_agg(jsonb_build_object(
           'name', a.attname,
           'type_oid', a.atttypid::int8,
           'base_type_oid', base.oid::int8,
           'base_type', base.typname,
           'type_modifier', base.modifier,
           'not_null', a.attnotnull,
           'default', CASE WHEN a.attgenerated = '' THEN pg_get_expr(d.adbin, d.adrelid) END,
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

-- name: set_refusal
-- $1 outbox, $2 slot, $3 the point at which a topic check stopped its relay, as JSON, or JSON null.
UPDATE walpost.definitions
SET definition = definition || jsonb_build_object(
    'refusals', jsonb_strip_nulls(coalesce(definition -> 'refusals', '{}') || jsonb_build_object($2::text,
        $3::text::jsonb)))
WHERE outbox = $1::text
