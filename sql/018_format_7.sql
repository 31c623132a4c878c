-- The additions of format 7. Run this after 015. A relay of format 6 ignores them, and keeps publishing.

-- The start time of the server on which a relay last used the checkpoint. A copy of that server has another.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS server_started_at timestamptz;

-- The topics to which an outbox has published.
CREATE TABLE IF NOT EXISTS walpost.topics (
    outbox     text NOT NULL,    -- the setting postgres.slot
    topic      text NOT NULL,
    topic_id   text NOT NULL,    -- the cluster's id and Kafka's id of the topic, which changes if the topic is recreated
    partitions integer NOT NULL CHECK (partitions > 0), -- keys are hashed over this many, even if the topic has more
    PRIMARY KEY (outbox, topic)
);

UPDATE walpost.schema_version SET format = 7 WHERE format < 7;
