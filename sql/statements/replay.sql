-- name: replayed_rows
-- Lists the selected rows in publishing order, with the fields of `SelectedRow`. Rows with the same row_key are ordered
-- among each other, unless it is empty. The later rows of each chosen key are included, because the topic would otherwise
-- end with an old state of that key.
--
-- A row that the publication would not pass now did pass when it was inserted, if it has a receipt. The rows before
-- in_range matter only if the slot has yet to deliver them. Unless is_exact, a row_key stands for several keys, so each
-- row may be the last of one.
WITH filtered AS MATERIALIZED (
    SELECT row_id AS filtered_id FROM outbox_messages WHERE in_range AND has_chosen_key AND NOT (is_passed) AND has_no_receipt
), ours AS (
    SELECT row_id AS id, (row_key) COLLATE "C" AS key, (chosen) IS TRUE AS is_chosen,
           row_number() OVER (ORDER BY ordering) AS place,
           CASE WHEN is_not_due THEN 'not_due' WHEN is_parked THEN 'parked' WHEN is_discarded THEN 'discarded' END AS omission,
           NOT (is_passed) AS may_be_filtered, is_withheld AS withheld, row_order AS recorded,
           (is_recent) IS TRUE AS recent, (is_undelivered) IS TRUE AS undelivered
    FROM outbox_messages WHERE in_range AND has_chosen_key
    UNION ALL
    SELECT row_id, (row_key) COLLATE "C", false, 0, NULL, false, false, row_order, true, true
    FROM outbox_messages WHERE is_undelivered AND has_chosen_key AND (in_range) IS NOT TRUE
), sorted_out AS (
    SELECT ours.*, coalesce(omission, CASE WHEN may_be_filtered AND filtered_id IS NOT NULL THEN 'filtered' END) AS left_out
    FROM ours LEFT JOIN (SELECT DISTINCT filtered_id FROM filtered) ids ON filtered_id = id
), by_key AS (
    SELECT id, key, place, is_chosen, left_out, withheld, recent,
           min(place) FILTER (WHERE is_chosen AND left_out IS DISTINCT FROM 'not_due') OVER whole_key AS first_chosen,
           min(place) FILTER (WHERE undelivered) OVER whole_key AS first_undelivered,
           key <> '' AND (place = max(place) FILTER (WHERE left_out IS NULL) OVER whole_key) IS TRUE AS is_last,
           row_number() OVER whole_key > 1 AND (recorded IS NULL OR recorded = lag(recorded) OVER whole_key) AS is_unordered
    FROM sorted_out
    WINDOW whole_key AS (PARTITION BY key ORDER BY place ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)
), judged AS (
    SELECT *, is_last OR NOT is_exact AND key <> '' AND left_out IS NULL AS may_be_last
    FROM by_key WHERE is_chosen OR key <> '' AND first_chosen < place
)
SELECT id::text, key, CASE WHEN is_chosen AND were_sent THEN 'sent' ELSE left_out END,
       is_last, may_be_last AND first_chosen < place, withheld, doubt
FROM judged, LATERAL (
    SELECT CASE WHEN NOT (may_be_last AND is_checked) THEN NULL
                WHEN NOT recent THEN 'pruned'
                WHEN is_unordered THEN 'unordered'
                WHEN first_undelivered < first_chosen THEN 'overtaking' END) verdict (doubt)
WHERE NOT (is_chosen AND were_sent) OR doubt IS NOT NULL
ORDER BY place

-- name: hold
-- Ends the transaction that has declared the cursor, which then needs neither a snapshot nor a lock. The first row makes
-- Postgres sort the result while it has the usual memory. It keeps a large result in a temporary file.
MOVE FORWARD 1 IN cursor_name; SET LOCAL work_mem = '1MB'

-- name: few_chosen
-- Returns the number of chosen rows up to a limit, the lowest row_position among them, and their keys. Without the CTE,
-- Postgres would expect early matches, and use no index.
WITH walpost_chosen (value, key) AS MATERIALIZED (SELECT row_position, row_key FROM outbox_messages WHERE chosen)
SELECT count(*), quote_nullable(min(value)), coalesce(array_agg(DISTINCT key), '{}')
FROM (TABLE walpost_chosen LIMIT rows_max) few

-- name: first_chosen
-- Without OFFSET, Postgres would walk the column's index from the oldest row to the first chosen one.
SELECT quote_nullable(min(value)) FROM (SELECT row_position FROM outbox_messages WHERE chosen OFFSET 0) found (value)

-- name: is_listed
-- A condition that row_value is among the texts listed_texts. The planner expects few rows from the outer unnest(), so
-- it uses an index, or hashes the list once however long it is.
row_value IN (SELECT unnest(ARRAY(SELECT unnest(listed_texts::text[])::value_type)))

-- name: vanished
-- Those of the ids $1 that no row has.
SELECT unnest($1::text[]) EXCEPT SELECT row_id::text FROM outbox_messages WHERE has_listed_id

-- name: open_transactions
-- The transactions that had been open for a while when a relay last wrote the checkpoint. $1 slot.
SELECT pg_snapshot_xip((notes #>> '{snapshots,pending}')::pg_snapshot)::xid::text FROM walpost.checkpoint
WHERE slot_name = $1::text AND notes -> 'snapshots' @> jsonb_build_object('epoch', epoch, 'pending_lsn', pending_lsn)

-- name: parked_queues
-- Returns whether any message is parked, and whether a whole table has a queue, which begins with its gap if it has
-- one. $1 slots, $2 the topic of that queue.
SELECT EXISTS (SELECT FROM walpost.parked_messages WHERE slot_name = ANY ($1::text[])),
       EXISTS (SELECT FROM walpost.parked_messages WHERE slot_name = ANY ($1::text[]) AND topic = $2::text)

-- name: end_of_wal
-- Every transaction that is visible now has its commit before this position.
SELECT pg_current_wal_insert_lsn()::text

-- name: topics
-- Counts the rows with the ids $1 by their topics.
SELECT topic, count(*) FROM (SELECT (row_topic)::text FROM outbox_messages WHERE has_listed_id) listed (topic)
WHERE topic IS NOT NULL GROUP BY 1

-- name: shown_rows
-- Describes the rows with the ids $1, with the fields of `ShownRow`.
SELECT json_build_object('id', row_id::text, 'key', left(row_key, 200), 'event_type', left(row_event_type, 200),
                         'topic', (row_topic)::text)::text
FROM outbox_messages WHERE has_listed_id ORDER BY ordering
