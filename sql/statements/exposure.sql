-- name: revocations
-- Returns the statements that revoke the privileges which the query surplus_privileges lists, as a table's oid, a grantee
-- and a privilege. Each row has the statement, the grantee if it can then no longer read, and whether this role may run it.
-- A relay keeps its privileges. So does a group of relays, and a relay in another group gets a grant of its own.
WITH logins AS (
    SELECT r.oid, r.rolcreaterole,
           r.rolreplication OR EXISTS (SELECT FROM pg_roles rds WHERE rds.rolname = 'rds_replication'
                                       AND pg_has_role(r.oid, rds.oid, 'MEMBER')) AS replicates
    FROM pg_roles r WHERE r.rolcanlogin AND NOT r.rolsuper
), listed (table_oid, grantee, privilege) AS (
    surplus_privileges
), grantees AS (
    SELECT grantee, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS name,
           ARRAY(SELECT oid FROM logins WHERE replicates
                 AND CASE grantee WHEN 0 THEN true ELSE pg_has_role(oid, grantee, 'USAGE') END) AS relays
    FROM (SELECT DISTINCT grantee FROM listed) roles
    -- The role that has created a group is its member too.
    WHERE grantee = 0 OR NOT EXISTS (SELECT FROM pg_roles WHERE oid = grantee AND rolreplication) AND (
        SELECT bool_and(replicates) FROM logins
        WHERE pg_has_role(oid, grantee, 'MEMBER') AND (oid = grantee OR NOT rolcreaterole)) IS NOT TRUE
), by_table AS (
    SELECT c.oid, c.relispartition, pg_has_role(c.relowner, 'USAGE') AS is_owner, name, relays,
           string_agg(DISTINCT privilege, ', ') AS privileges, bool_or(privilege = 'SELECT') AS reads
    FROM listed JOIN grantees USING (grantee) JOIN pg_class c ON c.oid = table_oid
    GROUP BY c.oid, c.relispartition, c.relowner, name, relays
), grouped AS (
    SELECT privileges || ' ON ' || string_agg(oid::regclass::text, ', ' ORDER BY oid) AS what, name, reads, is_owner,
           (SELECT string_agg(relay::regrole::text, ', ') FROM unnest(relays) relay
            WHERE NOT relispartition OR strpos(privileges, 'TRUNCATE') > 0) AS heirs
    FROM by_table GROUP BY privileges, name, reads, is_owner, relays, relispartition
)
SELECT concat('GRANT ' || what || ' TO ' || heirs || '; ', 'REVOKE ', what, ' FROM ', name) AS statement,
       CASE WHEN reads THEN name END AS reader, is_owner
FROM grouped ORDER BY 1

-- name: revoke
-- Runs the revocations.
DECLARE revocation record;
BEGIN
    FOR revocation IN
        revocations
    LOOP
        CONTINUE WHEN NOT revocation.is_owner;
        EXECUTE revocation.statement;
        CONTINUE WHEN revocation.reader IS NULL OR revocation.reader = 'PUBLIC';
        RAISE WARNING USING MESSAGE = 'walpost has protected the events with: ' || revocation.statement,
            HINT = 'If that role makes dumps, run as a superuser: GRANT pg_read_all_data TO ' || revocation.reader;
    END LOOP;
END

-- name: of_new_tables
-- Lists what default privileges have granted on the tables c for which is_new is true. A role with BYPASSRLS keeps it,
-- because it is meant to see every row.
SELECT c.oid, acl.grantee, acl.privilege_type FROM pg_class c, aclexplode(c.relacl) acl
WHERE is_new AND acl.grantee <> c.relowner AND NOT EXISTS (SELECT FROM pg_roles WHERE oid = acl.grantee AND rolbypassrls)

-- name: is_store
-- A condition on the row c of pg_class: it is a table of the schema walpost that holds events.
c.relname IN ('parked_messages', 'joining_rows') AND c.relnamespace = to_regnamespace('walpost')

-- name: is_in_new_schema
-- A condition on the row c of pg_class: it can hold events, and no slot has been set up yet.
(is_store OR c.oid = 'walpost.updated_rows'::regclass)
    AND NOT EXISTS (SELECT FROM walpost.checkpoint)

-- name: parts
-- Lists the partitions of the tables outbox_oids at all levels, each with its outbox. This locks no table.
WITH RECURSIVE tree (outbox_oid, part_oid) AS (
    SELECT inhparent, inhrelid FROM pg_inherits WHERE inhparent = ANY (outbox_oids)
    UNION ALL
    SELECT outbox_oid, inhrelid FROM tree JOIN pg_inherits ON inhparent = part_oid
)
SELECT outbox_oid, part_oid FROM tree JOIN pg_class ON oid = part_oid WHERE relispartition

-- name: of_existing_tables
-- Lists the privileges by which a role can get around those of the tables outbox_oids, or around their row security.
-- Without row security, it omits explicit grants, except on partitions if includes_explicit is true.
SELECT c.oid, acl.grantee, acl.privilege_type
FROM (SELECT outbox_oid, part_oid FROM (parts) found
      UNION ALL
      SELECT outbox_oid, c.oid FROM unnest(outbox_oids) outbox_oid, pg_class c WHERE is_store) related
JOIN pg_class c ON c.oid = part_oid JOIN pg_class outbox ON outbox.oid = outbox_oid, aclexplode(c.relacl) acl
WHERE acl.grantee <> c.relowner AND acl.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE') AND (
    outbox.relrowsecurity AND NOT c.relrowsecurity AND (outbox.relforcerowsecurity OR acl.grantee <> outbox.relowner)
        AND NOT EXISTS (SELECT FROM pg_roles WHERE oid = acl.grantee AND rolbypassrls)
    OR NOT has_table_privilege(acl.grantee, outbox.oid, CASE WHEN c.relispartition THEN acl.privilege_type ELSE 'SELECT' END)
        AND (includes_explicit AND c.relispartition OR EXISTS (
            SELECT FROM pg_default_acl, aclexplode(defaclacl) given
            WHERE defaclrole = c.relowner AND defaclobjtype = 'r' AND defaclnamespace IN (0, c.relnamespace)
              AND given.grantee = acl.grantee)))

-- name: unforced_partitions
-- Returns the statements that hide partitions from their owner, if the outbox does so, in the form of the revocations.
SELECT 'ALTER TABLE ' || c.oid::regclass::text || ' ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY', NULL::text,
       pg_has_role(c.relowner, 'USAGE')
FROM (parts) found JOIN pg_class c ON c.oid = part_oid JOIN pg_class outbox ON outbox.oid = outbox_oid
WHERE outbox.relrowsecurity AND outbox.relforcerowsecurity AND c.relkind IN ('r', 'p')
  AND NOT (c.relrowsecurity AND c.relforcerowsecurity)
ORDER BY 1

-- name: closed_tables
-- Returns the partitions of the tables outbox_oids as oids and as a list of names, and whether a table has row security.
SELECT coalesce(array_agg(part_oid), '{}'), string_agg(part_oid::regclass::text, ', ' ORDER BY part_oid),
       EXISTS (SELECT FROM pg_class WHERE oid = ANY (outbox_oids) AND relrowsecurity)
FROM (parts) found

-- name: default_readers
-- Lists the roles that may read each table that this role creates, and lose that privilege on the new tables.
SELECT DISTINCT quote_ident(rolname) FROM pg_default_acl, aclexplode(defaclacl) given JOIN pg_roles r ON r.oid = given.grantee
WHERE pg_get_userbyid(defaclrole) = current_user AND defaclobjtype = 'r' AND given.privilege_type = 'SELECT'
  AND r.oid <> defaclrole AND NOT (rolbypassrls OR rolreplication OR pg_has_role(r.oid, 'pg_read_all_data', 'USAGE'))
ORDER BY 1

-- name: of_scheduled_table
-- Returns the statements that would close the scheduled table $2 as far as its outbox $1 is closed. A role that may publish
-- events may also manage the scheduled ones.
WITH granted AS (
    SELECT acl.grantee, acl.privilege_type FROM pg_class c, aclexplode(c.relacl) acl
    WHERE c.oid = $2::oid AND acl.grantee <> c.relowner AND acl.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
)
SELECT 'REVOKE ' || string_agg(DISTINCT privilege_type, ', ') || ' ON ' || $2::oid::regclass::text
       || ' FROM ' || CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
FROM granted
WHERE NOT has_table_privilege(grantee, $1::oid, privilege_type) AND NOT has_any_column_privilege(grantee, $1::oid, 'INSERT')
GROUP BY grantee
UNION ALL
SELECT 'ALTER TABLE ' || c.oid::regclass::text || ' ENABLE ROW LEVEL SECURITY'
       || CASE WHEN outbox.relforcerowsecurity THEN ', FORCE ROW LEVEL SECURITY' ELSE '' END
FROM pg_class c, pg_class outbox
WHERE c.oid = $2::oid AND outbox.oid = $1::oid AND outbox.relrowsecurity
  AND CASE WHEN outbox.relforcerowsecurity THEN NOT (c.relrowsecurity AND c.relforcerowsecurity)
           ELSE NOT c.relrowsecurity AND EXISTS (TABLE granted) END
ORDER BY 1

-- name: open_emitters
-- Lists the forms of pg_logical_emit_message that every role may execute. A managed service may let nobody revoke that,
-- so it is enough if each role that can connect is a relay or may publish through the outbox $1.
SELECT oid::regprocedure::text FROM pg_proc
WHERE proname = 'pg_logical_emit_message' AND pronamespace = 'pg_catalog'::regnamespace
  AND has_function_privilege('public', oid, 'EXECUTE')
  AND (has_database_privilege('public', current_database(), 'CONNECT') OR EXISTS (
      SELECT FROM pg_roles r
      WHERE rolcanlogin AND NOT rolreplication AND has_database_privilege(r.oid, current_database(), 'CONNECT')
        AND NOT pg_has_role(r.oid, current_user, 'MEMBER') AND rolname <> session_user
        AND has_any_column_privilege(r.oid, $1::oid, 'INSERT') IS NOT TRUE))
ORDER BY 1
