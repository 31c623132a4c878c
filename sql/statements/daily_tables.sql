-- name: candidates
-- Lists the tables that are partitioned by time, and whether each has a default partition.
SELECT c.oid, n.nspname::text, c.relname::text, partdefid <> 0
FROM pg_partitioned_table JOIN pg_attribute ON (attrelid, attnum) = (partrelid, partattrs[0])
JOIN pg_class c ON c.oid = partrelid JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE partstrat = 'r' AND partnatts = 1 AND atttypid = ANY ('{timestamptz, timestamp, date}'::regtype[])
ORDER BY 1

-- name: is_daily
-- A condition on the row c of pg_class: an earlier release creates its partitions. People and migration tools change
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

-- name: convert
-- Gives a table its default partition, and removes what lets an earlier release maintain it. The partition is created
-- separately and then attached, so that writers are not blocked.
DECLARE parent pg_class; command text; routine regprocedure;
BEGIN
    PERFORM set_config('lock_timeout', '5s', true);
    LOCK TABLE ONLY outbox_messages IN SHARE UPDATE EXCLUSIVE MODE;
    PERFORM set_config('lock_timeout', '500ms', true);
    SELECT * INTO parent FROM pg_class WHERE oid = table_text::regclass;
    IF (SELECT partdefid = 0 FROM pg_partitioned_table WHERE partrelid = parent.oid) THEN
        CREATE TABLE new_partition (LIKE outbox_messages
            INCLUDING DEFAULTS INCLUDING CONSTRAINTS INCLUDING GENERATED INCLUDING STORAGE INCLUDING COMPRESSION);
        EXECUTE 'ALTER TABLE ' || partition_text || ' OWNER TO ' || parent.relowner::regrole::text;
        -- Default privileges must not open what the owner has closed.
        FOR command IN
            SELECT 'REVOKE ' || privilege_type || ' ON ' || partition_text || ' FROM '
                || CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM pg_class, aclexplode(relacl)
            WHERE oid = partition_text::regclass AND grantee <> relowner AND NOT has_table_privilege(grantee, parent.oid, privilege_type)
        LOOP
            EXECUTE command;
        END LOOP;
        IF parent.relrowsecurity THEN ALTER TABLE new_partition ENABLE ROW LEVEL SECURITY; END IF;
        IF parent.relforcerowsecurity THEN ALTER TABLE new_partition FORCE ROW LEVEL SECURITY; END IF;
        ALTER TABLE outbox_messages ATTACH PARTITION new_partition DEFAULT;
    END IF;
    IF starts_with(obj_description(parent.oid, 'pg_class'), 'walpost: a partition for each day') THEN
        COMMENT ON TABLE outbox_messages IS NULL;
    END IF;
    FOR routine IN
        SELECT oid FROM pg_proc
        WHERE pronamespace = to_regnamespace('walpost') AND has_schema_privilege(pronamespace, 'USAGE') AND pg_has_role(proowner, 'USAGE')
          AND proname ~ ('^(create_days|lock_day|drop_day)_' || left(encode(sha256(convert_to(table_text, 'UTF8')), 'hex'), 16))
    LOOP
        EXECUTE 'DROP FUNCTION ' || routine;
    END LOOP;
END
