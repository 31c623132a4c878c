-- Completes a schema that an earlier release created. Each role receives exactly the privileges on the tables of 018
-- that it has on walpost.checkpoint, whatever the default privileges have granted.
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
