-- name: slot
-- Describes the slot with all columns that this version has, its holder, and the bytes that it has spilled. $1 slot.
SELECT (to_jsonb(s) || jsonb_build_object(
    'current_lsn', CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END,
    'inactive_seconds', extract(epoch FROM clock_timestamp() - (to_jsonb(s) ->> 'inactive_since')::timestamptz),
    'catalog_xmin_age', age(s.catalog_xmin),
    'holder', (
        SELECT jsonb_build_object(
            'pid', holder.pid, 'user', a.usename, 'application', a.application_name,
            'address', coalesce(host(a.client_addr), CASE WHEN a.client_port = -1 THEN 'local socket' END),
            'since', to_char(a.backend_start AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS "UTC"'),
            'wait_event', a.wait_event)
        FROM (SELECT s.active_pid AS pid) holder LEFT JOIN pg_stat_activity a USING (pid)
        WHERE holder.pid IS NOT NULL),
    'has_shards_table', EXISTS (
        SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = 'walpost' AND c.relname = 'shards' AND has_schema_privilege(n.oid, 'USAGE')),
    'spill_bytes', (SELECT t.spill_bytes FROM pg_stat_replication_slots t WHERE t.slot_name = s.slot_name)
))::text
FROM pg_replication_slots s
WHERE s.slot_name = $1::text

-- name: open_transactions
-- Lists the transactions with an id, oldest first. They block the creation of a slot, and keep its restart_lsn from
-- advancing. Their details are visible only to their own role and to pg_read_all_stats. $1 the maximum number.
SELECT jsonb_build_object('pid', pid, 'user', usename, 'application', application_name, 'database', datname, 'state',
    state,
                          'seconds', seconds, 'prepared', prepared)::text
FROM (SELECT a.pid, a.usename::text, a.application_name, a.datname::text, a.state,
             extract(epoch FROM clock_timestamp() - a.xact_start)::float8 AS seconds, NULL AS prepared,
             age(a.backend_xid) AS age
      FROM pg_stat_activity a
      WHERE a.backend_xid IS NOT NULL AND a.pid <> pg_backend_pid()
      UNION ALL
      SELECT NULL, x.owner::text, NULL, x.database::text, 'prepared',
             extract(epoch FROM clock_timestamp() - x.prepared)::float8, x.gid, age(x.transaction)
      FROM pg_prepared_xacts x) open
ORDER BY age DESC
LIMIT $1::int8

-- name: drop
-- $1 slot.
SELECT pg_drop_replication_slot($1::text)

-- name: advance
-- $1 slot, $2 the LSN.
SELECT FROM pg_replication_slot_advance($1::text, $2::text::pg_lsn)

-- name: readers_of_publication
-- Lists the other slots of this database whose WAL sender names the publication in its START_REPLICATION command. A
-- role sees that command only for its own sessions, unless it has pg_read_all_stats. $1 slot, $2 publication.
SELECT s.slot_name::text
FROM pg_replication_slots s JOIN pg_stat_activity a ON a.pid = s.active_pid
WHERE s.slot_name <> $1::text AND s.database = current_database() AND NOT s.temporary
  AND $2::text = ANY (regexp_split_to_array(split_part(a.query, 'publication_names', 2), '[''", )]+'))
ORDER BY 1

-- name: waiting_rows
-- Counts the rows that the slot has yet to send, without consuming them. $1 slot, $2 publication, as an identifier.
SELECT count(*) FILTER (WHERE get_byte(data, 0) = ascii('I') AND substr(data, 2, 4) <> oidsend(reports_oid))::int8
FROM pg_logical_slot_peek_binary_changes($1::text, NULL, NULL, 'proto_version', '1', 'publication_names', $2::text)
