-- name: read
-- The relay that holds the slot, and the status that it has written. The row is read as JSON because the column may be
-- missing. The last word of the holder is its start time, which is left out of the name. $1 slot.
SELECT (jsonb_build_object('name', regexp_replace(c.holder, ' [0-9]+$', ''))
        || CASE WHEN to_jsonb(c) -> 'leader_status' ->> 'holder' = c.holder THEN to_jsonb(c) -> 'leader_status'
            ELSE '{}' END)::text
FROM walpost.checkpoint c
JOIN pg_replication_slots s ON s.slot_name = c.slot_name
JOIN pg_stat_activity a ON a.pid = s.active_pid AND a.application_name = 'walpost'
WHERE c.slot_name = $1::text AND c.state = 'streaming' AND c.holder IS NOT NULL

-- name: write
-- The commit waits neither for the disk nor for a synchronous standby. $1 slot, $2 holder, $3 state, $4 reason, $5
-- remedy.
UPDATE walpost.checkpoint
SET leader_status = jsonb_build_object('holder', $2::text, 'state', $3::text, 'reason', $4::text, 'remedy', $5::text)
WHERE slot_name = $1::text AND holder = $2::text AND set_config('synchronous_commit', 'off', true) IS NOT NULL
