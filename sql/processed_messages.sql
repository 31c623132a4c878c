-- What a consumer has processed: for the consumer's own database, not for the outbox's. Load it as a migration; it may
-- be loaded twice. PostgreSQL 14 to 19.
--
-- First of all in the transaction that does the work:
--
--     SELECT first_time('billing', '53f6dcd7-3ace-44c9-a1af-81c605b524c6');
--
-- True: do the work and commit. False: it is done; commit, and go on with the next record. A rollback forgets the
-- message with the work, so that it may come again. 'billing' names the work that must happen once: it stays when the
-- consumer group is renamed, and changes when everything is to be processed again.
--
-- After a rebalance two consumers may hold the same records for a moment. The second one waits here until the first
-- one's transaction has ended, and gets the right answer. At REPEATABLE READ and above it gets error 40001 instead: try
-- again.

-- By id: one row for each message. Nothing is processed twice for as long as its row is kept.
CREATE TABLE IF NOT EXISTS processed_messages (
    message_id   uuid NOT NULL,        -- header "id"; text here and below, where the outbox has no uuids
    consumer     text NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (message_id, consumer)
);

-- By token: one row for each key, with the last token. Smaller where keys have many messages, and it promises less:
-- what was processed by token is processed again when it comes once more
--   - without a token: `walpost recover` or `replay` published it from the table (header "origin");
--   - with a new token: after a failover, a restore or an accepted gap, or because its row was inserted again by hand.
-- Writing both tables for each message would close that, and processed_messages alone does too: whoever needs it goes
-- by id. Never by token where several outboxes write the same keys to one topic: their tokens do not compare, and
-- messages are lost.
CREATE TABLE IF NOT EXISTS processed_tokens (
    consumer     text NOT NULL,
    topic        text NOT NULL,
    partition    integer NOT NULL,     -- when partitions are added, a key moves, and leaves older records behind
    key          text NOT NULL,
    token        text COLLATE "C" NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (consumer, topic, partition, key)
) WITH (fillfactor = 80);              -- room on each page, so that an update leaves the index alone

-- Whether this consumer sees the message for the first time; remembers it. With the last four arguments it goes by
-- token, but by id where the record has no token or no key: such records have no place in the order of a key.
CREATE OR REPLACE FUNCTION first_time(
    of_consumer  text,
    id           uuid,
    of_topic     text DEFAULT NULL,
    of_partition integer DEFAULT NULL,
    of_key       text DEFAULT NULL,
    new_token    text DEFAULT NULL
) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF new_token IS NULL OR coalesce(of_key, '') = '' THEN
        INSERT INTO processed_messages (message_id, consumer) VALUES (id, of_consumer) ON CONFLICT DO NOTHING;
    ELSE
        INSERT INTO processed_tokens AS known (consumer, topic, partition, key, token)
        VALUES (of_consumer, of_topic, of_partition, of_key, new_token)
        ON CONFLICT (consumer, topic, partition, key) DO UPDATE SET token = excluded.token, processed_at = now()
        WHERE known.token < excluded.token;
    END IF;
    RETURN FOUND;
END
$$;

-- Once a day, say. Keep rows for longer than records stay in the topic (a group may have to read it from the beginning)
-- and than rows stay in the outbox (`walpost recover` may publish them again). A scan a day costs less than an index at
-- every insert.
--
--     DELETE FROM processed_messages WHERE processed_at < now() - interval '30 days';
--     DELETE FROM processed_tokens WHERE processed_at < now() - interval '30 days';
