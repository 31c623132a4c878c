-- name: exists
SELECT to_regnamespace('walpost') IS NOT NULL
   AND EXISTS (SELECT FROM pg_class WHERE relname = 'waiting_rows' AND relnamespace = to_regnamespace('walpost'))

-- name: is_installed
-- Returns whether the table and the functions exist, and whether the session's role may use the table.
SELECT count(*) > 0 AND EXISTS (SELECT FROM pg_proc WHERE proname = 'require_inserts' AND pronamespace = to_regnamespace('walpost')),
       bool_and(has_table_privilege(c.oid, privilege)) IS TRUE
FROM pg_class c, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) privilege
WHERE relname = 'waiting_rows' AND relnamespace = to_regnamespace('walpost')

-- name: insert
-- Lists rows in the given order. $1 slot, $2 epoch, $3 outbox, and then one array for each column. Listing a key again
-- renews its entry, because the key may now belong to another row. A row that is already confirmed is skipped: the
-- statement of an abandoned connection may run late, after that row was listed and released.
INSERT INTO walpost.waiting_rows (table_oid, key, outbox, due_at, try_at, utc_offset, slot_name, epoch, commit_lsn)
SELECT table_oid, key::text[], $3::text, to_timestamp(due), to_timestamp(due), 0, $1::text, $2::int8, lsn::pg_lsn
FROM unnest($4::oid[], $5::text[], $6::float8[], $7::text[]) listed (table_oid, key, due, lsn)
WHERE (lsn::pg_lsn < (SELECT confirmed_lsn FROM walpost.checkpoint WHERE slot_name = $1::text AND epoch = $2::int8)) IS NOT TRUE
ON CONFLICT (table_oid, key) DO UPDATE
SET (outbox, due_at, try_at, utc_offset, slot_name, epoch, commit_lsn, listed_order, listed_by, release_error)
  = (excluded.outbox, excluded.due_at, excluded.try_at, excluded.utc_offset, excluded.slot_name, excluded.epoch,
     excluded.commit_lsn, DEFAULT, DEFAULT, NULL)

-- name: forget_receipts
-- Deletes the receipts of the parked messages $1, whose rows now wait instead.
DELETE FROM walpost.receipts WHERE stage = 'parked' AND parked_as IN (
    SELECT concat_ws(' ', slot_name, commit_lsn, ordinal, message_id) FROM walpost.parked_messages WHERE id = ANY ($1::int8[]))

-- name: forget
-- $1 the outbox. The outboxes that serve one table share its entries, whichever of them has listed a row.
DELETE FROM walpost.waiting_rows
WHERE (outbox = $1::text OR table_oid::oid IN (SELECT table_oid FROM walpost.definitions WHERE outbox = $1::text))
  AND table_oid::oid NOT IN (SELECT table_oid FROM walpost.definitions WHERE outbox <> $1::text)

-- name: forget_table
-- Deletes some entries of the dropped table $1.
DELETE FROM walpost.waiting_rows WHERE ctid = ANY (ARRAY(SELECT ctid FROM walpost.waiting_rows WHERE table_oid = $1::oid LIMIT 10000))

-- name: entry
-- The end of a subquery for the entry of an outbox row. OFFSET keeps the planner from reading all entries for a few rows.
FROM (SELECT row_key AS walpost_key OFFSET 0) wanted, walpost.waiting_rows entry
WHERE entry.table_oid = outbox_oid AND entry.key = wanted.walpost_key COLLATE "C" OFFSET 0

-- name: entry_facts
-- The select list of such a subquery. `ScheduledRowFacts` describes the fields.
json_build_object(
    'available_at', coalesce(to_char(entry.due_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"'), entry.due_at::text, 'unknown'),
    'is_due', (entry.due_at <= now()) IS TRUE, 'is_rejected', entry.release_error IS NOT NULL)

-- name: is_own
-- A condition on an entry: no other shard has listed it. Only that shard knows how far it has read the rows of the key.
NOT (entry.outbox = outbox_name
     AND entry.slot_name = ANY (ARRAY(SELECT slot_name FROM walpost.checkpoint WHERE slot_name <> own_slot)))

-- name: tables
-- Describes each table that has entries, with a few index lookups. `TableQueue` describes the fields.
WITH RECURSIVE listed (oid) AS (
    (SELECT table_oid FROM walpost.waiting_rows ORDER BY table_oid LIMIT 1)
    UNION ALL
    SELECT (SELECT table_oid FROM walpost.waiting_rows WHERE table_oid > listed.oid ORDER BY table_oid LIMIT 1)
    FROM listed WHERE listed.oid IS NOT NULL
)
SELECT json_build_object(
    'oid', listed.oid::oid::int8,
    'is_dropped', NOT EXISTS (SELECT FROM pg_class WHERE oid = listed.oid),
    'ready_in_seconds', greatest(least(date_part('epoch', first.try_at) - date_part('epoch', now()), 60), -1e8),
    'overdue_seconds', least(greatest(date_part('epoch', now()) - date_part('epoch', least(first.due_at, rejected.due_at)), 0), 1e8),
    'end_of_wal', pg_current_wal_flush_lsn()
    )::text
FROM listed
LEFT JOIN LATERAL (SELECT try_at, due_at FROM walpost.waiting_rows entry
                   WHERE table_oid = listed.oid AND try_at <= now() + interval '3 s' AND is_own
                   ORDER BY try_at, listed_order LIMIT 1) first ON true
LEFT JOIN LATERAL (SELECT due_at FROM walpost.waiting_rows WHERE table_oid = listed.oid AND release_error IS NOT NULL
                   ORDER BY due_at LIMIT 1) rejected ON true
WHERE listed.oid IS NOT NULL

-- name: flush_wal
-- An open transaction can leave the flushed WAL in the middle of a record, which no stream reaches until the next commit.
SELECT pg_current_xact_id()

-- name: count
-- Counts up to $2 waiting rows of the tables $1, and returns their earliest due time.
SELECT count(due_at), coalesce(to_char(min(due_at) AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'), min(due_at)::text)
FROM (SELECT due_at FROM unnest($1::oid[]) served (oid),
             LATERAL (SELECT due_at, try_at FROM walpost.waiting_rows WHERE table_oid = served.oid
                      ORDER BY try_at, listed_order LIMIT $2::int8) first
      ORDER BY try_at LIMIT $2::int8) waiting

-- name: late_rows
-- Counts the untried rows of the table $1 that are $2 seconds overdue, and the rejected rows, each up to $3.
SELECT (SELECT count(*) FROM (
            SELECT FROM walpost.waiting_rows
            WHERE table_oid = $1::oid AND try_at <= now() AND release_error IS NULL
              AND due_at <= now() - make_interval(secs => $2::float8) LIMIT $3::int8) overdue),
       (SELECT count(*) FROM (
            SELECT FROM walpost.waiting_rows WHERE table_oid = $1::oid AND release_error IS NOT NULL LIMIT $3::int8) rejected)

-- name: compare
-- Compares the entries in_page with their rows, and follows the changes. `Page` describes the result. is_row finds an
-- entry's row unless it is marked. The names with the prefix walpost_ cannot be mistaken for its columns. The statistics of
-- a queue are usually outdated, so this and move_rows leave the planner no choice of joins.
--
-- An entry without an unmarked row is dropped only if all older transactions have ended, because a streamed row can still
-- be invisible. A restore can leave an id from the future.
WITH entry AS MATERIALIZED (
    SELECT ctid AS walpost_entry, key AS walpost_key, due_at AS walpost_due, try_at AS walpost_try,
           listed_order AS walpost_position,
           listed_by NOT BETWEEN pg_snapshot_xmin(pg_current_snapshot()) AND pg_snapshot_xmax(pg_current_snapshot())
               AS walpost_is_settled
    FROM walpost.waiting_rows entry WHERE in_page
), changed AS MATERIALIZED (
    SELECT entry.*, found.walpost_time
    FROM entry LEFT JOIN LATERAL (SELECT row_due AS walpost_time FROM outbox_messages WHERE is_row LIMIT 1) found ON true
    WHERE (walpost_time = walpost_due AND walpost_time <= walpost_try) IS NOT TRUE
), dropped AS (
    DELETE FROM walpost.waiting_rows
    WHERE ctid = ANY (ARRAY(SELECT walpost_entry FROM changed WHERE walpost_time IS NULL AND walpost_is_settled))
      AND (listed_order IN (SELECT walpost_position FROM changed)) IS TRUE
    RETURNING 1
), moved AS (
    UPDATE walpost.waiting_rows
    SET due_at = walpost_time, release_error = NULL,
        try_at = coalesce(walpost_time, now() + CASE WHEN walpost_due IS NULL THEN interval '5 min' ELSE interval '5 s' END)
    FROM changed
    WHERE ctid = ANY (ARRAY(SELECT walpost_entry FROM changed)) AND listed_order = walpost_position
      AND (walpost_time IS NOT NULL OR NOT walpost_is_settled AND (walpost_due IS NOT NULL OR walpost_try <= now()))
    RETURNING 1
)
SELECT count(*), (SELECT count(*) FROM dropped) + (SELECT count(*) FROM moved),
       (SELECT walpost_key FROM entry ORDER BY 1 DESC LIMIT 1),
       (SELECT format('(%L::timestamptz, %s)', walpost_try, walpost_position) FROM entry
        ORDER BY walpost_try DESC, walpost_position DESC LIMIT 1)
FROM entry

-- name: page_by_key
-- The end of a query for the entries that follow the key $1.
table_oid = outbox_oid AND key > $1::text[] ORDER BY key LIMIT page_size

-- name: page_by_time
-- The end of a query for the entries that are released next.
table_oid = outbox_oid AND try_at <= released_until AND is_own ORDER BY try_at, listed_order LIMIT 1000

-- name: due_rows
-- Reads the rows that have fallen due since window_start, and a few earlier ones, through an index of the outbox.
(SELECT row_key AS walpost_key, row_due AS walpost_time FROM outbox_messages
 WHERE is_indexed AND due_column > window_start AND due_column <= window_end ORDER BY index_order LIMIT 20000)
UNION ALL
(SELECT row_key, row_due FROM outbox_messages WHERE is_indexed AND due_column <= window_start ORDER BY index_order LIMIT 300)

-- name: page_by_due_rows
-- The end of a query for the entries whose rows are among due_rows, although they are listed for a later time.
ctid = ANY (ARRAY(
    SELECT outdated.ctid FROM (due_rows) due, LATERAL (
        SELECT ctid FROM walpost.waiting_rows
        WHERE table_oid = outbox_oid AND key = walpost_key COLLATE "C" AND (due_at > walpost_time) IS TRUE OFFSET 0) outdated
    LIMIT 1000))

-- name: lock_outbox
-- Returns whether this transaction has got the turn to release the rows of the table $1. Concurrent releases, such as
-- those of several shards, could commit their batches out of order. Returns no row if the slot $2 is not being streamed,
-- or if it has a queue $3 for the whole table, whose rows have yet to be listed. The slot can be NULL.
SELECT pg_try_advisory_xact_lock(hashtext('walpost scheduled'), $1::oid::int4)
WHERE $2::text IS NULL
   OR EXISTS (SELECT FROM pg_get_replication_slots() WHERE slot_name = $2::text AND active)
      AND NOT EXISTS (SELECT FROM walpost.parked_messages WHERE slot_name = $2::text AND topic = $3::text)

-- name: released_columns
SELECT attname::text, coalesce(checked_source, source) FROM walpost.released_columns($1::oid::regclass, $2::text::name)
LEFT JOIN walpost.checked_times($1::oid::regclass, $2::text::name, $3::text::name) USING (attname)

-- name: release
SELECT walpost.release_batch($1::text, $2::text, $3::text)

-- name: lock_batch
-- A row waits until the checkpoint has passed it. Postgres could otherwise send it again, and it would be listed and
-- released twice. If this relay is about to record that checkpoint, the rows that are due later wait too.
SELECT ARRAY(
    SELECT ctid FROM (
        SELECT ctid, try_at, listed_order, is_unconfirmed,
               bool_or(is_unconfirmed AND slot_name = own_slot) OVER (ORDER BY try_at, listed_order) AS is_behind
        FROM (SELECT ctid, try_at, listed_order, slot_name, EXISTS (
                  SELECT FROM walpost.checkpoint c
                  WHERE (c.slot_name, c.epoch) = (entry.slot_name, entry.epoch) AND c.confirmed_lsn <= entry.commit_lsn
                  OFFSET 0) AS is_unconfirmed
              FROM walpost.waiting_rows entry
              WHERE table_oid = outbox_oid AND try_at <= released_until AND is_own AND is_compared
              ORDER BY try_at, listed_order LIMIT $1 FOR UPDATE SKIP LOCKED) ready) batch
    WHERE NOT is_unconfirmed AND is_behind IS NOT TRUE ORDER BY try_at, listed_order)

-- name: move_rows
-- Deletes the rows that are still due and unmarked, and inserts them again. A row that another transaction has locked is
-- tried again a second later, so that transaction decides whether it is cancelled.
WITH entry AS MATERIALIZED (
    SELECT ctid AS walpost_entry, key AS walpost_key, due_at AS walpost_due, listed_order AS walpost_position
    FROM walpost.waiting_rows WHERE ctid = ANY ($1) FOR UPDATE SKIP LOCKED
), locked AS MATERIALIZED (
    SELECT * FROM entry, LATERAL (
        SELECT tableoid AS walpost_table, ctid AS walpost_row, row_due AS walpost_time, * FROM outbox_messages
        WHERE is_row AND (row_due <= now()) IS TRUE FOR UPDATE SKIP LOCKED) found
), deleted AS (
    DELETE FROM outbox_messages
    WHERE ctid = ANY (ARRAY(SELECT walpost_row FROM locked))
      AND ((tableoid, ctid) IN (SELECT walpost_table, walpost_row FROM locked)) IS TRUE
    RETURNING tableoid, ctid
), due AS MATERIALIZED (
    SELECT * FROM locked WHERE ((walpost_table, walpost_row) IN (TABLE deleted)) IS TRUE
), released AS (
    DELETE FROM walpost.waiting_rows WHERE ctid = ANY (ARRAY(SELECT walpost_entry FROM due))
), postponed AS (
    UPDATE walpost.waiting_rows SET try_at = now() + interval '1 s'
    WHERE ctid = ANY (ARRAY(SELECT walpost_entry FROM entry EXCEPT SELECT walpost_entry FROM due))
), routed AS MATERIALIZED (
    SELECT walpost.routed_rows(outbox_oid) AS walpost_routed
), inserted AS (
    INSERT INTO outbox_messages (target_columns) SELECT source_values FROM due, routed ORDER BY walpost_time, walpost_position
    RETURNING 1
)
SELECT FROM due WHERE (
    SELECT walpost.require_inserts(outbox_oid, (SELECT count(*) FROM due), (SELECT count(*) FROM inserted), walpost_routed)
    FROM routed)

-- name: reject_row
UPDATE walpost.waiting_rows SET release_error = $2, try_at = walpost.release_retry_time(due_at) WHERE ctid = ANY ($1)

-- name: deletion_effect
-- Names something that would react to the deletion of a row from the table $1, its partitions or its children.
WITH RECURSIVE family (oid) AS (
    SELECT $1::oid UNION ALL SELECT inhrelid FROM pg_inherits JOIN family ON inhparent = family.oid
)
SELECT format('the foreign key %I of %s refers to it', conname, conrelid::regclass)
FROM pg_trigger JOIN pg_constraint c ON c.oid = tgconstraint
WHERE tgrelid = ANY (ARRAY(TABLE family)) AND contype = 'f' AND confrelid = tgrelid AND tgtype & 8 > 0
UNION ALL
SELECT format('its trigger %I fires when a row is deleted', tgname) FROM pg_trigger
WHERE tgrelid = ANY (ARRAY(TABLE family)) AND NOT tgisinternal AND tgtype & 8 > 0 AND tgenabled IN ('O', 'A')
UNION ALL
SELECT format('its rule %I applies when a row is deleted', rulename) FROM pg_rewrite WHERE ev_class = $1::oid AND ev_type = '4'
LIMIT 1

-- name: access
-- Returns whether the role $1 has the privileges for a release in the table $2, and whether row security applies to it.
SELECT has_table_privilege(r.oid, c.oid, 'SELECT') AND has_table_privilege(r.oid, c.oid, 'INSERT')
       AND has_table_privilege(r.oid, c.oid, 'DELETE') AND has_any_column_privilege(r.oid, c.oid, 'UPDATE'),
       NOT (r.rolsuper OR r.rolbypassrls) AND c.relrowsecurity
       AND (c.relforcerowsecurity OR NOT pg_has_role(r.oid, c.relowner, 'USAGE'))
FROM pg_roles r, pg_class c WHERE r.rolname = coalesce($1::text::name, current_user) AND c.oid = $2::oid

-- name: grants
-- Lets the role relay release the waiting rows of an outbox. Locking a row takes the privilege to update a column.
GRANT SELECT, INSERT, DELETE, UPDATE (due_column) ON TABLE outbox_messages TO relay;

-- name: list_grants
GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE walpost.waiting_rows TO relay;

-- name: sequence_grants
DECLARE sequence regclass;
BEGIN
    sequence_grants
END
