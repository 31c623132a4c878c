-- name: read
-- The relay that holds the slot, and the status that it has written. The last word of the holder is its start time,
-- which is left out of the name. $1 slot.
SELECT (jsonb_build_object('name', regexp_replace(c.holder, ' [0-9]+$', ''))
        || CASE WHEN c.leader_status ->> 'holder' = c.holder THEN c.leader_status ELSE '{}' END)::text
FROM walpost.checkpoint c
JOIN pg_replication_slots s ON s.slot_name = c.slot_name
JOIN pg_stat_activity a ON a.pid = s.active_pid AND a.application_name = 'walpost'
WHERE c.slot_name = $1::text AND c.state = 'streaming' AND c.holder IS NOT NULL

-- name: write
-- The commit waits neither for the disk nor for a synchronous standby. $1 slot, $2 holder, $3 the status.
UPDATE walpost.checkpoint
SET leader_status = jsonb_build_object('holder', $2::text) || $3::text::jsonb
WHERE slot_name = $1::text AND holder = $2::text AND set_config('synchronous_commit', 'off', true) IS NOT NULL

-- name: reserve_slot
-- The timeout releases the lock even if the relay hangs. The lock is shared so that this never waits. $1 slot.
SELECT set_config('idle_session_timeout', '10s', false),
       pg_advisory_lock_shared(hashtextextended('walpost reconnect ' || $1::text, 0))

-- name: is_slot_reserved
-- $1 slot.
SELECT EXISTS (
    SELECT FROM pg_locks l
    WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1
      AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND (l.classid::int8 << 32) | l.objid::int8 = hashtextextended('walpost reconnect ' || $1::text, 0))

-- name: await_checkpoints
-- The lock is shared, so that several commands can have it. $1 slot.
SELECT pg_try_advisory_lock_shared(hashtextextended('walpost awaits checkpoints ' || $1::text, 0))

-- name: are_checkpoints_awaited
-- Trying the lock for the length of this statement is cheaper than reading pg_locks. $1 slot.
SELECT NOT pg_try_advisory_xact_lock(hashtextextended('walpost awaits checkpoints ' || $1::text, 0))
