-- name: server
-- Describes the server, its limits and their usage. Settings that a version lacks are omitted.
SELECT jsonb_build_object(
    'version', current_setting('server_version_num')::int,
    'version_text', current_setting('server_version'),
    'in_recovery', pg_is_in_recovery(),
    'database', current_database(),
    'database_oid', (SELECT oid::int8 FROM pg_database WHERE datname = current_database()),
    'encoding', (SELECT pg_encoding_to_char(encoding) FROM pg_database WHERE datname = current_database()),
    'clock', extract(epoch FROM clock_timestamp()),
    'settings', (SELECT jsonb_object_agg(name, jsonb_build_object(
                     'setting', setting, 'unit', unit, 'pending_restart', pending_restart))
                 FROM pg_settings
                 WHERE name IN ('wal_level', 'max_replication_slots', 'max_wal_senders', 'wal_sender_timeout',
                                'max_slot_wal_keep_size', 'idle_replication_slot_timeout', 'synchronous_commit',
                                'synchronized_standby_slots', 'sync_replication_slots', 'hot_standby_feedback',
                                'primary_slot_name')),
    'role', current_user,
    'superuser', (SELECT rolsuper FROM pg_roles WHERE rolname = current_user),
    -- The roles, settings, functions and sessions that identify a provider.
    'signs', (SELECT coalesce(jsonb_agg(sign), '[]')
              FROM (SELECT rolname::text FROM pg_roles
                    WHERE rolname IN ('rds_superuser', 'cloudsqlsuperuser', 'alloydbsuperuser', 'azure_pg_admin',
                                      'supabase_admin', 'neon_superuser')
                    UNION ALL
                    SELECT name FROM unnest(ARRAY['rds.logical_replication', 'cloudsql.logical_decoding',
                                                  'alloydb.logical_decoding', 'cnpg.config_sha256']) AS setting (name)
                    WHERE current_setting(name, true) <> ''
                    UNION ALL
                    SELECT 'aurora_version' WHERE EXISTS (SELECT FROM pg_proc WHERE proname = 'aurora_version')
                    UNION ALL
                    SELECT 'patroni' FROM pg_stat_activity WHERE application_name IN ('Patroni', 'Patroni heartbeat')
                   ) AS seen (sign)),
    'senders_used', (SELECT count(*) FROM pg_stat_replication),
    'slots', (SELECT coalesce(jsonb_agg(jsonb_build_object(
                  'name', s.slot_name, 'type', s.slot_type, 'database', s.database, 'active', s.active,
                  'retained_bytes', CASE WHEN pg_is_in_recovery() THEN NULL
                                         ELSE pg_wal_lsn_diff(pg_current_wal_lsn(), s.restart_lsn) END)
                  ORDER BY s.slot_name), '[]')
              FROM pg_replication_slots s)
)::text

-- name: member
-- Describes this server as a member of its cluster. Every role can see whether a WAL receiver exists.
SELECT jsonb_build_object(
    'instance', concat_ws(' ', pg_postmaster_start_time(), current_setting('port')),
    'receives_wal', {receives_wal}
)::text

-- name: pending_setting
-- Returns the value in the configuration files of a setting that awaits a restart. Needs pg_read_all_settings. $1
-- setting.
SELECT setting FROM pg_file_settings WHERE name = $1::text AND error IS NULL ORDER BY seqno DESC LIMIT 1

-- name: role
-- Describes the connected role's privileges. $1 schema of the table, $2 oid of the table (0 if there is none).
SELECT jsonb_build_object(
    'name', r.rolname,
    'superuser', r.rolsuper,
    'replication', r.rolreplication,
    'replication_member', EXISTS (
        SELECT FROM pg_roles m
        WHERE m.rolname IN ('rds_replication', 'rds_superuser')
          AND pg_has_role(r.oid, m.oid, 'MEMBER')),
    'table_schema_usage', (
        SELECT has_schema_privilege(r.oid, n.oid, 'USAGE') FROM pg_namespace n WHERE n.nspname = $1::text),
    'table_select', (SELECT has_table_privilege(r.oid, c.oid, 'SELECT') FROM pg_class c WHERE c.oid = $2::oid)
)::text
FROM pg_roles r
WHERE r.rolname = current_user

-- name: link
-- Returns this session's TLS version or null, and whether the client is on the server's host.
SELECT CASE WHEN s.ssl THEN s.version END,
       coalesce(inet_client_addr() <<= '127.0.0.0/8' OR host(inet_client_addr()) = '::1', true)
FROM pg_stat_ssl s
WHERE s.pid = pg_backend_pid()

-- name: standbys
-- Lists the physical replicas of this server, and the physical slots that wait for one. If a standby sends feedback,
-- its slot shows the oldest transaction that it needs, and the oldest that its own logical slots need. Only
-- pg_read_all_stats can see the state of other sessions.
SELECT coalesce(jsonb_agg(jsonb_build_object(
    'slot', s.slot_name,
    'application', r.application_name,
    'address', host(r.client_addr),
    'attached', r.pid IS NOT NULL,
    'hidden', r.pid IS NOT NULL AND r.state IS NULL,
    'replays', r.replay_lsn IS NOT NULL,
    'feedback', s.xmin IS NOT NULL OR r.backend_xmin IS NOT NULL,
    'has_logical_slots', s.catalog_xmin IS NOT NULL
) ORDER BY s.slot_name, r.application_name), '[]')::text
FROM pg_replication_slots s
FULL JOIN pg_stat_replication r ON r.pid = s.active_pid
WHERE s.slot_type = 'physical'
   -- A WAL sender with a database is logical, even before it has a slot. Every role can see the database.
   OR s.slot_name IS NULL AND NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = r.pid AND a.datid IS NOT NULL)

-- name: blocking_process
-- Returns a process for whose lock a session of this database with the application name $1 has waited for seconds.
SELECT blocker FROM (
    SELECT pid FROM pg_stat_activity
    WHERE application_name = $1::text AND datname = current_database() AND wait_event_type = 'Lock'
      AND query_start < clock_timestamp() - interval '5 s' LIMIT 1) waiting, unnest(pg_blocking_pids(pid)) blocker
WHERE blocker <> 0 LIMIT 1

-- name: synchronous_standbys
-- Returns synchronous_standby_names, the connected standbys that this role can see, and whether a commit has been
-- waiting for several seconds. If the setting is empty, no view is read.
SELECT jsonb_build_object(
    'names', current_setting('synchronous_standby_names'),
    'standbys', (SELECT coalesce(jsonb_agg(DISTINCT application_name), '[]') FROM pg_stat_replication r
                 WHERE current_setting('synchronous_standby_names') <> '' AND state = 'streaming'
                     AND application_name <> ''
                   AND NOT EXISTS (SELECT FROM pg_replication_slots s
                       WHERE s.active_pid = r.pid AND s.slot_type = 'logical')),
    'none_connected', current_setting('synchronous_standby_names') <> ''
        AND current_setting('synchronous_commit') NOT IN ('off', 'local')
                      AND NOT EXISTS (SELECT FROM pg_stat_replication WHERE application_name !~ '^walpost( |$)'),
    'commits_wait', EXISTS (SELECT FROM pg_stat_activity
                            WHERE current_setting('synchronous_standby_names') <> '' AND wait_event = 'SyncRep'
                              AND query_start < clock_timestamp() - interval '5 s')
)::text

-- name: snapshot
-- Also returns whether commits wait for a standby, and the Unix time $1, in milliseconds, has passed.
SELECT pg_current_snapshot()::text,
       current_setting('synchronous_standby_names') <> '' AND date_part('epoch', clock_timestamp()) * 1000 > $1::int8

-- name: role_without_grant_option
-- Returns the current role, unless it may grant privileges on walpost's tables and on the table $1. Without that
-- option, GRANT only raises a warning.
SELECT current_user::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE (c.oid = $1::oid OR (n.nspname, c.relname) = ('walpost', 'checkpoint'))
  AND NOT has_table_privilege(c.oid, 'SELECT WITH GRANT OPTION')
