-- name: ordinary_slot
-- Returns a slot from which a relay outside development mode has streamed.
SELECT slot_name FROM walpost.checkpoint c
WHERE (kafka_cluster_id IS NOT NULL OR pending_lsn IS NOT NULL OR state = 'streaming')
  AND notes ->> 'development' IS DISTINCT FROM 'true'

-- name: is_emptied
-- Every setup writes this row, and walpost never deletes it.
SELECT NOT EXISTS (SELECT FROM walpost.schema_version)

-- name: delete_parked
-- $1 slot.
DELETE FROM walpost.parked_messages WHERE slot_name = $1::text

-- name: discard_parked
-- Asks the running relay to discard the parked messages of one table. $1 slot, $2 its oid.
UPDATE walpost.parked_messages SET state = 'discard', updated_at = clock_timestamp()
WHERE slot_name = $1::text AND (row_identity ->> 'table_oid' = $2::oid::text OR topic = 'table ' || $2::oid)
