-- The additions of format 7. Run this after 015. A relay of format 6 ignores them, and keeps publishing.

-- The start time of the server on which a relay last used the checkpoint. A copy of that server has another.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS server_started_at timestamptz;

-- The last restore that has kept the timeline: when a relay noticed it, what that relay had been streaming, and the
-- position and the time of the checkpoint that came back.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS rewound_at timestamptz,
    ADD COLUMN IF NOT EXISTS rewound_timeline bigint, ADD COLUMN IF NOT EXISTS rewound_epoch bigint,
    ADD COLUMN IF NOT EXISTS rewound_to pg_lsn, ADD COLUMN IF NOT EXISTS rewound_to_time timestamptz;

-- The topics to which an outbox has published.
CREATE TABLE IF NOT EXISTS walpost.topics (
    outbox            text NOT NULL,                   -- the setting postgres.slot
    topic             text NOT NULL,
    topic_id          text NOT NULL,                   -- Kafka's id, which reveals a recreated topic; empty if unknown
    partitions        integer CHECK (partitions > 0),  -- keys are hashed over this many; null until a relay has looked
    former_partitions integer[] NOT NULL DEFAULT '{}', -- the earlier values, under which `walpost find` searches too
    PRIMARY KEY (outbox, topic)
);

UPDATE walpost.schema_version SET format = 7 WHERE format < 7;
