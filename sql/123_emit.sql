-- walpost.emit() publishes an event without a table, and returns its message_id. The event is written only to the WAL,
-- and is committed or rolled back with the caller's transaction.
--
--   SELECT walpost.emit('order', '4711', 'OrderPlaced', '{"id": 4711}');
--
-- Such an event cannot be read again. Neither `recover` nor `replay` finds it, and if the slot is lost, so are the
-- events that it had not sent. `walpost setup` replaces message_prefix with the configured prefix.
--
-- The caller needs USAGE on schema walpost and EXECUTE on pg_logical_emit_message.
CREATE OR REPLACE FUNCTION walpost.emit(
    aggregate_type text,
    aggregate_id   text,
    event_type     text,
    payload        jsonb,
    headers        jsonb DEFAULT '{}',
    topic          text DEFAULT NULL
) RETURNS uuid
LANGUAGE plpgsql VOLATILE SECURITY INVOKER
AS $walpost_emit$
DECLARE
    id uuid := pg_catalog.gen_random_uuid();
BEGIN
    PERFORM pg_catalog.pg_logical_emit_message(true, 'message_prefix', pg_catalog.json_build_object(
        'message_id', id, 'aggregate_type', aggregate_type, 'aggregate_id', aggregate_id, 'event_type', event_type,
        'topic', topic, 'payload', payload, 'headers', headers, 'created_at', pg_catalog.clock_timestamp())::text);
    RETURN id;
END
$walpost_emit$;
