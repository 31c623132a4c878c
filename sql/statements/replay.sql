-- name: replayed_rows
-- The ids of published rows that are chosen, and of those that came after them for the same keys, in their order. $1 horizon. Put in
-- are outbox_messages, row_id, row_message_id, row_key (what has an order of its own), is_earlier, among_them (what the publication
-- passes), chosen, and followed: whether later ones are wanted.
--
-- Without the later ones a topic would end with an old state of the key. So they come also where it is not known yet that they are
-- in Kafka: then they repeat. Ages are compared as in `rows_at_risk` of catalog.sql.
WITH ours AS (
    SELECT row_id AS id, row_key AS key, age(xmin) NOT BETWEEN -100000000 AND age($1::text::xid8::xid) AND (chosen) AS is_chosen
    FROM outbox_messages
    WHERE NOT (is_earlier) AND (among_them)
      AND coalesce(row_message_id::text, row_id::text) NOT IN (SELECT message_id FROM walpost.parked_messages)
), marked AS (
    SELECT id, is_chosen OR followed AND bool_or(is_chosen) OVER (PARTITION BY key ORDER BY id) AS is_wanted
    FROM ours
)
SELECT id::int8 FROM marked WHERE is_wanted ORDER BY id
