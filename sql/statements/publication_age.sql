-- name: publication_age
-- Determines whether the publication and the table's entry in it are older than every change that a slot can still
-- send. A slot sees the catalogs as they were at each change, and always sees transactions older than its catalog_xmin.
-- Because ids wrap around and frozen rows keep theirs, each distance from catalog_xmin is compared with that of the
-- next id.
--
-- $1 slot, $2 publication, $3 the table's oid. Returns whether the publication is older, whether the entry is older,
-- whether one transaction wrote both, and catalog_xmin as a 64-bit id.
WITH slot AS (
    SELECT catalog_xmin::text::int8 AS since, next.id AS next,
           (next.id - catalog_xmin::text::int8) & 4294967295 AS ids
    FROM pg_replication_slots, (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8 AS id) next
    WHERE slot_name = $1::text
), publication AS (
    SELECT oid, puballtables, xmin::text::int8 AS id FROM pg_publication WHERE pubname = $2::text
), place AS (
    SELECT r.xmin::text::int8 AS id
    FROM pg_publication_rel r JOIN publication p ON p.oid = r.prpubid
    WHERE r.prrelid = $3::oid OR r.prrelid IN (SELECT relid FROM pg_partition_ancestors($3::oid) AS a (relid))
    UNION ALL SELECT id FROM publication WHERE puballtables
    {in_schema}
)
SELECT coalesce((p.id - slot.since) & 4294967295 >= slot.ids, false),
       coalesce((SELECT bool_or((place.id - slot.since) & 4294967295 >= slot.ids) FROM place), false),
       coalesce((SELECT bool_or(place.id = p.id) FROM place), false),
       slot.next - slot.ids
FROM slot LEFT JOIN publication p ON true

-- name: schemas
-- The part of the statement above for schemas in the publication, which needs Postgres 15 or later.
UNION ALL
    SELECT s.xmin::text::int8 AS id
    FROM pg_publication_namespace s JOIN publication p ON p.oid = s.pnpubid
        JOIN pg_class c ON c.relnamespace = s.pnnspid
    WHERE c.oid = $3::oid
