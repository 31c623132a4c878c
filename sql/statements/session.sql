-- name: use_utc
-- AT TIME ZONE takes a name such as CET for an abbreviation, which has no summer time. A leading colon selects the zone.
SELECT set_config('walpost.zone', regexp_replace(current_setting('TimeZone'), '^(?!UTC$|GMT$)([A-Z]+)$', ':\1'), false),
       set_config('TimeZone', 'UTC', false)

-- name: end_if_unacknowledged
-- TCP sends no keepalives while data is in flight. This does not suit a replication connection, whose reader may pause.
SELECT set_config('tcp_user_timeout', '60s', false) WHERE current_setting('tcp_user_timeout') = '0'

-- name: end_if_silent
-- Without this timeout, the slot of a relay whose machine has disappeared would stay in use.
SELECT set_config(name, '60s', false) FROM pg_settings
WHERE current_setting('wal_sender_timeout') = '0' AND name = 'wal_sender_timeout' AND source <> 'client'

-- name: is_alone
-- Returns whether only walpost's sessions would delay a smart shutdown. Postgres does not wait for background workers,
-- but hides the backend_type of another role's process. Every role can still recognize the workers of subscriptions.
-- From Postgres 17 on, it can recognize all workers, because only clients get the process numbers below max_connections.
SELECT NOT EXISTS (
    SELECT FROM pg_stat_activity
    WHERE datid IS NOT NULL AND usesysid IS NOT NULL AND application_name NOT LIKE 'walpost%'
      AND coalesce(backend_type, 'client backend') = 'client backend' AND pid NOT IN (SELECT pid FROM pg_stat_replication)
      AND pid NOT IN (SELECT pid FROM pg_stat_subscription WHERE pid IS NOT NULL)
      AND (current_setting('server_version_num')::int < 170000 OR pid IN (
          SELECT pg_stat_get_backend_pid(number) FROM pg_stat_get_backend_idset() number
          WHERE number < current_setting('max_connections')::int)))
