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
