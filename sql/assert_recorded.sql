-- For an application's own tests: asserts that a row was written to the outbox, without Kafka and without walpost. Load
-- it into the test database, beside the outbox table. PostgreSQL 14 to 19.
--
-- At the end of a test, on the connection that the tested code has used; its transaction need not be committed:
--
--     SELECT assert_recorded('{"event_type": "OrderPaid", "aggregate_id": "4711", "payload": {"total_cents": 1999}}');
--
-- The members are columns of the table; of the payload those that are named have to be there, others may be. A failure
-- is an error that lists what the outbox holds, and it ends the transaction: let this be the last statement. It goes by
-- all rows that the connection sees, so a test begins with an empty outbox, or rolls back what it writes.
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
    -- By place, which in a test's table is the order of writing, whatever the columns are.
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
