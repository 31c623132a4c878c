-- name: find_sequence
-- Returns the sequence of the table outbox_oid if that is a ring: its only partition key owns a sequence, whose last
-- value selects one of eight positions in the key's default. This locks no table.
SELECT owned.objid
FROM pg_partitioned_table p, LATERAL (
    SELECT objid FROM pg_depend
    WHERE refclassid = 'pg_class'::regclass AND refobjid = p.partrelid AND refobjsubid = p.partattrs[0]
      AND classid = 'pg_class'::regclass AND (SELECT true FROM pg_sequence WHERE seqrelid = objid)
    OFFSET 0) owned
WHERE p.partrelid = outbox_oid AND p.partstrat = 'r' AND p.partnatts = 1
  AND (SELECT pg_get_expr(adbin, 0) FROM pg_attrdef f
       WHERE adrelid = p.partrelid AND adnum = p.partattrs[0] AND owned.objid = ANY (ARRAY(
           SELECT refobjid FROM pg_depend WHERE classid = 'pg_attrdef'::regclass AND objid = f.oid)))
      ~ 'pg_sequence_last_value[(].* & [(]*7[^0-9]'

-- name: describe
-- Describes a ring for `Ring`, and returns no row for another table. It omits the partitions that the ring cannot use,
-- and locks no table. From Postgres 18 on, pg_sequence_last_value() returns NULL to a role without privileges.
SELECT jsonb_build_object(
    'sequence', sequence::int8,
    'key', (SELECT attname FROM pg_partitioned_table JOIN pg_attribute ON (attrelid, attnum) = (partrelid, partattrs[0])
            WHERE partrelid = outbox_oid),
    'position', CASE WHEN has_sequence_privilege(sequence, 'SELECT, USAGE')
                     THEN coalesce(pg_sequence_last_value(sequence), 0) & 7 END,
    'partitions', (
        SELECT coalesce(jsonb_agg(jsonb_build_object(
                   'oid', c.oid::int8,
                   'name', c.oid::regclass::text,
                   'from', substring(bound FROM 'FROM \(''?(-?\d+)')::int8,
                   'to', substring(bound FROM 'TO \(''?(-?\d+)')::int8)), '[]')
        FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid, pg_get_expr(c.relpartbound, 0) bound
        WHERE i.inhparent = outbox_oid AND NOT i.inhdetachpending AND c.relkind = 'r' AND c.relpersistence = 'p'
          AND bound <> 'DEFAULT'))::text
FROM (find_sequence) found (sequence)

-- name: contents
-- Returns whether a partition has rows, and the ages of those with the lowest and the highest id, in seconds. It skips
-- rows from the future, so an age is null if a hundred of them are at that end.
WITH lowest (id, time) AS (SELECT row_id, row_created_at FROM outbox_messages WHERE in_partition ORDER BY 1 LIMIT 100),
     highest (id, time) AS (SELECT row_id, row_created_at FROM outbox_messages WHERE in_partition ORDER BY 1 DESC LIMIT 100)
SELECT EXISTS (TABLE lowest),
       (SELECT date_part('epoch', now() - greatest(time, 'epoch')) FROM lowest WHERE time <= now() ORDER BY id LIMIT 1),
       (SELECT date_part('epoch', now() - greatest(time, 'epoch')) FROM highest WHERE time <= now() ORDER BY id DESC LIMIT 1)

-- name: position
-- $1 the sequence's oid.
SELECT coalesce(pg_sequence_last_value($1::oid), 0) & 7

-- name: turn
-- Sets the position, unless another process has changed it, or the next partition has left the ring. $1 the sequence's
-- oid, $2 the expected and $3 the new position, $4 the oid of the next partition.
-- A migration tool may have changed the sequence's minimum, so this sets the lowest value that has the position.
SELECT setval($1::oid, (SELECT greatest(seqmin, 0) + (($3::int8 - greatest(seqmin, 0)) & 7) FROM pg_sequence WHERE seqrelid = $1::oid)) & 7
WHERE coalesce(pg_sequence_last_value($1::oid), 0) & 7 = $2::int8 AND EXISTS (SELECT FROM pg_inherits WHERE inhrelid = $4::oid)

-- name: newest_file
-- Returns the file that a last row of the ring outbox_oid would be stored with.
SELECT max(pg_relation_filenode(inhrelid)::int8) FROM pg_inherits WHERE inhparent = outbox_oid

-- name: follow_file
-- Keeps the last rows valid when walpost has truncated a partition. old_file was the newest_file before that, so a last
-- row does not follow if another program has truncated a partition since it was stored.
UPDATE walpost.last_rows SET last_row = jsonb_set(last_row, '{file}', to_jsonb((newest_file)))
WHERE table_oid = outbox_oid AND last_row -> 'file' = to_jsonb(old_file)

-- name: truncated_partition
-- Returns a partition that another program has truncated or rewritten by itself, since a last row was stored with the file
-- $2. That row may be in another partition. A change from before the horizon of slot $3 has removed only published rows.
-- $1 the ring's oid.
WITH parts AS (
    SELECT c.oid, c.xmin AS changed_by, pg_relation_filenode(c.oid) AS file
    FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid WHERE inhparent = $1::oid
)
SELECT oid::regclass::text FROM parts
WHERE file > $2::oid AND file <> oid AND EXISTS (SELECT FROM parts WHERE file <= $2::oid)
  AND (age(changed_by) > (SELECT age(horizon::text::xid8::xid) FROM walpost.checkpoint WHERE slot_name = $3::text)) IS NOT TRUE
ORDER BY 1 LIMIT 1

-- name: is_permitted
-- Returns whether a role may turn and empty a ring. $1 the role (null: the session's), $2 the sequence's oid, $3 those
-- of the partitions.
SELECT has_sequence_privilege(who, $2::oid, 'SELECT, USAGE') AND has_sequence_privilege(who, $2::oid, 'UPDATE')
       AND NOT EXISTS (SELECT FROM unnest($3::oid[]) part WHERE NOT has_table_privilege(who, part, 'TRUNCATE'))
FROM coalesce($1::text::name, current_user) who

-- name: writer_without_position
-- Returns a role that was granted INSERT on a ring but cannot read its sequence, and that sequence. $1 the table's oid,
-- $2 the sequence's.
SELECT pg_get_userbyid(grantee)::text, $2::oid::regclass::text FROM pg_class, aclexplode(relacl)
WHERE oid = $1::oid AND privilege_type = 'INSERT' AND grantee <> 0
  AND NOT has_sequence_privilege(grantee, $2::oid, 'SELECT, USAGE')
ORDER BY 1 LIMIT 1

-- name: grants
-- Lets a role turn and empty the table table_text, if that is a ring.
DECLARE
    outbox regclass := table_text;
    sequence regclass := (
        find_sequence);
    part regclass;
BEGIN
    IF sequence IS NULL THEN RETURN; END IF;
    EXECUTE 'GRANT SELECT, UPDATE ON SEQUENCE ' || sequence::text || ' TO ' || relay_sql;
    FOR part IN SELECT inhrelid FROM pg_inherits WHERE inhparent = outbox LOOP
        EXECUTE 'GRANT TRUNCATE ON TABLE ' || part::text || ' TO ' || relay_sql;
    END LOOP;
END
