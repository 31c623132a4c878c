-- name: bounds
-- Returns the condition with which Postgres reads only one partition of the outbox, or no row if either table has been
-- replaced or the partition has left. $1 the partition's oid, $2 the outbox's oid and $3 its name.
SELECT pg_get_partition_constraintdef(inhrelid) FROM pg_inherits
WHERE inhrelid = $1::oid AND inhparent = $2::oid AND inhparent = $3::text::regclass AND NOT inhdetachpending

-- name: rows_to_keep
-- Counts the rows of one partition that are young or lack evidence, and those of them that are not young. With EXISTS,
-- the planner would count on an early match and join the receipts in a nested loop.
SELECT count(*), count(*) FILTER (WHERE is_due) FROM outbox_messages
WHERE (in_partition) AND has_no_receipt AND (is_due AND is_covered AND is_confirmed AND NOT is_exception) IS NOT TRUE

-- name: partitioned
-- $1 the oids of some tables.
SELECT partrelid FROM pg_partitioned_table WHERE partrelid = ANY ($1::oid[])

-- name: observer
-- Returns what would notice that a partition of the table $1 is truncated, and whether it would also notice that
-- for an empty one. $2 is walpost's slot. This locks no table.
WITH tables AS (
    SELECT oid, relnamespace FROM pg_class WHERE oid = ANY (ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = $1::oid) || $1::oid)
), observers (minds_empty, description) AS (
    SELECT true, 'a foreign key references the table' FROM pg_constraint WHERE confrelid IN (SELECT oid FROM tables)
    UNION ALL
    -- A standby replays the exclusive lock only after its readers have ended, and each later commit waits for that.
    SELECT true, 'commits wait for a standby with synchronous_commit = remote_apply'
    WHERE current_setting('synchronous_standby_names') <> '' AND (
        EXISTS (SELECT FROM pg_settings WHERE name = 'synchronous_commit' AND reset_val = 'remote_apply')
        OR EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) setting
                   WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
                     AND lower(setting) = 'synchronous_commit=remote_apply'))
    UNION ALL
    -- Bit 8 stands for DELETE, and bit 32 for TRUNCATE.
    SELECT false, 'the table has the trigger ' || quote_ident(tgname) FROM pg_trigger
    WHERE tgrelid IN (SELECT oid FROM tables) AND NOT tgisinternal AND tgenabled IN ('O', 'A')
      AND (tgtype & 8 > 0 OR tgtype & 32 > 0 AND tgrelid <> $1::oid)
    UNION ALL
    SELECT false, 'the table has the rule ' || quote_ident(rulename) FROM pg_rewrite
    WHERE ev_class = $1::oid AND ev_type = '4' AND ev_enabled IN ('O', 'A')
    UNION ALL
    -- A subscriber must lose the rows if, and only if, it would on DELETE. pg_depend covers both tables and schemas.
    SELECT false, 'the publication ' || quote_ident(pubname) || ' treats that differently from DELETE' FROM pg_publication p
    WHERE pubdelete <> (pubtruncate AND NOT pubviaroot)
      AND EXISTS (SELECT FROM pg_replication_slots s WHERE database = current_database() AND NOT temporary
                  AND slot_name !~ ('^' || $2::text || '(_[0-9]+_[0-9]+)?$'))
      AND (puballtables OR EXISTS (
          SELECT FROM pg_depend entry JOIN pg_depend member USING (classid, objid), tables
          WHERE (entry.refclassid, entry.refobjid) = ('pg_publication'::regclass, p.oid)
            AND (member.refclassid, member.refobjid) IN (('pg_class'::regclass, tables.oid), ('pg_namespace'::regclass, tables.relnamespace))))
)
SELECT description, minds_empty FROM observers ORDER BY minds_empty DESC, description LIMIT 1

-- name: has_rows
SELECT EXISTS (SELECT FROM outbox_messages WHERE in_partition)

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

-- name: supply
-- Returns the Unix time from which no range accepts a row, the current one, whether there is a default partition,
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

-- name: is_by_time
-- $1 the table's oid.
SELECT EXISTS (
    SELECT FROM pg_partitioned_table JOIN pg_attribute ON (attrelid, attnum) = (partrelid, partattrs[0])
    WHERE partrelid = $1::oid AND partstrat = 'r' AND partnatts = 1 AND atttypid = ANY ('{timestamptz, timestamp, date}'::regtype[]))
