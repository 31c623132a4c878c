-- name: read
-- $1 slot, $2 the table's oid. Returns no row if the snapshot is unknown, or too old to compare transaction ids.
SELECT snapshot::text FROM walpost.backlogs
WHERE slot_name = $1::text AND table_oid = $2::oid
  AND pg_snapshot_xmax(pg_current_snapshot())::text::int8 - pg_snapshot_xmax(snapshot)::text::int8 < 2000000000

-- name: is_pending
-- $1 slot.
SELECT EXISTS (SELECT FROM walpost.backlogs WHERE slot_name = $1::text)

-- name: note
-- $1 slot, $2 the table's oid, $3 the snapshot.
INSERT INTO walpost.backlogs (slot_name, table_oid, snapshot) VALUES ($1::text, $2::oid, $3::text::pg_snapshot)
ON CONFLICT (slot_name, table_oid) DO NOTHING

-- name: forget
-- $1 slot.
DELETE FROM walpost.backlogs WHERE slot_name = $1::text

-- name: slot_xmin
-- Returns a 64-bit transaction id below which a slot sends nothing. The slot's catalog_xmin can come from an older slot
-- of the server, so the newest entry of the publication also counts. $1 slot, $2 publication.
SELECT next.id - least(age(s.catalog_xmin), (
    SELECT min(age(r.xmin)) - 1 FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
    WHERE p.pubname = $2::text AND age(r.xmin) > 0
      AND r.prrelid NOT IN (SELECT oid FROM pg_class WHERE relname = 'updated_rows' AND relnamespace = to_regnamespace('walpost'))))
FROM pg_replication_slots s, (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8) next (id)
WHERE s.slot_name = $1::text AND s.catalog_xmin IS NOT NULL

-- name: rows
-- A condition for the rows that {snapshot} sees as committed. The snapshot lists every uncommitted transaction,
-- including subtransactions. Because ids wrap around, a row that is older than 2^31 transactions has a negative age.
(age(xmin) > age(pg_snapshot_xmax('{snapshot}'::pg_snapshot)::xid) OR age(xmin) < -100000000)
AND xmin <> ALL (ARRAY(SELECT id::xid FROM pg_snapshot_xip('{snapshot}'::pg_snapshot) AS open (id)))

-- name: has_pages
-- Returns whether a table can have any row. This needs no privilege on it. $1 its oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT EXISTS (SELECT FROM tree WHERE pg_relation_size(oid) > 0)

-- name: count
-- The placeholders are outbox_messages, is_counted and row_limit.
SELECT count(*) FROM (SELECT FROM outbox_messages WHERE is_counted LIMIT row_limit) counted
