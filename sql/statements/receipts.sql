-- name: insert
-- $1 outbox, $2 the table's oid, $3 key columns, $4 witness columns, $5 keys, $6 witnesses, $7 outlives_mark, $8
-- outcome.
INSERT INTO walpost.receipts (outbox, table_oid, key_columns, witness_columns, size, keys, witnesses, outlives_mark,
    outcome, stage)
VALUES ($1::text, $2::oid, $3::text[], $4::text[], cardinality($6::bytea[]), $5::bytea[], $6::bytea[], $7::bool,
    $8::text, 'new')

-- name: insert_parked
-- One row for each parked message, because each is resolved separately. The parameters of `insert`, but $8 is
-- parked_as.
INSERT INTO walpost.receipts (outbox, table_oid, key_columns, witness_columns, size, keys, witnesses, outlives_mark,
    parked_as, stage)
SELECT $1::text, $2::oid, $3::text[], $4::text[], 1, ARRAY[key], ARRAY[witness], $7::bool, parked_as, 'parked'
FROM unnest($5::bytea[], $6::bytea[], $8::text[]) AS parked (key, witness, parked_as)

-- name: insert_unsent
-- $1 outbox, $2 message ids, $3 their outcomes, $4 their identities. A row with the same key that is younger than the
-- transaction `stored_by` is another row.
INSERT INTO walpost.unsent_messages (outbox, message_id, outcome, row_identity)
SELECT $1::text, m.message_id, m.outcome,
       m.row_identity::jsonb || jsonb_build_object('stored_by', pg_current_xact_id()::text)
FROM unnest($2::text[], $3::text[], $4::text[]) m (message_id, outcome, row_identity)

-- name: resolve_parked
-- Runs before parked messages are deleted, in the same transaction. $1 outbox, $2 their ids, $3 those that were
-- discarded.
WITH resolved AS (
    SELECT message_id, row_identity, concat_ws(' ', slot_name, commit_lsn, ordinal, message_id) AS parked_as,
        id = ANY ($3::int8[]) AS is_discarded
    FROM walpost.parked_messages WHERE id = ANY ($2::int8[])
), unsent AS (
    INSERT INTO walpost.unsent_messages (outbox, message_id, outcome, row_identity)
    SELECT $1::text, message_id, 'discarded', row_identity FROM resolved WHERE is_discarded
)
UPDATE walpost.receipts
SET stage = 'new', parked_as = NULL, written_at = now(),
    outcome = CASE WHEN parked_as IN (SELECT parked_as FROM resolved WHERE is_discarded) THEN 'discarded'
        ELSE 'published' END
WHERE stage = 'parked' AND parked_as = ANY (ARRAY(SELECT parked_as FROM resolved))

-- name: next
-- The next receipts of a stage, for about $5 outbox rows. $1 outbox, $2 the table's oid, $3 stage, $4 the last id that
-- was read.
--
-- A receipt is final when every transaction that is older than it has ended. Before that, a row that is already in the
-- WAL may still be invisible, for example while its commit waits for a standby.
SELECT id, key_columns, witness_columns, keys, witnesses, written_by < pg_snapshot_xmin(pg_current_snapshot())
FROM (
    SELECT *, sum(size) OVER (ORDER BY id) - size AS earlier_rows
    FROM (SELECT * FROM walpost.receipts
          WHERE outbox = $1::text AND table_oid = $2::oid AND stage = $3::text AND id > $4::int8
          ORDER BY id LIMIT 1000) oldest
) counted
WHERE earlier_rows < $5::int8 AND (stage <> 'waiting' OR written_by < pg_snapshot_xmin(pg_current_snapshot()))
ORDER BY id

-- name: pending
-- Returns those of the tables $2 that have receipts to apply. $1 outbox.
SELECT wanted FROM unnest($2::oid[]) wanted
WHERE EXISTS (SELECT FROM walpost.receipts
              WHERE outbox = $1::text AND table_oid = wanted AND stage IN ('new', 'waiting') OFFSET 0)

-- name: advance
-- $1 receipts that are no longer needed, $2 those whose rows are marked, $3 those that must be tried again when they
-- are final.
WITH deleted AS (
    DELETE FROM walpost.receipts
        WHERE id = ANY ($1::int8[] || $2::int8[]) AND (id = ANY ($1::int8[]) OR NOT outlives_mark)
)
UPDATE walpost.receipts SET stage = CASE WHEN id = ANY ($3::int8[]) THEN 'waiting' ELSE 'marked' END
WHERE id = ANY ($2::int8[] || $3::int8[]) AND (id = ANY ($3::int8[]) OR outlives_mark)

-- name: witness_columns
-- Each list of columns that a witness of the table was computed from. $1 outbox, $2 the table's oid.
SELECT DISTINCT witness_columns FROM walpost.receipts
    WHERE outbox = $1::text AND table_oid = $2::oid AND stage <> 'parked'

-- name: witness
-- An expression: the witness of a row, as `ReceiptReader` computes it. concat_ws() prints values as the stream does.
substr(sha256(convert_to(concat_ws(chr(31), column_list), stream_encoding)), 1, 16)

-- name: encoding
-- An expression: the encoding in which the stream carries text.
(CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END)::name

-- name: has_none
-- A condition that is true if no receipt with these witness columns matches the outbox row. The aliases are unusual, so
-- that they hide no column of the outbox.
NOT EXISTS (
    SELECT FROM (SELECT unnest(witnesses) FROM walpost.receipts
                 WHERE outbox = outbox_name AND table_oid = outbox_oid AND stage <> 'parked'
                     AND witness_columns = column_array
                ) walpost_receipt (walpost_witness)
    WHERE walpost_witness = row_witness)

-- name: oldest_wait
-- Returns how many seconds the oldest receipt or parked message has waited. $1 outbox, $2 the table's oid, $3 the
-- slots.
SELECT coalesce(extract(epoch FROM now() - least(
    (SELECT written_at FROM walpost.receipts
        WHERE outbox = $1::text AND table_oid = $2::oid AND stage = 'new' ORDER BY id LIMIT 1),
    (SELECT parked_at FROM walpost.parked_messages WHERE slot_name = ANY ($3::text[]) ORDER BY id LIMIT 1))), 0)::float8

-- name: forget
-- $1 outbox, $2 whether the definitions are kept.
WITH receipts AS (DELETE FROM walpost.receipts WHERE outbox = $1::text),
     unsent AS (DELETE FROM walpost.unsent_messages WHERE outbox = $1::text),
     known AS (DELETE FROM walpost.columns WHERE outbox = $1::text AND NOT $2::bool)
DELETE FROM walpost.definitions WHERE outbox IN ($1::text, '.pruning ' || $1::text) AND NOT $2::bool
