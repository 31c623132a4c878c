-- name: rolled_back
-- Returns those of the transactions $1 that were rolled back, or NULL if the server no longer knows the status of one.
-- The stream has 32-bit ids, each of which stands for the 64-bit id that is nearest to the current one.
SELECT CASE WHEN count(status) = count(*) THEN coalesce(array_agg(id) FILTER (WHERE status = 'aborted'), '{}') END
FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8) snapshot (latest), unnest($1::oid[]) id,
     pg_xact_status((latest + (id::int8 - latest)::bit(32)::int4)::text::xid8) status

-- name: has_stable_tables
-- Whether no transaction other than the streamed one has recently changed the publication's tables, or the columns or
-- partitions of the outboxes. An id before catalog_xmin had ended before any transaction that the slot decodes began.
WITH RECURSIVE parts (oid, attached_by) AS (
    SELECT unnest(table_oids::oid[]), NULL::xid
    UNION ALL SELECT inhrelid, i.xmin FROM parts JOIN pg_inherits i ON inhparent = parts.oid
), slot AS (
    SELECT age(catalog_xmin) AS oldest FROM pg_replication_slots WHERE slot_name = own_slot AND catalog_xmin IS NOT NULL
), changes (changed_by) AS (
    SELECT attached_by FROM parts
    UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = ANY (table_oids::oid[]) AND attnum > 0
    UNION ALL SELECT r.xmin FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid WHERE pubname = own_publication
    further_changes
)
SELECT EXISTS (
    SELECT FROM slot WHERE NOT EXISTS (
        SELECT FROM changes WHERE age(changed_by) BETWEEN 0 AND oldest AND changed_by <> streamed_xid::xid))

-- name: dropped_tables
-- The catalogs do not show when a dropped table had joined, but its stored definition does.
UNION ALL SELECT d.xmin FROM walpost.definitions d
WHERE table_oid <> 0 AND NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = table_oid)
