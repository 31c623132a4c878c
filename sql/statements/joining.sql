-- name: is_owner
-- $1 a table's oid.
SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1::oid AND pg_has_role(relowner, 'USAGE'))

-- name: writers
-- Lists the transactions for which a SHARE lock on a table would wait, apart from a vacuum. $1 its oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT DISTINCT virtualtransaction, pid FROM pg_locks
WHERE relation IN (TABLE tree) AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
  AND mode IN ('RowExclusiveLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')

-- name: has_rows
-- Returns whether there are rows to bring, and whether there are rows to leave.
SELECT bool_or(is_wanted) IS TRUE, bool_or(NOT is_wanted) IS TRUE FROM outbox_messages WHERE is_unpublished

-- name: value
-- An expression: a column as an element of a parked row. concat() prints values as the stream does.
json_build_array(column_name, column_type, CASE
    WHEN num_nulls(column_value) = 1 THEN NULL
    WHEN getdatabaseencoding() = 'SQL_ASCII' THEN json_build_object('hex', encode(convert_to(concat(column_value), 'SQL_ASCII'), 'hex'))
    ELSE to_json(concat(column_value)) END)

-- name: source
-- An expression that identifies one version of a row. A ctid alone may be reused.
concat(outbox_messages.tableoid, outbox_messages.ctid, outbox_messages.xmin)

-- name: copy
-- $1 oid, $2 schema and $3 name of the table.
INSERT INTO walpost.joining_rows
SELECT row_source, json_build_object('oid', $1::oid::int8, 'schema', $2::text, 'table', $3::text, 'columns', ARRAY[row_values])::text
FROM outbox_messages WHERE is_unpublished AND is_wanted ORDER BY ordering

-- name: is_not_copied
NOT EXISTS (SELECT FROM walpost.joining_rows walpost_copy WHERE walpost_copy.source = row_source OFFSET 0)

-- name: hold_horizon
-- Locks the checkpoint, and moves its horizon back, so that a recovery finds the copied rows until they are confirmed.
-- $1 slot, $2 the oldest transaction that may have written one (null: there are none).
UPDATE walpost.checkpoint
SET horizon = CASE WHEN horizon > $2::int8::text::xid8 THEN $2::int8::text::xid8 ELSE horizon END,
    pending_horizon = CASE WHEN pending_horizon > $2::int8::text::xid8 THEN $2::int8::text::xid8 ELSE pending_horizon END
WHERE slot_name = $1::text AND state <> 'recovering'

-- name: oldest_writer
-- Returns the oldest transaction that has written a row, as a 64-bit id, and some of the recent ones.
SELECT pg_snapshot_xmax(s)::text::int8 + age(pg_snapshot_xmax(s)::xid) - oldest, coalesce(recent[:1000], '{}')
FROM pg_current_snapshot() s,
     (SELECT max(age(xmin)), array_agg(DISTINCT xmin::text::oid) FILTER (WHERE is_recent) FROM outbox_messages) writers (oldest, recent)

-- name: was_created_with_entry
-- Returns whether one transaction has created a table and added it to the publication. $1 publication, $2 the table's oid.
SELECT EXISTS (SELECT FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
               JOIN pg_attribute a ON a.attrelid = r.prrelid AND a.attnum = -1 AND a.xmin = r.xmin
               WHERE p.pubname = $1::text AND r.prrelid = $2::oid)

-- name: lock_checkpoint
-- Returns the confirmed position, unless the fingerprint has changed. $1 slot, $2 fingerprint.
SELECT confirmed_lsn::text FROM walpost.checkpoint
WHERE slot_name = $1::text AND fingerprint = $2::text FOR UPDATE

-- name: published_name
-- Returns the current name of a table if it is in the publication. $1 publication, $2 the table's oid.
SELECT r.prrelid::regclass::text FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
WHERE p.pubname = $1::text AND r.prrelid = $2::oid

-- name: is_unclaimed
-- Returns whether a table is younger than a publication, and no other one contains it, an ancestor or a partition. $1
-- publication, $2 the table's oid.
WITH RECURSIVE tree AS (SELECT $2::oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid),
     family AS (TABLE tree UNION SELECT relid::oid FROM pg_partition_ancestors($2::oid) AS a (relid))
SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1::text AND oid < $2::oid) AND NOT EXISTS (
    SELECT FROM pg_publication other
    WHERE other.pubname <> $1::text
      AND (other.puballtables OR {in_schema}
           OR EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = other.oid AND prrelid IN (TABLE family))))

-- name: in_schema
-- A part of `is_unclaimed` that needs Postgres 15 or later.
EXISTS (SELECT FROM pg_publication_namespace s JOIN pg_class c ON c.relnamespace = s.pnnspid
        WHERE s.pnpubid = other.oid AND c.oid IN (TABLE family))
