-- The additions of format 7. Run this after 015. A relay of format 6 ignores them, and keeps publishing.

-- The start time of the server on which a relay last used the checkpoint. A copy of that server has another.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS server_started_at timestamptz;

-- The last restore that has kept the timeline: when a relay noticed it, what that relay had been streaming, and the
-- position and the time of the checkpoint that came back.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS rewound_at timestamptz,
    ADD COLUMN IF NOT EXISTS rewound_timeline bigint, ADD COLUMN IF NOT EXISTS rewound_epoch bigint,
    ADD COLUMN IF NOT EXISTS rewound_to pg_lsn, ADD COLUMN IF NOT EXISTS rewound_to_time timestamptz;

-- When a relay last advanced confirmed_lsn. A recovery leaves the rows that fell due afterwards to the release.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS confirmed_at timestamptz DEFAULT now();

-- The topics to which an outbox has published.
CREATE TABLE IF NOT EXISTS walpost.topics (
    outbox            text NOT NULL,                   -- the setting postgres.slot
    topic             text NOT NULL,
    topic_id          text NOT NULL,                   -- Kafka's id, which reveals a recreated topic; empty if unknown
    partitions        integer CHECK (partitions > 0),  -- keys are hashed over this many; null until a relay has looked
    former_partitions integer[] NOT NULL DEFAULT '{}', -- the earlier values, under which `walpost find` searches too
    PRIMARY KEY (outbox, topic)
);

-- The columns that each table with a definition has or has had, so that a migration changes no record unnoticed.
CREATE TABLE IF NOT EXISTS walpost.columns (
    outbox       text NOT NULL,
    table_oid    oid NOT NULL,      -- as in walpost.definitions
    name         text NOT NULL,
    number       smallint NOT NULL, -- the attribute number, by which a renamed column is followed
    former_names text[] NOT NULL,
    is_dropped   boolean NOT NULL,
    is_new       boolean NOT NULL,  -- whether it was added after the mapping had been stored
    has_value    boolean,           -- whether a row has had a value in it; null if that is not watched
    PRIMARY KEY (outbox, table_oid, name)
);

-- Carries the reports of sql/122_report_updates.sql into the WAL. Each is deleted at once, so the table is always empty.
-- Only the owner of an outbox may write to it, so the privileges that defaults have granted are revoked.
DO $walpost$
DECLARE grantee text;
BEGIN
    IF to_regclass('walpost.updated_rows') IS NOT NULL THEN RETURN; END IF;
    CREATE TABLE walpost.updated_rows (
        id            uuid PRIMARY KEY DEFAULT gen_random_uuid(), -- lets a publication of all tables stream the deletion
        table_oids    oid[] NOT NULL,  -- the row's table and its partitioned ancestors
        columns       text[] NOT NULL,
        old_row       text,            -- null if the row is too large
        new_row       text,
        omitted_by    text[] NOT NULL, -- the publications whose row filter rejects the new row
        changes_shard boolean NOT NULL
    );
    FOR grantee IN
        SELECT DISTINCT CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE acl.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) acl WHERE c.oid = 'walpost.updated_rows'::regclass AND acl.grantee <> c.relowner
    LOOP
        EXECUTE 'REVOKE ALL ON TABLE walpost.updated_rows FROM ' || grantee;
    END LOOP;
    -- A role that makes dumps must be able to read every table.
    FOR grantee IN
        SELECT CASE acl.grantee WHEN 0 THEN 'PUBLIC' ELSE acl.grantee::regrole::text END
        FROM pg_class c, aclexplode(c.relacl) acl WHERE c.oid = 'walpost.parked_messages'::regclass AND acl.privilege_type = 'SELECT'
    LOOP
        EXECUTE 'GRANT SELECT ON TABLE walpost.updated_rows TO ' || grantee;
    END LOOP;
END $walpost$;

UPDATE walpost.schema_version SET format = 7 WHERE format < 7;
