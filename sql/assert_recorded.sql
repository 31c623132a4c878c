-- assert_recorded() lets an application's tests assert that a row was written to the outbox, without Kafka or walpost.
-- Load it into the test database that contains the outbox table. It works on PostgreSQL 14 to 19.
--
-- Call it at the end of a test, on the connection that the tested code used. The transaction need not be committed:
--
--     SELECT assert_recorded('{"event_type": "OrderPaid", "aggregate_id": "4711", "payload": {"total_cents": 1999}}');
--
-- The fields are columns of the table. The payload must contain the given fields, and may contain others. A failure
-- raises an error that lists the outbox's rows and aborts the transaction, so make this the last statement. The
-- function counts all rows that the connection sees, so a test must start with an empty outbox, or roll back its
-- writes.
--
--     SELECT assert_recorded('{"event_type": "OrderPaid"}', times => 2);
--     SELECT assert_recorded('{}', times => 0);  -- nothing at all was recorded
CREATE OR REPLACE FUNCTION assert_recorded(
    expected jsonb,
    times    integer DEFAULT 1,
    outbox   text DEFAULT 'outbox_messages'
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    alike bigint;
    total bigint;
    rows  text;
BEGIN
    EXECUTE format('SELECT count(*) FILTER (WHERE to_jsonb(o) @> $1), count(*) FROM %s o', outbox::regclass)
    INTO alike, total USING expected;
    IF alike = times THEN
        RETURN;
    END IF;
    -- In a test's table, the physical order is the order of insertion, regardless of the columns.
    EXECUTE format($list$
        SELECT string_agg(E'\n  ' || row, '') FROM (
            SELECT (to_jsonb(o) - '{id,message_id,created_at}'::text[])::text AS row
            FROM %s o ORDER BY ctid DESC LIMIT 20) last
        $list$, outbox::regclass)
    INTO rows;
    RAISE EXCEPTION USING
        ERRCODE = 'assert_failure',
        MESSAGE = format('%s: rows like %s: %s, expected: %s, all rows: %s%s', outbox, expected, alike, times, total,
            CASE WHEN total > 20 THEN ', the last 20:' WHEN total > 0 THEN ', the last first:' END || rows);
END
$$;
