-- name: use_utc
SELECT set_config('walpost.zone', current_setting('TimeZone'), false), set_config('TimeZone', 'UTC', false)

-- name: end_if_unacknowledged
-- TCP sends no keepalives while data is in flight. This does not suit a replication connection, whose reader may pause.
SELECT set_config('tcp_user_timeout', '60s', false) WHERE current_setting('tcp_user_timeout') = '0'

-- name: end_if_silent
-- Without this timeout, the slot of a relay whose machine has disappeared would stay in use.
SELECT set_config(name, '60s', false) FROM pg_settings
WHERE current_setting('wal_sender_timeout') = '0' AND name = 'wal_sender_timeout' AND source <> 'client'

-- name: is_alone
-- Returns whether only walpost's sessions would delay a smart shutdown. Every role can see these columns.
SELECT NOT EXISTS (
    SELECT FROM pg_stat_activity
    WHERE datid IS NOT NULL AND usesysid IS NOT NULL AND application_name NOT LIKE 'walpost%'
      AND coalesce(backend_type, 'client backend') = 'client backend' AND pid NOT IN (SELECT pid FROM pg_stat_replication))
