-- Completes a schema that an earlier release created. Each role receives the same privileges on the tables of 005, 007,
-- 009, 014 and 015 that it has on walpost.checkpoint.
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
