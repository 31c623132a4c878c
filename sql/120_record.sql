-- walpost.record() writes one message to the outbox, in the caller's transaction, and returns its message_id:
--
--   SELECT walpost.record('order', '4711', 'OrderPlaced', '{"id": 4711}', strict => true);
--
-- With strict, the function fails if the transaction has written nothing before the call. That usually means that each
-- statement commits by itself, or that the business change comes later or on another connection, so call the function
-- after the change. Any write satisfies the check, including a row lock, another message, or a write that was rolled
-- back to a savepoint.
--
-- traceparent becomes a header, and takes precedence over a field of headers with the same name. An empty value is
-- ignored.
--
-- With available_at, the message waits in the table of sql/125_scheduled.sql until that time.
--
-- The caller needs USAGE on the schema walpost and INSERT on the table that receives the message.
-- The function avoids RETURNING, which would also need SELECT. If a column is a serial, the caller also needs USAGE on
-- its sequence.
--
-- The function does not set search_path, because that would also apply to the table's triggers. Instead, every name is
-- qualified. The parameters can be named like the columns, because VALUES has no columns in scope. ON CONFLICT and
-- RETURNING would make the names ambiguous.
--
-- Up to release 0.8.0, the function lacked available_at. Both forms together would make every call ambiguous, so the block
-- replaces the earlier one atomically, and passes on its owner and privileges.
DO $walpost_install$
DECLARE
    earlier  oid := to_regprocedure('walpost.record(text, text, text, jsonb, jsonb, text, text, boolean, uuid)');
    present  text := 'walpost.record(text, text, text, jsonb, jsonb, text, text, boolean, uuid, timestamptz)';
    inherits boolean := to_regprocedure(present) IS NULL;
    command  text;
BEGIN
CREATE OR REPLACE FUNCTION walpost.record(
    aggregate_type text,
    aggregate_id   text,
    event_type     text,
    payload        jsonb,
    headers        jsonb DEFAULT '{}',
    topic          text DEFAULT NULL,
    traceparent    text DEFAULT NULL,
    strict         boolean DEFAULT false,
    message_id     uuid DEFAULT NULL,
    available_at   timestamptz DEFAULT NULL
) RETURNS uuid
LANGUAGE plpgsql VOLATILE SECURITY INVOKER
AS $walpost_record$
BEGIN
    -- The insert below assigns a transaction id itself, so this comes first.
    IF strict AND pg_catalog.pg_current_xact_id_if_assigned() IS NULL THEN
        RAISE EXCEPTION USING
            ERRCODE = 'no_active_sql_transaction',
            MESSAGE = 'the message has no accompanying change: this transaction has written nothing before it',
            HINT = 'Call walpost.record() after the change that it reports, in the same transaction: '
                   'BEGIN, the change, walpost.record(), COMMIT. Is auto-commit on, or has an ORM not flushed?';
    END IF;
    headers := COALESCE(headers, '{}');
    IF pg_catalog.jsonb_typeof(headers) OPERATOR(pg_catalog.<>) 'object' THEN
        RAISE EXCEPTION USING
            ERRCODE = 'invalid_parameter_value',
            MESSAGE = pg_catalog.format('headers must be a JSON object, not %s', pg_catalog.jsonb_typeof(headers)),
            HINT = 'Each field becomes a record header. PHP encodes an empty array as [], so cast it to an object.';
    END IF;
    IF traceparent OPERATOR(pg_catalog.<>) '' THEN
        headers := pg_catalog.jsonb_set(headers, '{traceparent}', pg_catalog.to_jsonb(traceparent));
    END IF;
    -- This is a time-ordered UUID, like the column's default.
    message_id := COALESCE(message_id, pg_catalog.concat(
        pg_catalog.lpad(pg_catalog.to_hex(
            (pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) OPERATOR(pg_catalog.*) 1000)::bigint), 12, '0'),
        '7', pg_catalog.substr(pg_catalog.gen_random_uuid()::pg_catalog.text, 16))::pg_catalog.uuid);
    IF available_at IS NULL THEN
        INSERT INTO outbox_messages (message_id, aggregate_type, aggregate_id, event_type, topic, payload, headers)
        VALUES (message_id, aggregate_type, aggregate_id, event_type, topic, payload, headers);
    ELSIF pg_catalog.to_regclass('outbox_messages_scheduled') IS NULL THEN
        RAISE undefined_table USING MESSAGE = 'available_at needs the table of scheduled events, which does not exist',
            HINT = 'Run walpost setup --install scheduled as the owner of the outbox.';
    ELSE
        INSERT INTO outbox_messages_scheduled (message_id, aggregate_type, aggregate_id, event_type, topic, payload, headers, available_at)
        VALUES (message_id, aggregate_type, aggregate_id, event_type, topic, payload, headers, available_at);
    END IF;
    RETURN message_id;
END
$walpost_record$;
    IF earlier IS NULL THEN RETURN; END IF;
    IF inherits THEN
        EXECUTE 'ALTER FUNCTION ' || present || ' OWNER TO ' || (SELECT proowner::regrole FROM pg_proc WHERE oid = earlier);
    END IF;
    FOR command IN
        SELECT CASE p.oid WHEN earlier THEN 'GRANT EXECUTE ON FUNCTION ' || present || ' TO '
                          ELSE 'REVOKE ALL ON FUNCTION ' || present || ' FROM ' END
            || CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            || CASE WHEN p.oid = earlier AND is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
        FROM pg_proc p, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE inherits AND p.oid IN (earlier, present::regprocedure) ORDER BY p.oid = earlier
    LOOP
        EXECUTE command;
    END LOOP;
    -- Dropping the function would fail a call that has just begun, and is refused if a view uses it. It only has to be
    -- dropped if an old migration has created it again.
    IF to_regproc('walpost.record_0_8') IS NULL THEN
        EXECUTE 'ALTER FUNCTION ' || earlier::regprocedure || ' RENAME TO record_0_8';
    ELSE
        EXECUTE 'DROP FUNCTION ' || earlier::regprocedure;
    END IF;
END
$walpost_install$;

-- walpost.cancel() deletes a message that is waiting for its available_at, and returns whether it came in time. If the
-- result is true and the transaction commits, the message is never published. The result is false if the message has been
-- released, was cancelled before, or has never waited. The caller needs SELECT and DELETE on the table of scheduled events.
CREATE OR REPLACE FUNCTION walpost.cancel(message_id uuid) RETURNS boolean
LANGUAGE plpgsql VOLATILE SECURITY INVOKER
AS $walpost_cancel$
BEGIN
    DELETE FROM outbox_messages_scheduled waiting WHERE waiting.message_id OPERATOR(pg_catalog.=) $1::pg_catalog.uuid;
    RETURN FOUND;
END
$walpost_cancel$;
