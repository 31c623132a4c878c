-- name: supply
-- Returns the Unix time from which no partition accepts a row, the current one, whether there is a default partition,
-- and the seconds that the last partition covers, up to a day. A missing day ends the supply, even if later days exist.
-- This locks no table. $1 the table's oid.
WITH bounds AS (
    SELECT pg_get_expr(c.relpartbound, 0) AS bound FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
    WHERE i.inhparent = $1::oid
), ranges (span) AS (
    SELECT tstzrange(substring(bound FROM 'FROM \(''([^'']+)''')::timestamptz,
                     substring(bound FROM 'TO \(''([^'']+)''')::timestamptz)
    FROM bounds WHERE bound <> 'DEFAULT'
), covered AS (
    SELECT unnest(range_agg(span)) AS period FROM ranges
)
SELECT extract(epoch FROM coalesce((SELECT least(upper(period), '9999-01-01') FROM covered WHERE period @> now()),
                                   date_trunc('day', now(), 'UTC')))::int8,
       floor(extract(epoch FROM now()))::int8,
       EXISTS (SELECT FROM bounds WHERE bound = 'DEFAULT'),
       least((SELECT extract(epoch FROM upper(span)) - extract(epoch FROM lower(span)) FROM ranges ORDER BY span DESC LIMIT 1),
             86400)::int8

-- name: partitions
-- $1 the table's oid.
SELECT c.relnamespace::regnamespace::text || '.' || quote_ident(c.relname)
FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
WHERE i.inhparent = $1::oid ORDER BY c.relname

-- name: access
-- Returns whether a role has the privileges of the table's owner, and whether it may execute a function of that owner.
-- $1 the table's oid, $2 the function's name, $3 the role (null: the session's).
SELECT pg_has_role(who, c.relowner, 'USAGE'),
       EXISTS (SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
               WHERE n.nspname = 'walpost' AND p.proname = $2::text::name AND p.proowner = c.relowner AND p.prosecdef
                 AND has_schema_privilege(who, n.oid, 'USAGE') AND has_function_privilege(who, p.oid, 'EXECUTE'))
FROM pg_class c, coalesce($3::text::name, current_user) who WHERE c.oid = $1::oid

-- name: relay_roles
-- Lists the session's role and, if that owns the table, the roles that have a relay's privileges. $1 the table's oid.
SELECT current_user::text
UNION
SELECT pg_get_userbyid(acl.grantee)::text
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, aclexplode(c.relacl) acl,
     pg_class outbox, aclexplode(outbox.relacl) reader
WHERE n.nspname = 'walpost' AND c.relname = 'checkpoint' AND acl.privilege_type = 'UPDATE' AND acl.grantee <> 0
  AND outbox.oid = $1::oid AND pg_has_role(outbox.relowner, 'USAGE')
  AND reader.grantee = acl.grantee AND reader.privilege_type = 'SELECT'
ORDER BY 1

-- name: last_day
-- Returns the last day of a partition, or null unless it ends at midnight. The session is in UTC. $1 its name.
SELECT (substring(pg_get_expr(relpartbound, 0) FROM 'TO \(''([^ ]+) 00:00:00\+00''')::date - 1)::text
FROM pg_class WHERE oid = $1::text::regclass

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

-- name: lock_holders
-- Lists the other transactions that have locked a table or one of its partitions. $1 the table's oid.
SELECT DISTINCT virtualtransaction FROM pg_locks
WHERE locktype = 'relation' AND granted AND pid IS DISTINCT FROM pg_backend_pid()
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
  AND (relation = $1::oid OR relation IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = $1::oid))

-- name: supplier
-- Returns whether walpost manages a table's partitions, and no row unless it is partitioned by time. $1 its oid.
SELECT is_daily FROM pg_class c JOIN pg_partitioned_table p ON p.partrelid = c.oid
JOIN pg_attribute a ON (a.attrelid, a.attnum) = (p.partrelid, p.partattrs[0])
WHERE c.oid = $1::oid AND p.partstrat = 'r' AND p.partnatts = 1
  AND a.atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)

-- name: is_daily
-- A condition on the row c of pg_class: walpost manages the table's partitions. People and migration tools change
-- comments, so the owner's function or walpost's own column also counts, together with partitions like walpost's.
-- pg_partman uses the same names, so its settings table or a default partition rules that out.
CASE WHEN starts_with(obj_description(c.oid, 'pg_class'), 'walpost: a partition for each day') THEN c.relkind = 'p'
     WHEN EXISTS (SELECT FROM pg_class WHERE relname = 'part_config') THEN false
     WHEN EXISTS (SELECT FROM pg_partitioned_table JOIN pg_attribute ON (attrelid, attnum) = (partrelid, partattrs[0])
                  WHERE partrelid = c.oid AND partstrat = 'r' AND partdefid = 0 AND atttypid = 'timestamptz'::regtype)
     THEN (
         SELECT CASE WHEN EXISTS (SELECT FROM pg_proc WHERE proowner = c.relowner AND proname = ('create_days_' || left(encode(
                         sha256(convert_to(c.relnamespace::regnamespace || '.' || quote_ident(c.relname), 'UTF8')), 'hex'), 16))::name)
                     THEN bool_or(is_day) IS NOT FALSE
                     ELSE bool_and(is_day) IS TRUE
                          AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'inserted_by') END
         FROM pg_inherits i JOIN pg_class child ON child.oid = i.inhrelid,
              string_to_array(pg_get_expr(child.relpartbound, 0), '''') bound,
              LATERAL (SELECT (right(child.relname, 10) = to_char(bound[2]::timestamptz AT TIME ZONE 'UTC', '"_p"YYYYMMDD')
                               AND bound[4]::timestamptz = bound[2]::timestamptz + interval '24 h') IS TRUE) kind (is_day)
         WHERE i.inhparent = c.oid)
     ELSE false END
