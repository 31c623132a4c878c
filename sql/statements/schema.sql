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
