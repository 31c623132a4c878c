-- The outbox table of the preset "debezium", with the default columns of Debezium's outbox event router.
DO $walpost_table$ BEGIN IF to_regclass('outbox_messages') IS NULL THEN
CREATE TABLE outbox_messages (
    id            uuid PRIMARY KEY -- time-ordered (version 7), because an index on random UUIDs multiplies the WAL
                  DEFAULT (lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0')
                           || '7' || substr(gen_random_uuid()::text, 16))::uuid,
    aggregatetype varchar(255) NOT NULL,
    aggregateid   varchar(255) NOT NULL,
    type          varchar(255) NOT NULL,
    payload       jsonb,
    walpost_order timestamptz NOT NULL DEFAULT clock_timestamp() -- orders the rows of a recovery; keep the default
);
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
END IF; END $walpost_table$;
