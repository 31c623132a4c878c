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
-- The trigger of sql/122_reject_updates.sql, which makes the application insert each event in its final form.
CREATE OR REPLACE FUNCTION outbox_messages_reject_update() RETURNS trigger LANGUAGE plpgsql AS $walpost_function$
DECLARE
    own_id  bigint := pg_current_xact_id()::text::bigint;
    old_row jsonb;
    changed text;
BEGIN
    -- xmin has 32 bits, and may belong to a savepoint. The status of an id that has wrapped around cannot be read.
    BEGIN
        IF pg_xact_status((own_id + ((OLD.xmin::text::bigint - own_id) & 4294967295))::text::xid8) = 'in progress' THEN
            old_row := to_jsonb(OLD);
        END IF;
    EXCEPTION WHEN invalid_parameter_value THEN NULL;
    END;
    -- An update also gives an older row this transaction's xmin. Only inserted_by can then tell the rows apart.
    IF old_row IS NULL THEN
        PERFORM set_config('walpost.has_updated_older_row', 'on', true);
    ELSIF coalesce(old_row ->> 'inserted_by' = own_id::text,
                   current_setting('walpost.has_updated_older_row', true) IS DISTINCT FROM 'on') THEN
        SELECT string_agg(key, ', ') INTO changed FROM jsonb_each(to_jsonb(NEW) - TG_ARGV) WHERE value <> old_row -> key;
    END IF;
    IF changed IS NOT NULL THEN
        RAISE check_violation USING
            MESSAGE = 'cannot change ' || changed || ' of a row of ' || TG_TABLE_NAME || ' in the transaction that inserted it',
            DETAIL = 'walpost publishes a row as it was inserted, so consumers would not receive this change.',
            HINT = 'Insert the event in its final form. To exempt unpublished columns, run walpost setup --install reject-updates.';
    END IF;
    RETURN NULL;
END $walpost_function$;
-- The arguments are the columns that may change. The condition spares the updates of older rows a call of the function.
CREATE OR REPLACE TRIGGER walpost_reject_update AFTER UPDATE ON outbox_messages FOR EACH ROW
    WHEN (age(OLD.xmin) <= 0 OR set_config('walpost.has_updated_older_row', 'on', true) IS NULL)
    EXECUTE FUNCTION outbox_messages_reject_update('published_at', 'available_at');
