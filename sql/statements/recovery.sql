-- name: lock
-- Prevents a second recovery of a slot until this session ends. $1 slot.
SELECT pg_try_advisory_lock(hashtextextended('walpost recover ' || $1::text, 0))

-- name: lock_holder
-- Describes the session that holds that lock. $1 slot.
SELECT jsonb_build_object(
    'pid', l.pid, 'user', a.usename, 'application', a.application_name,
    'address', coalesce(host(a.client_addr), CASE WHEN a.client_port = -1 THEN 'local socket' END),
    'since', to_char(a.backend_start AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS "UTC"'),
    'wait_event', a.wait_event)::text
FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid
WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1
  AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
  AND (l.classid::int8 << 32) | l.objid::int8 = hashtextextended('walpost recover ' || $1::text, 0)

-- name: begin
-- Prevents any relay from streaming from the slot. The horizon is kept, so that an interrupted recovery can start over.
-- $1 slot, $2 epoch and $3 confirmed LSN of the inspected checkpoint, $4 the recovering process.
UPDATE walpost.checkpoint
SET state = 'recovering', holder = $4::text, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND epoch = $2::int8 AND confirmed_lsn = $3::text::pg_lsn

-- name: finish
-- Ends a recovery, once everything that was committed before the new slot's consistent point is in Kafka. Changes
-- nothing if the slot is not the one that the recovery created, or has been lost again. $1 slot, $2 epoch of the
-- checkpoint, $3 the consistent point, $4 system identifier, $5 timeline, $6 database oid, $7 table oid, $8 Kafka
-- cluster id, $9 fingerprint, $10 whether the holder remains, $11 the horizon of a kept slot.
--
-- As in `begin` of checkpoint.sql, the horizon is the slot's catalog_xmin. Every transaction with an older id had ended
-- before the slot was created, so the recovery saw its rows. A kept slot's catalog_xmin can be much older than that.
UPDATE walpost.checkpoint c
SET system_identifier = $4::text,
    timeline = $5::int8,
    database_oid = $6::oid,
    table_oid = $7::oid,
    kafka_cluster_id = coalesce(c.kafka_cluster_id, $8::text),
    fingerprint = $9::text,
    epoch = greatest(extract(epoch FROM clock_timestamp())::int8, c.epoch + 1),
    confirmed_lsn = s.confirmed_flush_lsn,
    horizon = coalesce($11::int8, CASE WHEN whole.id > latest.id THEN whole.id - 4294967296 ELSE whole.id END)::text::xid8,
    pending_horizon = NULL,
    pending_lsn = NULL,
    state = 'signed_off',
    holder = CASE WHEN $10::bool THEN c.holder END,
    updated_at = clock_timestamp()
FROM pg_replication_slots s
CROSS JOIN LATERAL (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8 AS id) latest
CROSS JOIN LATERAL (SELECT latest.id / 4294967296 * 4294967296 + s.catalog_xmin::text::int8 AS id) whole
WHERE c.slot_name = $1::text AND c.state = 'recovering' AND c.epoch = $2::int8
  AND s.slot_name = c.slot_name AND s.confirmed_flush_lsn = $3::text::pg_lsn AND s.wal_status IS DISTINCT FROM 'lost'
RETURNING c.epoch, c.confirmed_lsn::text, c.horizon::text

-- name: oldest_transaction
-- Returns an id below which every transaction has ended.
SELECT pg_snapshot_xmin(pg_current_snapshot())::text

-- name: give_up
-- Abandons an interrupted recovery. $1 slot.
UPDATE walpost.checkpoint
SET state = 'signed_off', holder = NULL, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'recovering'

-- name: streamed_columns
-- Describes a table's columns for `StreamedColumn`. $1 the table's oid.
SELECT coalesce(jsonb_agg(jsonb_build_object(
           'name', a.attname,
           'type_oid', made_of.oid::int8,
           'announced_type_oid', CASE made_of.oid WHEN 'bytea'::regtype THEN made_of.oid ELSE a.atttypid END::int8,
           'generated', a.attgenerated,
           'sequence', made_of.oid IN (20, 21, 23) AND (
               a.attidentity <> '' OR coalesce(pg_get_expr(d.adbin, 0) LIKE '%nextval(%', false)),
           'clock', made_of.oid = 1184 AND pg_get_expr(d.adbin, 0) IS NOT DISTINCT FROM 'clock_timestamp()',
           'pooled', EXISTS (
               SELECT FROM pg_sequence s JOIN pg_depend link
                   ON link.classid = 'pg_class'::regclass AND link.objid = s.seqrelid
                      AND (link.refobjid, link.refobjsubid) = (a.attrelid, a.attnum)
                   OR link.classid = 'pg_attrdef'::regclass AND link.objid = d.oid AND link.refobjid = s.seqrelid
               WHERE s.seqincrement <> 1 OR s.seqcache > 1))
           ORDER BY a.attnum), '[]')::text
FROM pg_attribute a
LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum AND a.attgenerated = ''
CROSS JOIN LATERAL (
    WITH RECURSIVE chain AS (
        SELECT t.oid, t.typtype, t.typbasetype FROM pg_type t WHERE t.oid = a.atttypid
        UNION ALL
        SELECT t.oid, t.typtype, t.typbasetype FROM chain c JOIN pg_type t ON t.oid = c.typbasetype
        WHERE c.typtype = 'd')
    SELECT oid FROM chain WHERE typtype <> 'd') made_of
WHERE a.attrelid = $1::oid AND a.attnum > 0 AND NOT a.attisdropped

-- name: rows_of_the_table
-- Selects the rows to publish from the table. The placeholders are columns, outbox_messages, conditions and ordering.
SELECT columns FROM outbox_messages WHERE conditions ORDER BY ordering

-- name: rows_with_successors
-- Also selects each row that may_follow and has a higher position than a selected row of its key. The aliases are
-- unusual, so that they hide no column of the outbox.
WITH walpost_selected AS MATERIALIZED (
    SELECT *, xmin, xmax, cmin, ctid FROM outbox_messages WHERE conditions
), walpost_keys (walpost_key, walpost_first) AS MATERIALIZED (
    SELECT row_key, min(row_position) FROM walpost_selected GROUP BY 1
)
SELECT columns FROM (
    TABLE walpost_selected
    UNION ALL
    SELECT *, xmin, xmax, cmin, ctid FROM outbox_messages
    WHERE row_position > (SELECT min(walpost_first) FROM walpost_keys) AND may_follow
      AND EXISTS (SELECT FROM walpost_keys WHERE walpost_key = row_key AND walpost_first < row_position)
) walpost_rows ORDER BY ordering

-- name: new_entries
-- Those of some tables whose entries in a publication meet is_new. $1 publication, $2 their oids.
SELECT prrelid FROM pg_publication_rel
WHERE prpubid = (SELECT oid FROM pg_publication WHERE pubname = $1::text) AND prrelid = ANY ($2::oid[]) AND is_new

-- name: has_commit_timestamps
-- Whether commit timestamps are tracked, and exist for the first commit since a horizon. $1 that horizon, or null.
SELECT CASE WHEN current_setting('track_commit_timestamp')::bool THEN (
    SELECT pg_xact_commit_timestamp(id::text::xid8::xid) IS NOT NULL
    FROM generate_series($1::int8, least($1::int8 + 10000, pg_snapshot_xmax(pg_current_snapshot())::text::int8 - 1)) id
    WHERE id % 4294967296 > 2 AND coalesce(pg_xact_status(id::text::xid8), 'committed') = 'committed' LIMIT 1) IS NOT FALSE
    ELSE false END

-- name: has_updates
-- Returns whether the server has counted an update of a table. $1 the table's oid.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT sum(pg_stat_get_tuples_updated(oid)) > 0 FROM tree

-- name: is_earlier
-- A condition on a row of the outbox. An epoch is the Unix time at which it began.
row_key < first_id
AND (age(xmin) >= (SELECT age(began_by) FROM walpost.first_rows f
                   WHERE f.outbox = outbox_name AND f.table_oid = outbox_oid AND age(began_by) >= 0)) IS NOT TRUE
AND (row_created_at > (SELECT to_timestamp(least(min(c.epoch), gap_epoch)) FROM walpost.checkpoint c
                       WHERE c.slot_name IN (slot_names))) IS NOT TRUE

-- name: ids_are_out_of_order
-- Whether, for some key, both the transaction and the creation time say that a row is older than the one with the next
-- lower id.
SELECT EXISTS (
    SELECT FROM (SELECT age(xmin) > lag(age(xmin)) OVER by_id AND row_created_at < lag(row_created_at) OVER by_id
                 FROM outbox_messages WHERE conditions
                 WINDOW by_id AS (PARTITION BY row_key ORDER BY row_id)) pairs (is_older)
    WHERE is_older)

-- name: has_unordered_key
-- Whether one of the row_groups has rows of several transactions.
SELECT count(*) > 0 FROM (
    SELECT FROM outbox_messages WHERE conditions GROUP BY row_groups HAVING min(xmin::text) <> max(xmin::text)
) walpost_keys

-- name: is_not_parked
-- A condition on a row of the outbox. The aliases are unusual, so that they hide none of its columns.
NOT EXISTS (SELECT FROM (SELECT message_id FROM walpost.parked_messages WHERE slot_name = own_slot) walpost_parked (walpost_id)
            WHERE walpost_id = row_message_id)

-- name: next_transaction
-- The id that the next transaction gets, or a later one.
SELECT pg_snapshot_xmax(pg_current_snapshot())::text

-- name: has_ended
-- Whether a transaction and all older ones have ended. $1 its id.
SELECT pg_snapshot_xmin(pg_current_snapshot()) > $1::text::xid8

-- name: storage
-- Returns the file node of the table and of each partition or child. A rewritten or truncated table gets a new file, in
-- which an older snapshot sees no rows. $1 the table's oid.
WITH RECURSIVE family AS (
    SELECT $1::oid AS oid
    UNION
    SELECT i.inhrelid FROM pg_inherits i JOIN family f ON f.oid = i.inhparent
)
SELECT oid, pg_relation_filenode(oid) FROM family

-- name: unlock
-- Releases the lock before the session ends. $1 slot.
SELECT pg_advisory_unlock(hashtextextended('walpost recover ' || $1::text, 0))

-- name: end_if_blocking
-- Ends a session if another one is waiting for its lock on a table, and then returns a row. $1 its pid.
SELECT pg_terminate_backend($1::int4)
WHERE EXISTS (SELECT FROM pg_locks WHERE NOT granted AND locktype = 'relation' AND $1::int4 = ANY (pg_blocking_pids(pid)))

-- name: locked_tables
-- The tables that a migration has locked against readers, together with their partitioned ancestors.
WITH RECURSIVE locked AS (
    SELECT relation FROM pg_locks
    WHERE mode = 'AccessExclusiveLock' AND locktype = 'relation'
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    UNION SELECT inhparent FROM locked JOIN pg_inherits ON inhrelid = relation)
TABLE locked

-- name: is_partition_of
-- $1 and $2 the oids of two tables.
SELECT $1::oid <> $2::oid AND $2::oid IN (SELECT relid FROM pg_partition_ancestors($1::oid))
