-- name: closing_statements
-- Returns the statements that would close tables as far as the outbox is closed. $1 the outbox's oid, $2 that of its
-- scheduled table, or NULL for its partitions. A role that may publish events may also manage the scheduled ones.
WITH related AS (
    SELECT c.* FROM pg_class c
    WHERE c.oid = ANY (ARRAY(SELECT inhrelid FROM pg_inherits WHERE inhparent = $1::oid AND $2::oid IS NULL) || $2::oid)
), granted AS (
    SELECT c.oid, acl.grantee, acl.privilege_type FROM related c, aclexplode(c.relacl) acl
    WHERE acl.grantee <> c.relowner AND acl.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
)
SELECT 'REVOKE ' || string_agg(DISTINCT privilege_type, ', ') || ' ON ' || string_agg(DISTINCT oid::regclass::text, ', ')
       || ' FROM ' || CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
FROM granted
WHERE NOT has_table_privilege(grantee, $1::oid, privilege_type)
  AND NOT ($2::oid IS NOT NULL AND has_any_column_privilege(grantee, $1::oid, 'INSERT'))
GROUP BY grantee
UNION ALL
SELECT 'ALTER TABLE ' || c.oid::regclass::text || ' ENABLE ROW LEVEL SECURITY'
       || CASE WHEN outbox.relforcerowsecurity THEN ', FORCE ROW LEVEL SECURITY' ELSE '' END
FROM related c, pg_class outbox
WHERE outbox.oid = $1::oid AND outbox.relrowsecurity
  AND CASE WHEN outbox.relforcerowsecurity THEN NOT (c.relrowsecurity AND c.relforcerowsecurity)
           ELSE NOT c.relrowsecurity AND c.oid IN (SELECT oid FROM granted) END
ORDER BY 1
