-- The default outbox table with a ring of eight partitions. A sequence names the partition that receives new rows. The
-- relay advances it and empties old partitions, which needs no DELETE and no vacuum. Without a relay, one partition grows.
-- `walpost setup --create-table --partition-by ring` replaces the names.
CREATE SEQUENCE outbox_messages_ring MINVALUE 0;
CREATE TABLE outbox_messages (
    id             bigserial,
    message_id     uuid NOT NULL                                    -- header "id"; no unique index spans partitions
                   DEFAULT (lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0')
                            || '7' || substr(gen_random_uuid()::text, 16))::uuid,
    aggregate_type text NOT NULL,
    aggregate_id   text NOT NULL,
    event_type     text NOT NULL,
    topic          text,
    payload        jsonb,
    headers        jsonb NOT NULL DEFAULT '{}',
    created_at     timestamptz NOT NULL DEFAULT now(),
    inserted_by    bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    ring_part      smallint NOT NULL                                -- selects the partition; keep the default
                   DEFAULT coalesce(pg_sequence_last_value('outbox_messages_ring'), 0) & 7,
    PRIMARY KEY (id, ring_part)
) PARTITION BY RANGE (ring_part);
ALTER SEQUENCE outbox_messages_ring OWNED BY outbox_messages.ring_part;
CREATE INDEX ON outbox_messages USING brin (inserted_by int8_minmax_multi_ops (values_per_range = 8), created_at)
    WITH (autosummarize = on);
CREATE TABLE outbox_messages_r0 PARTITION OF outbox_messages FOR VALUES FROM (MINVALUE) TO (1);
CREATE TABLE outbox_messages_r1 PARTITION OF outbox_messages FOR VALUES FROM (1) TO (2);
CREATE TABLE outbox_messages_r2 PARTITION OF outbox_messages FOR VALUES FROM (2) TO (3);
CREATE TABLE outbox_messages_r3 PARTITION OF outbox_messages FOR VALUES FROM (3) TO (4);
CREATE TABLE outbox_messages_r4 PARTITION OF outbox_messages FOR VALUES FROM (4) TO (5);
CREATE TABLE outbox_messages_r5 PARTITION OF outbox_messages FOR VALUES FROM (5) TO (6);
CREATE TABLE outbox_messages_r6 PARTITION OF outbox_messages FOR VALUES FROM (6) TO (7);
CREATE TABLE outbox_messages_r7 PARTITION OF outbox_messages FOR VALUES FROM (7) TO (MAXVALUE);
-- Every insert reads the sequence. USAGE would also let every role advance it.
GRANT SELECT ON SEQUENCE outbox_messages_ring TO PUBLIC;
