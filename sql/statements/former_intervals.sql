-- name: lock
-- $1 outbox.
SELECT pg_advisory_lock(hashtextextended('walpost intervals ' || $1::text, 0)) IS NULL

-- name: unlock
-- $1 outbox.
SELECT pg_advisory_unlock(hashtextextended('walpost intervals ' || $1::text, 0))

-- name: list
-- The former intervals of a table. They count only beside the interval with which they were stored, and only while
-- their horizon can be compared with a row's xmin.
SELECT DISTINCT (entry ->> 0)::int8 AS first_id, (entry ->> 1)::int8 AS horizon
FROM walpost.first_rows successor JOIN walpost.definitions d USING (outbox, table_oid),
     jsonb_array_elements(d.definition #> '{former_intervals,entries}') entry
WHERE successor.outbox = outbox_name AND successor.table_oid = outbox_oid
  AND d.definition #>> '{former_intervals,successor}' = successor.xmin::text || ' ' || successor.row_id
  AND pg_snapshot_xmax(pg_current_snapshot())::text::int8 - (entry ->> 1)::int8 BETWEEN 0 AND comparable - 1

-- name: contains
-- A condition on a row of the outbox, which extends is_in_current to the former intervals. Its first term lets an index
-- skip the older rows.
(row_id >= (SELECT min(first_id) FROM (SELECT first_id FROM (read) stored UNION ALL SELECT first_id FROM (list) former) ids)
 AND CASE is_in_current WHEN true THEN true WHEN false THEN age(xmin) >
     (ARRAY(SELECT age(horizon::text::xid8::xid) FROM (list) former ORDER BY first_id, horizon))
     [width_bucket(row_id::int8, ARRAY(SELECT first_id FROM (list) former ORDER BY first_id))] END)

-- name: read
-- Returns the former intervals that each table will have when its current interval has ended. $1 outbox, $2 all of its
-- slots, $3 the lowest first id that has a special meaning, $4 the number of intervals to keep.
--
-- A later interval would hide that a partition was attached with its rows, so such a table keeps nothing.
SELECT coalesce(jsonb_agg(jsonb_build_object(
    'table_oid', ending.table_oid::int8, 'id_column', ending.id_column,
    'entries', (SELECT jsonb_agg(jsonb_build_array(first_id, horizon))
                FROM ((list) UNION SELECT ending.row_id, slots.horizon ORDER BY 2 DESC LIMIT $4::int8) newest))), '[]')::text
FROM walpost.first_rows ending,
     (SELECT min(horizon::text::int8) AS horizon FROM walpost.checkpoint
      WHERE slot_name = ANY ($2::text[]) AND state <> 'recovering' AND fingerprint NOT LIKE '% changed'
        AND system_identifier = (SELECT system_identifier::text FROM pg_control_system())
        AND database_oid = (SELECT oid FROM pg_database WHERE datname = current_database())
      HAVING count(horizon) = cardinality($2::text[])) slots
WHERE ending.outbox = $1::text AND ending.row_id < $3::int8 AND NOT EXISTS (attached)

-- name: store
-- Ties the intervals to their successors. $1 outbox, $2 the result of `read`.
UPDATE walpost.definitions d
SET definition = definition || jsonb_build_object('former_intervals', jsonb_build_object(
    'successor', successor.xmin::text || ' ' || successor.row_id, 'entries', former.entries))
FROM jsonb_to_recordset($2::text::jsonb) former (table_oid oid, id_column int2, entries jsonb)
JOIN walpost.first_rows successor USING (table_oid, id_column)
WHERE successor.outbox = $1::text AND d.outbox = $1::text AND d.table_oid = former.table_oid
