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
END IF; END $walpost_table$;
