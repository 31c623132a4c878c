-- name: last_replayed
-- The time in Unix milliseconds of the last transaction that this server replayed before its promotion at the LSN $1.
-- It is null if the server has been restarted since, or has replayed WAL of a later timeline.
SELECT CASE WHEN pg_last_wal_replay_lsn() <= $1::text::pg_lsn
            THEN (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::int8 END

-- name: replace_note
-- Replaces a note unless another relay has changed it. $1 slot, $2 key, $3 the value that was read, $4 the new value.
-- It does not wait for a standby, because it holds the lock on the checkpoint's row.
UPDATE walpost.checkpoint
SET notes = coalesce(notes, '{}') || jsonb_build_object($2::text, $4::text::jsonb)
WHERE slot_name = $1::text AND coalesce(notes -> $2::text, 'null') = $3::text::jsonb
  AND set_config('synchronous_commit', 'local', true) IS NOT NULL

-- name: note_rewind
-- $1 slot, $2 the epoch in which the WAL has moved back.
UPDATE walpost.checkpoint
SET rewound_at = clock_timestamp(), rewound_epoch = $2::int8, rewound_timeline = timeline, rewound_to = confirmed_lsn,
    rewound_to_time = updated_at
WHERE slot_name = $1::text AND rewound_epoch IS DISTINCT FROM $2::int8
  AND set_config('synchronous_commit', 'off', true) IS NOT NULL

-- name: rewinds
-- Times are Unix milliseconds. $1 the slots.
SELECT rewound_timeline, rewound_epoch, (extract(epoch FROM rewound_at) * 1000)::int8, rewound_to::text,
       (extract(epoch FROM rewound_to_time) * 1000)::int8
FROM walpost.checkpoint WHERE slot_name = ANY ($1::text[]) AND rewound_at IS NOT NULL ORDER BY rewound_to
