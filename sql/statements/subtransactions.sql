-- name: rolled_back
-- Returns those of the transactions $1 that were rolled back, or NULL if the server no longer knows the status of one.
-- The stream has 32-bit ids, each of which stands for the 64-bit id that is nearest to the current one.
SELECT CASE WHEN count(status) = count(*) THEN coalesce(array_agg(id) FILTER (WHERE status = 'aborted'), '{}') END
FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8) snapshot (latest), unnest($1::oid[]) id,
     pg_xact_status((latest + (id::int8 - latest)::bit(32)::int4)::text::xid8) status

-- name: has_stable_tables
-- Whether no transaction other than the streamed one has recently changed the publication's tables, or the columns or
-- partitions of the outboxes. An id before catalog_xmin had ended before any transaction that the slot decodes began.
WITH RECURSIVE parts (oid, parent, attached_by) AS (
    SELECT unnest(table_oids::oid[]), NULL::oid, NULL::xid
    UNION ALL SELECT inhrelid, inhparent, i.xmin FROM parts JOIN pg_inherits i ON inhparent = parts.oid
), slot AS (
    SELECT age(catalog_xmin) AS oldest FROM pg_replication_slots WHERE slot_name = own_slot AND catalog_xmin IS NOT NULL
), new_parts AS MATERIALIZED (
    SELECT parts.* FROM parts, slot WHERE age(attached_by) BETWEEN 0 AND oldest
), changes (changed_by) AS (
    SELECT attached_by FROM new_parts part WHERE is_unused_day IS NOT TRUE
    UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = ANY (table_oids::oid[]) AND attnum > 0
    UNION ALL SELECT r.xmin FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid WHERE pubname = own_publication
    further_changes
)
SELECT EXISTS (
    SELECT FROM slot WHERE NOT EXISTS (
        SELECT FROM changes WHERE age(changed_by) BETWEEN 0 AND oldest AND changed_by <> streamed_xid::xid))

-- name: is_unused_day
-- A condition on `part`: it is one of walpost's daily partitions, its day has not begun, and it has never had a row. Only
-- the size needs a lock, so it is read last and with a timeout.
(SELECT CASE
     WHEN (SELECT is_daily FROM pg_class c WHERE c.oid = part.parent) IS NOT TRUE THEN false
     WHEN c.relkind <> 'r' OR c.relfilenode <> c.oid THEN false
     WHEN (split_part(pg_get_expr(c.relpartbound, 0), '''', 2)::timestamptz > now()) IS NOT TRUE THEN false
     WHEN set_config('lock_timeout', '500ms', true) IS NOT NULL THEN pg_relation_size(c.oid) = 0
 END
 FROM pg_class c WHERE c.oid = part.oid AND starts_with(pg_get_expr(c.relpartbound, 0), 'FOR VALUES FROM ('''))

-- name: dropped_tables
-- The catalogs do not show when a dropped table had joined, but its stored definition does.
UNION ALL SELECT d.xmin FROM walpost.definitions d
WHERE table_oid <> 0 AND NOT EXISTS (SELECT FROM pg_class c WHERE c.oid = table_oid)
