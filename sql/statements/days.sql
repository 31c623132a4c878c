-- name: missing
-- Lists the days from today on, in UTC, that have no partition yet. $1 the table's oid, $2 the number of days. The
-- comparison relies on a session in UTC to print the bounds.
SELECT to_char(day, 'YYYYMMDD'), day::text || '+00', (day + interval '1 day')::text || '+00'
FROM generate_series(date_trunc('day', now() AT TIME ZONE 'UTC'),
                     date_trunc('day', now() AT TIME ZONE 'UTC') + make_interval(days => $2::int4),
                         interval '1 day') day
WHERE NOT EXISTS (
    SELECT FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
    WHERE i.inhparent = $1::oid
        AND pg_get_expr(c.relpartbound, c.oid) LIKE 'FOR VALUES FROM (''' || day::text || '+00'') TO %')
ORDER BY day

-- name: make
-- Creates the partition of one day. It is created separately and then attached, so that writers are not blocked. The
-- placeholders are outbox_messages, partition_name, day_begins and day_ends.
CREATE TABLE partition_name (LIKE outbox_messages INCLUDING DEFAULTS INCLUDING CONSTRAINTS INCLUDING STORAGE);
ALTER TABLE outbox_messages ATTACH PARTITION partition_name FOR VALUES FROM (day_begins) TO (day_ends);

-- name: old
-- Lists the partitions whose day ended at least $2 seconds ago, with the oldest first. $1 the table's oid.
SELECT name FROM (
    SELECT c.oid::regclass::text AS name,
           (regexp_match(pg_get_expr(c.relpartbound, c.oid), 'TO \(''([^'']+)''\)$'))[1]::timestamptz AS ends
    FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
    WHERE i.inhparent = $1::oid
) days
WHERE ends <= now() - make_interval(secs => $2::float8)
ORDER BY ends

-- name: bounds
-- Returns a condition with which Postgres reads only these partitions of their table. $1 their names.
SELECT coalesce(string_agg(pg_get_partition_constraintdef(to_regclass(name)), ' OR '), 'false') FROM unnest($1::text[]) name

-- name: containing
-- Lists the partitions, at any level, that contain one of the rows of a FROM clause.
SELECT DISTINCT pg_partition_ancestors(leaf)::text FROM (SELECT DISTINCT tableoid AS leaf selected_rows) leaves

-- name: is_by_day
-- Returns whether walpost manages the partitions of the table. $1 its oid.
SELECT coalesce(obj_description($1::oid, 'pg_class') LIKE 'walpost: a partition for each day%', false)
