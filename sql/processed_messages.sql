-- Tracks the messages that a consumer has processed. Load it as a migration into the consumer's own database, not the
-- outbox's. It can be loaded twice, and works on PostgreSQL 14 to 19.
--
-- Call first_time() at the start of the transaction that does the work:
--
--     SELECT first_time('billing', '53f6dcd7-3ace-44c9-a1af-81c605b524c6');
--
-- If it returns true, do the work and commit. If it returns false, the work was already done, so commit and continue
-- with the next record. A rollback discards the entry together with the work, so the message can be processed again.
-- 'billing' names the work that must happen once. Keep the name if you rename the consumer group, and change it to
-- process everything again.
--
-- The second argument is the header "id". Spring Cloud Stream overwrites that header, so rename it with headers.id.
--
-- After a rebalance, two consumers may briefly hold the same records. The second one waits in the function until the
-- first one's transaction has ended, and then gets the correct result. At REPEATABLE READ and above, it gets error
-- 40001 instead, and must retry.

-- Deduplication by id stores one row for each message. A message is not processed twice as long as its row is kept.
CREATE TABLE IF NOT EXISTS processed_messages (
    message_id   uuid NOT NULL,        -- header "id"; use text here and below if the ids are not UUIDs
    consumer     text NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (message_id, consumer)
);

-- Deduplication by token stores one row for each key, with its last token. That is smaller if keys have many messages,
-- but guarantees less. A message is processed again if it arrives:
-- - without a token, because `walpost recover` or `replay` published it from the table (header "origin");
-- - with a new token, after a failover, a restore or an accepted gap, or because its row was inserted again manually.
--
-- If that is not acceptable, deduplicate by id. Never use tokens if several outboxes write the same keys to one topic,
-- because their tokens are not comparable and messages would be lost.
CREATE TABLE IF NOT EXISTS processed_tokens (
    consumer     text NOT NULL,
    topic        text NOT NULL,
    partition    integer NOT NULL,     -- adding partitions moves a key, while its older records stay
    key          text NOT NULL,
    token        text COLLATE "C" NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (consumer, topic, partition, key)
) WITH (fillfactor = 80);              -- free space lets an update avoid the index

-- Records a message, and returns whether this consumer sees it for the first time. Given the last four arguments, it
-- deduplicates by token. It uses the id if the record has no token or no key, because such a record is not ordered.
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

-- Delete old rows periodically, for example once a day. Keep them for longer than records stay in the topic, which a
-- group may have to reread, and for longer than rows stay in the outbox, from which `walpost recover` may republish
-- them. A daily scan costs less than maintaining an index at every insert.
--
--     DELETE FROM processed_messages WHERE processed_at < now() - interval '30 days';
--     DELETE FROM processed_tokens WHERE processed_at < now() - interval '30 days';
