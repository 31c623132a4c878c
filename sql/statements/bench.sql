-- name: backlog
-- Inserts rows first_row to last_row into a benchmark's scratch table, rows_per_commit in each transaction.
-- Asynchronous commits produce the same WAL in less time.
DO $walpost$
DECLARE
    n bigint := first_row;
BEGIN
    SET LOCAL synchronous_commit = off;
    WHILE n <= last_row LOOP
        INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'bench', 'key-' || (i * 7919 % key_count), 'BenchRow',
            jsonb_build_object('row', i, 'text', substr(repeat(md5(i::text), text_bytes / 32 + 1), 1, text_bytes))
        FROM generate_series(n, least(n + rows_per_commit - 1, last_row)) AS i;
        COMMIT;
        SET LOCAL synchronous_commit = off;
        n := n + rows_per_commit;
    END LOOP;
END
$walpost$

-- name: row
-- Inserts one row of a benchmark's steady load. $1 the row's number, $2 the number of keys, $3 the size of its text.
INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
VALUES ('bench', 'key-' || ($1::bigint * 7919 % $2::bigint), 'BenchRow',
    jsonb_build_object('row', $1::bigint, 'text', substr(repeat(md5($1::text), $3::int / 32 + 1), 1, $3::int)))

-- name: left
-- Lists the slots of benchmarks that were killed before they could clean up.
SELECT slot_name::text FROM pg_replication_slots
WHERE slot_name LIKE 'walpost\_bench\_%' AND NOT active AND database = current_database()

-- name: schema
-- Returns whether the schema walpost exists.
SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'walpost')

-- name: schema_drop
-- Drops the schema walpost that a benchmark created, unless something else has started to use it.
DO $walpost$
BEGIN
    LOCK TABLE walpost.checkpoint, walpost.parked_messages IN ACCESS EXCLUSIVE MODE;
    IF NOT EXISTS (SELECT FROM walpost.checkpoint) AND NOT EXISTS (SELECT FROM walpost.parked_messages) THEN
        DROP SCHEMA walpost CASCADE;
    END IF;
END
$walpost$

-- name: log
-- Returns the WAL insert position, which includes WAL that is not yet flushed.
SELECT pg_current_wal_insert_lsn()::text
