-- name: create
-- Creates the missing partitions from today on, in UTC. This is the body of both a DO block and a function. Each partition
-- is created separately and then attached, so that writers are not blocked. The placeholders are outbox_messages,
-- table_text, days_ahead and guard.
--
-- The routines of this file contain no percent sign, question mark or backslash, which migration tools interpret.
DECLARE parent pg_class; begins timestamp; child text; prefix text; surplus record;
BEGIN
    guard
    LOCK TABLE ONLY outbox_messages IN SHARE UPDATE EXCLUSIVE MODE;
    prefix := parent.relnamespace::regnamespace::text || '.';
    FOR ahead IN 0 .. days_ahead LOOP
        begins := (now() AT TIME ZONE 'UTC')::date + ahead;
        CONTINUE WHEN EXISTS (
            SELECT FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
            WHERE i.inhparent = parent.oid
              AND starts_with(pg_get_expr(c.relpartbound, 0), 'FOR VALUES FROM (' || quote_literal(begins AT TIME ZONE 'UTC')));
        child := prefix || quote_ident(parent.relname || '_p' || to_char(begins, 'YYYYMMDD'));
        -- Postgres would truncate a long name, and the partitions of a renamed table keep theirs.
        IF octet_length(parent.relname) > 53 OR to_regclass(child) IS NOT NULL THEN
            child := prefix || quote_ident(CASE WHEN octet_length(parent.relname) > 42 THEN left(parent.relname, 10) ELSE parent.relname END
                || '_' || parent.oid || '_p' || to_char(begins, 'YYYYMMDD'));
        END IF;
        BEGIN
            EXECUTE 'CREATE TABLE ' || child || ' (LIKE ' || table_text
                || ' INCLUDING DEFAULTS INCLUDING CONSTRAINTS INCLUDING GENERATED INCLUDING STORAGE INCLUDING COMPRESSION)';
            EXECUTE 'ALTER TABLE ' || child || ' OWNER TO ' || parent.relowner::regrole::text;
            -- Default privileges must not open what the owner has closed.
            FOR surplus IN
                SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
                FROM pg_class, aclexplode(relacl)
                WHERE oid = child::regclass AND grantee <> relowner AND NOT has_table_privilege(grantee, parent.oid, privilege_type)
            LOOP
                EXECUTE 'REVOKE ' || surplus.privilege_type || ' ON ' || child || ' FROM ' || surplus.grantee;
            END LOOP;
            IF parent.relrowsecurity THEN EXECUTE 'ALTER TABLE ' || child || ' ENABLE ROW LEVEL SECURITY'; END IF;
            IF parent.relforcerowsecurity THEN EXECUTE 'ALTER TABLE ' || child || ' FORCE ROW LEVEL SECURITY'; END IF;
            EXECUTE 'ALTER TABLE ' || table_text || ' ATTACH PARTITION ' || child
                || ' FOR VALUES FROM (' || quote_literal(to_char(begins, 'YYYY-MM-DD') || ' UTC')
                || ') TO (' || quote_literal(to_char(begins + interval '1 day', 'YYYY-MM-DD') || ' UTC') || ')';
        -- A partition with other bounds overlaps this day.
        EXCEPTION WHEN invalid_object_definition THEN NULL;
        END;
    END LOOP;
END

-- name: block_guard
-- The caller knows that the table has daily partitions.
SELECT * INTO parent FROM pg_class WHERE oid = table_text::regclass;

-- name: function_guard
-- Another table may have taken the name, and another role's table could make the function evaluate that role's expressions.
SELECT * INTO parent FROM pg_class c
WHERE c.oid = table_text::regclass AND c.relkind = 'p' AND pg_get_userbyid(c.relowner) = current_user
  AND (starts_with(obj_description(c.oid, 'pg_class'), 'walpost: a partition for each day')
       OR (SELECT bool_or(inhrelid::regclass::text ~ '_p[0-9]{8}"*$') FROM pg_inherits WHERE inhparent = c.oid) IS NOT FALSE);
IF NOT FOUND THEN
    RAISE insufficient_privilege USING MESSAGE = table_text || ' is not a table with daily partitions of role ' || current_user;
END IF;

-- name: on_past_day
-- The body of a function that acts on the partition that ends with the day $1. The placeholders are guard and action.
DECLARE parent pg_class; child pg_class; ends timestamptz := $1 + 1;
BEGIN
    guard
    SELECT c.* INTO child FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid
    WHERE i.inhparent = parent.oid AND ends <= now()
      AND strpos(pg_get_expr(c.relpartbound, 0), ' TO (' || quote_literal(ends) || ')') > 0;
    IF NOT FOUND THEN
        RAISE invalid_parameter_value USING MESSAGE = 'no partition of ' || table_text || ' has ended with that day in UTC';
    END IF;
    IF NOT pg_has_role(child.relowner, 'USAGE') THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'the partition belongs to another role than its table, so run ALTER TABLE '
            || child.oid::regclass::text || ' OWNER TO ' || parent.relowner::regrole::text;
    END IF;
    action
END

-- name: lock
-- The first lock blocks no writer, and may wait for Postgres to cancel an autovacuum.
SET LOCAL lock_timeout = '5s';
EXECUTE 'LOCK TABLE ' || child.oid::regclass::text || ' IN SHARE UPDATE EXCLUSIVE MODE';
SET LOCAL lock_timeout = '200ms';
EXECUTE 'LOCK TABLE ' || child.oid::regclass::text || ' IN SHARE MODE';
RETURN child.oid;

-- name: drop
EXECUTE 'DROP TABLE ' || child.oid::regclass::text;

-- name: definition
CREATE OR REPLACE FUNCTION signature RETURNS result LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO' SET lock_timeout = '200ms'
    SET default_tablespace FROM CURRENT SET default_table_access_method FROM CURRENT
    AS body;

-- name: install
-- Defines functions for the table's owner, whoever runs this block, and lets a role execute them. Roles that an earlier
-- run has named keep that privilege, but default privileges do not apply. The placeholders are table_text, is_daily,
-- signature_texts, definitions and relay_sql.
DECLARE
    signatures text[] := ARRAY[signature_texts];
    parent pg_class; signature text; existing oid[]; other regrole; lacks_schema boolean;
BEGIN
    SELECT * INTO parent FROM pg_class c WHERE c.oid = table_text::regclass AND pg_has_role(c.relowner, 'USAGE') AND
        is_daily;
    IF NOT FOUND THEN RETURN; END IF;
    FOREACH signature IN ARRAY signatures LOOP
        IF EXISTS (SELECT FROM pg_proc WHERE oid = to_regprocedure(signature) AND proowner <> parent.relowner) THEN
            EXECUTE 'DROP FUNCTION ' || signature;
        END IF;
        existing := existing || to_regprocedure(signature)::oid;
    END LOOP;
definitions
    -- Postgres transfers a function only to a role that could have created it.
    lacks_schema := NOT has_schema_privilege(parent.relowner, 'walpost', 'CREATE');
    IF lacks_schema THEN EXECUTE 'GRANT CREATE ON SCHEMA walpost TO ' || parent.relowner::regrole::text; END IF;
    FOREACH signature IN ARRAY signatures LOOP
        EXECUTE 'REVOKE ALL ON FUNCTION ' || signature || ' FROM PUBLIC';
        FOR other IN
            SELECT acl.grantee FROM pg_proc p, aclexplode(p.proacl) acl
            WHERE p.oid = to_regprocedure(signature) AND (p.oid = ANY (existing)) IS NOT TRUE AND acl.grantee <> p.proowner
        LOOP
            EXECUTE 'REVOKE ALL ON FUNCTION ' || signature || ' FROM ' || other::text;
        END LOOP;
        EXECUTE 'ALTER FUNCTION ' || signature || ' OWNER TO ' || parent.relowner::regrole::text;
        EXECUTE 'GRANT EXECUTE ON FUNCTION ' || signature || ' TO ' || relay_sql;
    END LOOP;
    IF lacks_schema THEN EXECUTE 'REVOKE CREATE ON SCHEMA walpost FROM ' || parent.relowner::regrole::text; END IF;
END
