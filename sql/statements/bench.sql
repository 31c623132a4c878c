-- name: backlog
-- Rows first_row to last_row of a measurement's load into its scratch table, rows_per_commit in each transaction. Not
-- durable at once: the log is the same, and it is there sooner.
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
-- One row of a measurement's steady load into its scratch table. $1 the row's number, $2 how many keys there are, $3 the
-- bytes of its text.
INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
VALUES ('bench', 'key-' || ($1::bigint * 7919 % $2::bigint), 'BenchRow',
    jsonb_build_object('row', $1::bigint, 'text', substr(repeat(md5($1::text), $3::int / 32 + 1), 1, $3::int)))

-- name: left
-- Slots of measurements that were killed and could not clean up.
SELECT slot_name::text FROM pg_replication_slots
WHERE slot_name LIKE 'walpost\_bench\_%' AND NOT active AND database = current_database()

-- name: schema
-- Whether schema walpost is there.
SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'walpost')

-- name: schema_drop
-- Schema walpost, which a measurement made, as long as nobody else has come to use it.
DO $walpost$
BEGIN
    LOCK TABLE walpost.checkpoint, walpost.parked_messages IN ACCESS EXCLUSIVE MODE;
    IF NOT EXISTS (SELECT FROM walpost.checkpoint) AND NOT EXISTS (SELECT FROM walpost.parked_messages) THEN
        DROP SCHEMA walpost CASCADE;
    END IF;
END
$walpost$

-- name: log
-- How far the log has been written, also where it is not flushed yet.
SELECT pg_current_wal_insert_lsn()::text
