-- name: replayed_rows
-- Lists the selected rows in publishing order, each with its id, its row_key and the reason why it is omitted, if it is.
-- Rows with the same row_key are ordered among each other. If followed is true, the later rows of the same keys are
-- included, because the topic would otherwise end with an old state of each key.
--
-- A row that the publication would not pass now did pass when it was inserted, if it has a receipt.
WITH filtered AS MATERIALIZED (
    SELECT row_id AS filtered_id FROM outbox_messages WHERE is_concerned AND NOT (is_passed) AND has_no_receipt
), ours AS (
    SELECT row_id AS id, row_key AS key, (chosen) IS TRUE AS is_chosen, row_number() OVER (ORDER BY ordering) AS place,
           CASE WHEN is_parked THEN 'parked' WHEN is_discarded THEN 'discarded' END AS left_out,
           NOT (is_passed) AS may_be_filtered
    FROM outbox_messages WHERE is_concerned
), wanted AS (
    SELECT id, key, place,
           is_chosen OR followed AND bool_or(is_chosen) OVER (PARTITION BY key ORDER BY place) AS is_wanted,
           coalesce(left_out, CASE WHEN may_be_filtered AND filtered_id IS NOT NULL THEN 'filtered' END) AS left_out
    FROM ours LEFT JOIN (SELECT DISTINCT filtered_id FROM filtered) ids ON filtered_id = id
)
SELECT id::text, key, left_out FROM wanted WHERE is_wanted ORDER BY place

-- name: is_listed
-- A condition that row_value is among the texts $1. The planner expects few rows from the outer unnest(), so it uses an
-- index, or hashes the list once however long it is.
row_value IN (SELECT unnest(ARRAY(SELECT unnest($1::text[])::value_type)))

-- name: parked_queues
-- Returns whether any message is parked, and whether a whole table has a queue, which begins with its gap if it has
-- one. $1 slots, $2 the topic of that queue.
SELECT EXISTS (SELECT FROM walpost.parked_messages WHERE slot_name = ANY ($1::text[])),
       EXISTS (SELECT FROM walpost.parked_messages WHERE slot_name = ANY ($1::text[]) AND topic = $2::text)

-- name: end_of_wal
-- Every transaction that is visible now has its commit before this position.
SELECT pg_current_wal_insert_lsn()::text
