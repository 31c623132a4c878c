-- name: advance
-- $1 slot, $2 its epoch, $3 the relay that has just acquired the slot. Returns no row if the epoch stays the same.
--
-- The new epoch is the server's start time and not the current time: a closing shard must not get a later epoch than
-- the shards that follow it.
UPDATE walpost.checkpoint c
SET epoch = server.started, updated_at = clock_timestamp()
FROM (SELECT floor(extract(epoch FROM pg_postmaster_start_time()))::int8 AS started) server
WHERE c.slot_name = $1::text AND c.epoch = $2::int8 AND c.state <> 'recovering'
  AND c.epoch < server.started AND c.holder IS DISTINCT FROM $3::text
RETURNING c.epoch
