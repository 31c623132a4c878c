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
-- Returns the slot's catalog_xmin as a 64-bit transaction id. $1 slot.
SELECT next.id - age(s.catalog_xmin)
FROM pg_replication_slots s, (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8) next (id)
WHERE s.slot_name = $1::text AND s.catalog_xmin IS NOT NULL

-- name: rows
-- A condition for the rows that {snapshot} sees as committed. The snapshot lists every uncommitted transaction,
-- including subtransactions. Because ids wrap around, a row that is older than 2^31 transactions has a negative age.
(age(xmin) > age(pg_snapshot_xmax('{snapshot}'::pg_snapshot)::xid) OR age(xmin) < -100000000)
AND xmin <> ALL (ARRAY(SELECT id::xid FROM pg_snapshot_xip('{snapshot}'::pg_snapshot) AS open (id)))
