-- The default outbox table with daily partitions. Old days are dropped as a whole, which needs no DELETE and no vacuum.
-- walpost recognizes the table by its comment. Create it with `walpost setup --create-table --partition-by day`, or with
-- that command's --print, which add the first partitions. Without them, every insert fails.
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
    created_at     timestamptz NOT NULL DEFAULT now(),              -- selects the partition; keep the default
    inserted_by    bigint NOT NULL DEFAULT pg_current_xact_id()::text::bigint,
    PRIMARY KEY (id, created_at)
) PARTITION BY RANGE (created_at);
COMMENT ON TABLE outbox_messages IS 'walpost: a partition for each day';
CREATE INDEX ON outbox_messages USING brin (inserted_by int8_minmax_multi_ops (values_per_range = 8), created_at) WITH (autosummarize = on);
