-- name: tables
-- Describes those of the tables $1 that the schema walpost has, without locking any. Returns the name, whether the role
-- may use the schema, may insert, and may read and change all rows, and those of the columns $2 that the table has.
-- to_regclass() would fail for a role without USAGE on the schema.
SELECT c.relname::text, has_schema_privilege(n.oid, 'USAGE') IS TRUE, has_table_privilege(c.oid, 'INSERT') IS TRUE,
       (has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT')
        AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE')) IS TRUE,
       ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attname = ANY ($2::text[]::name[]))
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'walpost' AND c.relname = ANY ($1::text[]::name[])
