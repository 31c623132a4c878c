-- name: is_original
-- Returns whether a relay has used the checkpoint since this server was started. $1 slot.
SELECT EXISTS (SELECT FROM walpost.checkpoint WHERE slot_name = $1::text AND server_started_at = pg_postmaster_start_time())

-- name: hold
-- Shows that this session uses the hosts $2. $1 slot.
SELECT pg_advisory_lock_shared(hashtextextended('walpost host ' || $1::text || ' ' || host, 0)) FROM unnest($2::text[]) host

-- name: add
-- Stores the server's start time, and adds the hosts $2 unless the note accepts every host. It writes nothing if that
-- is already done, and never waits for the leader's own write. $1 slot.
UPDATE walpost.checkpoint
SET server_started_at = pg_postmaster_start_time(),
    notes = CASE WHEN notes #> '{recovery,hosts}' <> '[]' THEN jsonb_set(notes, '{recovery,hosts}', (
        SELECT jsonb_agg(DISTINCT host) FROM jsonb_array_elements(notes #> '{recovery,hosts}' || to_jsonb($2::text[])) host))
        ELSE notes END
WHERE slot_name = (
        SELECT slot_name FROM walpost.checkpoint
        WHERE slot_name = $1::text AND (server_started_at IS DISTINCT FROM pg_postmaster_start_time()
            OR notes #> '{recovery,hosts}' <> '[]' AND NOT notes #> '{recovery,hosts}' ?& $2::text[])
        FOR UPDATE SKIP LOCKED)
  AND set_config('synchronous_commit', 'off', true) IS NOT NULL

-- name: forget_unused
-- Removes the hosts that are not among the leader's $2, and that no other session holds. $1 slot.
WITH unused AS MATERIALIZED (
    SELECT array_agg(host) AS hosts
    FROM walpost.checkpoint, jsonb_array_elements_text(notes #> '{recovery,hosts}') host
    WHERE CASE WHEN slot_name = $1::text AND host <> ALL ($2::text[])
               THEN pg_try_advisory_xact_lock(hashtextextended('walpost host ' || $1::text || ' ' || host, 0)) END)
UPDATE walpost.checkpoint SET notes = jsonb_set(notes, '{recovery,hosts}', (notes #> '{recovery,hosts}') - unused.hosts)
FROM unused
WHERE slot_name = $1::text AND unused.hosts IS NOT NULL AND set_config('synchronous_commit', 'off', true) IS NOT NULL
