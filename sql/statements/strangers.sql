-- name: may_read
-- Returns whether the tables of the next statement and of the gaps exist, and the role may read them.
SELECT count(*) = 3 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname = 'walpost' AND c.relname IN ('checkpoint', 'table_lists', 'parked_messages')
  AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')

-- name: has_members
-- Returns whether the stored members belong to the checkpoint's fingerprint, or no row if there are none. $1 slot.
SELECT l.fingerprint = c.fingerprint FROM walpost.table_lists l JOIN walpost.checkpoint c ON c.slot_name = l.outbox
WHERE l.outbox = $1::text AND l.members IS NOT NULL

-- name: current
-- Returns the schema and the name of a table, whether the publication lists it, and whether the role may read it. $1
-- publication, $2 the table's oid.
SELECT n.nspname::text, c.relname::text, EXISTS (
    SELECT FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
    WHERE p.pubname = $1::text AND r.prrelid = c.oid),
    (has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')) IS TRUE
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $2::oid

-- name: is_separate
-- Returns whether exactly the rows of a table are streamed with its oid, and the outbox has never served it. $1
-- publication, $2 the table's oid, $3 outbox.
WITH RECURSIVE heirs AS (
    SELECT inhrelid FROM pg_inherits WHERE inhparent = $2::oid
    UNION SELECT i.inhrelid FROM heirs JOIN pg_inherits i ON i.inhparent = heirs.inhrelid)
SELECT EXISTS (
    SELECT FROM pg_publication p, pg_class c
    WHERE p.pubname = $1::text AND c.oid = $2::oid AND (c.relkind = 'r' OR p.pubviaroot)
      AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid)
      AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid IN (TABLE heirs))
      AND NOT EXISTS (SELECT FROM walpost.definitions WHERE outbox = $3::text AND table_oid = c.oid))

-- name: queue
-- Returns the ids of the messages in one queue. $1 slot, $2 topic, $3 key, $4 the maximum number.
SELECT id FROM walpost.parked_messages
WHERE slot_name = $1::text AND topic = $2::text AND md5(key) = md5($3::bytea) AND key = $3::bytea LIMIT $4::int8
