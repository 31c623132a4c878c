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
