-- name: note
-- Notes that a table has just been created. No slot can have the name of this entry. The placeholders are table_text
-- and publication_text.
INSERT INTO walpost.table_lists (outbox, watches)
VALUES ('.new table ' || table_text::regclass::oid, jsonb_build_object(
'oid', table_text::regclass::oid::int8, 'publication', publication_text, 'created_at', extract(epoch FROM now())::int8,
'slots', jsonb_build_object())) ON CONFLICT (outbox) DO UPDATE SET watches = excluded.watches;

-- name: read
SELECT watches::text FROM walpost.table_lists
WHERE starts_with(outbox, '.new table ') AND EXISTS (SELECT FROM pg_class WHERE oid = (watches ->> 'oid')::oid)

-- name: count
-- A table that was rewritten after the snapshot looks empty in it. pg_relation_filenode() ignores the snapshot.
SELECT count(*) FROM outbox_messages HAVING NOT EXISTS (
    SELECT FROM pg_class c
    WHERE c.oid IN (SELECT outbox_oid::oid UNION SELECT relid::oid FROM pg_partition_tree(outbox_oid::oid))
      AND c.relfilenode <> pg_relation_filenode(c.oid))

-- name: add_slot
-- $1 the table's oid, $2 the position at which a slot begins, $3 the rows that precede it.
UPDATE walpost.table_lists SET watches = jsonb_set(watches, ARRAY['slots', $2::text], $3::text::jsonb)
WHERE outbox = '.new table ' || $1::oid

-- name: forget
-- $1 the table's oid.
DELETE FROM walpost.table_lists WHERE outbox = '.new table ' || $1::oid

-- name: lock
-- Makes this session the only one that prepares the first start of an outbox. $1 outbox.
SELECT pg_try_advisory_lock(hashtextextended('walpost first start ' || $1::text, 0))

-- name: unlock
SELECT pg_advisory_unlock(hashtextextended('walpost first start ' || $1::text, 0))
