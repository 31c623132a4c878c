-- Limits the payload's size in bytes as text, which is the form that Kafka receives. A topic accepts 1 MB per record
-- unless its max.message.bytes differs. A larger message can only be parked, which blocks its key. With this
-- constraint, the writer gets error 23514 (check_violation) instead. 900000 leaves space for the key and the headers.
--
-- The broker measures after compression, so the constraint rejects some payloads that would fit. text and json know
-- their length, but a jsonb is converted to text at each insert, which takes about ten microseconds per kilobyte. For a
-- bytea, use payload::bytea, because its text is twice as long.
--
-- NOT VALID checks only new rows, so the table is locked only briefly.
ALTER TABLE outbox_messages ADD CONSTRAINT outbox_messages_payload_limit
    CHECK (octet_length(payload::text) <= 900000) NOT VALID;
