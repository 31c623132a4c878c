-- name: find
-- Finds the scheduled table of the outbox with the oid $1, and locks neither. Returns its oid, the outbox's columns, and
-- those of its own columns that it lacks.
SELECT scheduled.oid, ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = $1::oid AND attnum > 0 ORDER BY attnum),
       ARRAY(SELECT name FROM unnest(ARRAY['available_at', 'release_order', 'release_error', 'release_retry_at']) name
             WHERE NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = scheduled.oid AND attname = name::name OFFSET 0))
FROM pg_class scheduled
WHERE (relname, relnamespace) = (SELECT (relname || '_scheduled')::name, relnamespace FROM pg_class WHERE oid = $1::oid)
  AND is_scheduled

-- name: is_scheduled
-- A condition on the row `scheduled` of pg_class. An ORM drops the columns that the application does not map, so a table
-- with the right name needs only its due time if the feature is installed.
scheduled.relkind = 'r' AND (
    EXISTS (SELECT FROM pg_attribute WHERE attrelid = scheduled.oid AND attname = 'release_retry_at' OFFSET 0)
    OR right(scheduled.relname, length('_scheduled')) = '_scheduled'
       AND EXISTS (SELECT FROM pg_proc WHERE proname = 'release_scheduled')
       AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = scheduled.oid AND attname = 'available_at' OFFSET 0))

-- name: orphan
-- Finds a scheduled table that a rename, a move or a drop has separated from its outbox. It scans pg_class only if the
-- feature is installed.
SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class scheduled
WHERE EXISTS (SELECT FROM pg_proc WHERE proname = 'release_scheduled') AND is_scheduled
  AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = scheduled.relnamespace AND relkind IN ('r', 'p')
                  AND relname = substring(scheduled.relname::text FROM '^(.*)_scheduled$')::name OFFSET 0)
LIMIT 1

-- name: among
-- $1 the oids of some tables.
SELECT oid FROM pg_class scheduled WHERE oid = ANY ($1::oid[]) AND is_scheduled

-- name: is_name_taken
-- Returns whether a name belongs to anything but a scheduled table. $1 the qualified name.
SELECT (to_regclass($1::text) IS NOT NULL OR to_regtype($1::text) IS NOT NULL)
   AND NOT EXISTS (SELECT FROM pg_class scheduled WHERE oid = to_regclass($1::text) AND is_scheduled)

-- name: grants
-- Lets the role relay release scheduled events, if the table exists.
DECLARE sequence regclass;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(scheduled_text) AND attname = 'release_retry_at') THEN
        RETURN;
    END IF;
    GRANT SELECT, UPDATE, DELETE ON TABLE outbox_messages_scheduled TO relay;
    IF NOT has_function_privilege(relay_text, to_regprocedure('walpost.release_scheduled(regclass, name)'), 'EXECUTE') THEN
        GRANT EXECUTE ON FUNCTION walpost.release_scheduled(regclass, name) TO relay;
    END IF;
    GRANT INSERT ON TABLE outbox_messages TO relay;
    sequence_grants
END

-- name: sequence_grants
-- Lets the role relay_text use the sequences of an insert into the outbox, which need not own the sequence of a default.
FOR sequence IN
    SELECT seqrelid FROM pg_sequence JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = seqrelid
    WHERE refclassid = 'pg_class'::regclass AND refobjid = outbox_text::regclass
    UNION
    SELECT seqrelid FROM pg_sequence JOIN pg_depend ON refclassid = 'pg_class'::regclass AND refobjid = seqrelid
    WHERE classid = 'pg_attrdef'::regclass AND objid IN (SELECT oid FROM pg_attrdef WHERE adrelid = outbox_text::regclass)
LOOP
    EXECUTE 'GRANT USAGE ON SEQUENCE ' || sequence::text || ' TO ' || quote_ident(relay_text);
END LOOP;

-- name: release
-- $1 the outbox's oid, $2 its creation column, $3 a slot or NULL. Postgres evaluates the condition first, so nothing is
-- released if the relay has yet to notice that its stream has ended, or if this connection has reached another server.
SELECT released, overdue_seconds, current_setting('walpost.batch_was_full', true) IS NOT DISTINCT FROM 'true'
FROM walpost.release_scheduled($1::oid::regclass, $2::text::name)
WHERE $3::text IS NULL
   OR EXISTS (SELECT FROM pg_get_replication_slots() WHERE slot_name = $3::text AND active)

-- name: next_due
-- Returns the seconds until the first untried row is due, among those from $1 seconds ago to $2 seconds from now.
SELECT date_part('epoch', available_at - clock_timestamp()) FROM outbox_messages_scheduled
WHERE release_retry_at IS NULL
  AND available_at BETWEEN now() - make_interval(secs => $1::float8) AND now() + make_interval(secs => $2::float8)
ORDER BY available_at LIMIT 1

-- name: has_function
SELECT EXISTS (SELECT FROM pg_proc WHERE proname = 'release_scheduled' AND pronamespace = to_regnamespace('walpost'))

-- name: has_outdated_function
SELECT EXISTS (SELECT FROM pg_proc WHERE proname = 'release_scheduled' AND pronamespace = to_regnamespace('walpost')
               AND prosrc NOT LIKE '%require_inserts%')

-- name: trial
-- A release without rows, for which Postgres checks everything that does not depend on a row. No row has this ctid.
WITH due AS (DELETE FROM waiting_events WHERE ctid = '(0,0)' RETURNING 1),
     inserted AS (INSERT INTO outbox_messages SELECT FROM due RETURNING 1)
SELECT FROM inserted

-- name: access
-- Returns whether a role has the privileges for a release, and whether row security applies to it. $1 the role (null: the
-- session's), $2 the outbox's oid, $3 that of the scheduled table.
SELECT has_table_privilege(r.oid, $2::oid, 'INSERT') AND has_table_privilege(r.oid, $3::oid, 'SELECT')
       AND has_table_privilege(r.oid, $3::oid, 'UPDATE') AND has_table_privilege(r.oid, $3::oid, 'DELETE')
       AND NOT EXISTS (SELECT FROM pg_proc p WHERE proname = 'release_scheduled' AND NOT has_function_privilege(r.oid, p.oid, 'EXECUTE')),
       NOT (r.rolsuper OR r.rolbypassrls) AND EXISTS (
           SELECT FROM pg_class c WHERE c.oid IN ($2::oid, $3::oid) AND c.relrowsecurity
           AND (c.relforcerowsecurity OR NOT pg_has_role(r.oid, c.relowner, 'USAGE')))
FROM pg_roles r WHERE r.rolname = coalesce($1::text::name, current_user)

-- name: keeps_time
-- Returns whether a release keeps the value of a time column that is not the creation time. The exceptions are those in
-- `125_scheduled.sql`. $1 the outbox's oid, $2 the column.
SELECT EXISTS (
    SELECT FROM pg_attribute a
    LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum) AND a.attgenerated = ''
    LEFT JOIN pg_partitioned_table p ON p.partrelid = a.attrelid
    WHERE a.attrelid = $1::oid AND a.attname = $2::text::name AND a.attgenerated = ''
      AND (d.oid IS NOT NULL AND (pg_get_expr(d.adbin, 0) = 'clock_timestamp()' OR a.attnum = ANY (p.partattrs))) IS NOT TRUE)

-- name: late_rows
-- Counts the untried rows that are $1 seconds overdue, and the due rows that were rejected, each up to $2.
SELECT (SELECT count(*) FROM (
            SELECT FROM outbox_messages_scheduled
            WHERE release_retry_at IS NULL AND available_at <= now() - make_interval(secs => $1::float8)
            ORDER BY available_at LIMIT $2::int8) overdue),
       (SELECT count(*) FROM (
            SELECT FROM outbox_messages_scheduled WHERE release_retry_at IS NOT NULL AND available_at <= now()
            ORDER BY available_at LIMIT $2::int8) rejected)

-- name: rows
-- Lists up to $1 selected rows in the order of their release. `ScheduledRowFacts` describes the fields.
SELECT json_build_object(
           'created_ms', CASE WHEN isfinite(row_created_at) THEN (extract(epoch FROM row_created_at) * 1000)::int8 END,
           'available_at', coalesce(to_char(available_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"'), available_at::text),
           'is_due', available_at <= now(),
           'is_rejected', release_retry_at IS NOT NULL)::text,
       ARRAY[column_values]
FROM outbox_messages_scheduled WHERE is_selected ORDER BY available_at, release_order LIMIT $1::int8

-- name: waiting_rows
-- Counts the rows of each of the two partial indexes up to $1, and returns the earliest due time.
SELECT count(*), coalesce(to_char(min(available_at) AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'), min(available_at)::text)
FROM ((SELECT available_at FROM outbox_messages_scheduled WHERE release_retry_at IS NULL ORDER BY 1 LIMIT $1::int8)
      UNION ALL
      (SELECT available_at FROM outbox_messages_scheduled WHERE release_retry_at IS NOT NULL ORDER BY 1 LIMIT $1::int8)) waiting
