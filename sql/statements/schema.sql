-- name: tables
-- Describes those of the tables $1 that the schema walpost has, without locking any. $2 are the columns and $3 the
-- privileges that each table needs, separated by spaces. to_regclass() would fail for a role without USAGE on the schema.
SELECT c.relname::text,
       string_to_array(wanted.columns, ' ') <@ ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid),
       has_schema_privilege(n.oid, 'USAGE') IS TRUE,
       ARRAY(SELECT privilege FROM unnest(string_to_array(wanted.privileges, ' ')) privilege
             WHERE has_table_privilege(c.oid, privilege) IS NOT TRUE)
FROM unnest($1::text[]::name[], $2::text[], $3::text[]) WITH ORDINALITY wanted (name, columns, privileges, place)
JOIN pg_class c ON c.relname = wanted.name JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'walpost' AND c.relname = ANY ($1::text[]::name[])
ORDER BY wanted.place

-- name: has_table
-- $1 the table's name.
SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE n.nspname = 'walpost' AND c.relname = $1::text::name AND has_schema_privilege(n.oid, 'USAGE'))

-- name: privileges_of_format_6
-- Each role receives the same privileges on the tables that formats 2 and 4 lack as it has on walpost.checkpoint.
DO $privileges$
DECLARE held record;
BEGIN
    FOR held IN
        SELECT acl.privilege_type,
               CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(acl.grantee)) END AS grantee
        FROM pg_class c, aclexplode(c.relacl) acl
        WHERE c.oid = 'walpost.checkpoint'::regclass AND acl.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE 'GRANT ' || held.privilege_type || ' ON TABLE walpost.first_rows, walpost.backlogs, walpost.receipts, '
             || 'walpost.unsent_messages, walpost.definitions, walpost.take_overs, walpost.table_lists, '
            || 'walpost.last_rows TO ' || held.grantee;
        -- pg_dump also reads the sequences.
        IF held.privilege_type = 'SELECT' THEN
            EXECUTE 'GRANT SELECT ON ALL SEQUENCES IN SCHEMA walpost TO ' || held.grantee;
        END IF;
    END LOOP;
    -- Both tables hold events.
    FOR held IN
        SELECT CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(acl.grantee)) END AS grantee
        FROM pg_class c, aclexplode(c.relacl) acl
        WHERE c.oid = 'walpost.parked_messages'::regclass AND acl.privilege_type = 'SELECT'
    LOOP
        EXECUTE 'GRANT SELECT ON TABLE walpost.joining_rows TO ' || held.grantee;
    END LOOP;
END $privileges$;

-- name: privileges_of_format_7
-- Each role receives exactly the privileges on these tables that it has on walpost.checkpoint, whatever the default
-- privileges have granted.
DO $privileges$
DECLARE
    added regclass;
    held record;
BEGIN
    FOREACH added IN ARRAY ARRAY['walpost.topics', 'walpost.columns'] LOOP
        FOR held IN
            SELECT DISTINCT CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE acl.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(c.relacl) acl WHERE c.oid = added AND acl.grantee <> c.relowner
        LOOP
            EXECUTE 'REVOKE ALL ON TABLE ' || added || ' FROM ' || held.grantee;
        END LOOP;
        FOR held IN
            SELECT acl.privilege_type, CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE acl.grantee::regrole::text END AS grantee
            FROM pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) acl
            WHERE c.oid = 'walpost.checkpoint'::regclass AND acl.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
        LOOP
            EXECUTE 'GRANT ' || held.privilege_type || ' ON TABLE ' || added || ' TO ' || held.grantee;
        END LOOP;
    END LOOP;
END $privileges$;

-- name: set_format
ALTER TABLE walpost.schema_version ALTER format SET DEFAULT current_format;
UPDATE walpost.schema_version SET format = current_format WHERE format < current_format;
