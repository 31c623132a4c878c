-- name: before
-- Returns the last id in walpost.unsent_messages, and the message ids of the parked messages that a request will select.
-- $1 slots, $2 the ids, $3 whether it selects all undecided messages.
SELECT json_build_object(
    'last_unsent', (SELECT coalesce(max(id), 0) FROM walpost.unsent_messages),
    'message_ids', (
        SELECT coalesce(json_object_agg(id, message_id), '{}') FROM walpost.parked_messages
        WHERE (slot_name = ANY ($1::text[])) IS TRUE AND (id = ANY ($2::int8[]) OR $3::bool AND state = 'parked')))::text

-- name: discarded
-- Counts the messages that were discarded since. $1 outbox, $2 that last id, $3 their message ids.
SELECT count(*) FROM walpost.unsent_messages
WHERE id > $2::int8 AND outbox = $1::text AND outcome = 'discarded' AND message_id IN (SELECT unnest($3::text[]))
