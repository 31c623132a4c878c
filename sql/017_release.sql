-- The functions by which a due event is inserted into the outbox. They serve both the rows that wait in the outbox itself
-- (016) and those of a scheduled table (125). They run with the caller's privileges.

-- Lists the columns of an outbox, each with the expression from which a released row gets its value. A column without an
-- expression gets its default. Recovery, pruning and partitions expect sequence ids, transaction ids and the creation
-- time to describe the insert that publishes the event.
CREATE OR REPLACE FUNCTION walpost.released_columns(outbox regclass, created_at name)
RETURNS TABLE (attname name, source text)
LANGUAGE sql STABLE
AS $walpost_columns$
    SELECT a.attname, CASE
        WHEN a.attidentity <> '' OR a.attgenerated <> '' THEN NULL
        WHEN is_number AND default_value ~ '(nextval|pg_sequence_last_value|pg_current_xact_id|txid_current)[(]' THEN NULL
        WHEN default_value = 'clock_timestamp()' THEN NULL
        WHEN a.attname = $2 AND is_time THEN 'now()'
        WHEN a.attname = $2 AND default_value IS NOT NULL THEN NULL
        WHEN a.attnum = ANY (p.partattrs) AND is_time AND default_value IS NOT NULL THEN NULL
        ELSE quote_ident(a.attname)
    END
    FROM pg_attribute a
    JOIN pg_type t ON t.oid = a.atttypid
    LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
    LEFT JOIN pg_partitioned_table p ON p.partrelid = a.attrelid,
    LATERAL (SELECT coalesce(nullif(t.typbasetype, 0), t.oid)::regtype AS base_type,
                    pg_get_expr(d.adbin, d.adrelid) AS default_value) definition,
    LATERAL (SELECT base_type = ANY ('{int2, int4, int8, numeric, xid8}'::regtype[]) AS is_number,
                    base_type = ANY ('{date, timestamp, timestamptz}'::regtype[]) AS is_time) kind
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped
$walpost_columns$;

-- Lists the expressions that replace those of released_columns if a check compares the due time with the creation time. The
-- due time then becomes the present, just after the creation. Rounding must not put it into the future, where the row
-- would look as if it could still be cancelled.
CREATE OR REPLACE FUNCTION walpost.checked_times(outbox regclass, created_at name, due_at name)
RETURNS TABLE (attname name, checked_source text)
LANGUAGE sql STABLE
AS $walpost_times$
    WITH times AS (
        SELECT array_agg(attnum) AS numbers, bool_or(atttypmod BETWEEN 0 AND 5) AS are_rounded FROM pg_attribute
        WHERE attrelid = $1 AND attname IN ($2, $3) AND attgenerated = '' AND atttypid = ANY ('{timestamp, timestamptz}'::regtype[])
    )
    SELECT column_name, CASE WHEN are_rounded THEN rounded ELSE exact END
    FROM times, (VALUES ($2, 'now()', 'date_trunc(''second'', now()) - interval ''1 s'''),
                        ($3, 'now() + interval ''1 microsecond''', 'date_trunc(''second'', now())'))
         sources (column_name, exact, rounded)
    WHERE cardinality(numbers) = 2
      AND EXISTS (SELECT FROM pg_constraint WHERE conrelid = $1 AND contype = 'c' AND conkey @> numbers)
$walpost_times$;

-- Counts this transaction's inserts into the child tables of an outbox. A trigger that routes a row there skips the insert
-- into the parent.
CREATE OR REPLACE FUNCTION walpost.routed_rows(outbox regclass) RETURNS bigint
LANGUAGE sql VOLATILE
AS $walpost_routed$
    WITH RECURSIVE family (oid) AS (
        SELECT oid FROM pg_class WHERE oid = $1 AND relkind = 'r'
        UNION ALL SELECT inhrelid FROM pg_inherits JOIN family ON inhparent = family.oid
    )
    SELECT coalesce(sum(pg_stat_get_xact_tuples_inserted(oid)), 0)::bigint FROM family WHERE oid <> $1
$walpost_routed$;

-- Fails unless a release has inserted every row that it has deleted. routed_before is the result of routed_rows before it.
CREATE OR REPLACE FUNCTION walpost.require_inserts(outbox regclass, deleted bigint, inserted bigint, routed_before bigint)
RETURNS boolean
LANGUAGE plpgsql VOLATILE
AS $walpost_inserts$
BEGIN
    IF inserted < deleted AND inserted + walpost.routed_rows(outbox) - routed_before < deleted THEN
        RAISE 'a BEFORE INSERT trigger of % has skipped the row', outbox;
    END IF;
    RETURN true;
END
$walpost_inserts$;

-- Returns when a rejected row is tried again. The pause is as long as the row is overdue, so it doubles without a counter.
CREATE OR REPLACE FUNCTION walpost.release_retry_time(due_at timestamptz) RETURNS timestamptz
LANGUAGE sql STABLE
AS $walpost_retry$
    SELECT now() + greatest(interval '5 s', now() - greatest($1, now() - interval '5 min'))
$walpost_retry$;

-- Releases up to 1,000 rows, and returns their number. A row that the outbox rejects holds up no other. That includes a
-- row whose insert a trigger skips, and one whose insert waits for a lock.
--
-- lock_batch returns an array with the ctids of up to $1 due rows. move_rows inserts the events of the ctids $1 into the
-- outbox, and its row count is their number. reject_row stores the error message $2 for the only ctid in $1.
--
-- The function sets walpost.batch_was_full until the end of the transaction, which says whether more rows may be ready.
CREATE OR REPLACE FUNCTION walpost.release_batch(lock_batch text, move_rows text, reject_row text) RETURNS integer
LANGUAGE plpgsql VOLATILE
-- This is below the default deadlock_timeout, so that the release gives way to a migration.
SET lock_timeout = '500ms'
AS $walpost_batch$
DECLARE
    batch_size     CONSTANT integer := 1000;
    lock_waits_max CONSTANT integer := 40;
    batch        tid[];
    attempt      tid[];
    attempt_size integer := batch_size;
    finished     integer := 0;
    moved        integer;
    released     integer := 0;
    unrecorded   integer := 0;
    lock_waits   integer := 0;
BEGIN
    -- A deferred constraint would fail at the commit, where one row would stop all others.
    SET CONSTRAINTS ALL IMMEDIATE;

    -- The first attempt moves the whole batch. After a failure, the attempts begin with one row and double in size,
    -- which finds the rejected rows with few subtransactions.
    WHILE lock_waits < lock_waits_max LOOP
        BEGIN
            -- Locking a row outside the subtransaction that deletes it would create a multixact.
            IF batch IS NULL THEN
                EXECUTE lock_batch INTO batch USING batch_size;
            END IF;
            attempt := batch[finished + 1 : finished + attempt_size];
            EXIT WHEN cardinality(attempt) = 0;
            EXECUTE move_rows USING attempt;
            GET DIAGNOSTICS moved = ROW_COUNT;
            released := released + moved;
            finished := finished + cardinality(attempt);
            attempt_size := attempt_size * 2;
        EXCEPTION WHEN OTHERS OR assert_failure THEN
            IF batch IS NULL THEN
                RAISE;
            ELSIF SQLSTATE = '55P03' THEN
                -- The lock has outlasted the first attempt, so the others only need to find the rows that wait for it.
                lock_waits := lock_waits + 1;
                SET LOCAL lock_timeout = '10ms';
            ELSIF left(SQLSTATE, 2) IN ('25', '40', '42', '53', '55', '58', 'XX') THEN
                -- These classes of errors do not depend on the row. They include missing privileges and deadlocks.
                RAISE;
            END IF;
            attempt_size := 1;
            CONTINUE WHEN cardinality(attempt) > 1;
            finished := finished + 1;
            BEGIN
                EXECUTE reject_row USING attempt, SQLERRM;
            EXCEPTION WHEN integrity_constraint_violation OR data_exception OR plpgsql_error THEN
                -- A NOT VALID constraint or a trigger on both tables also rejects the update. The next call tries the
                -- row again.
                unrecorded := unrecorded + 1;
            END;
        END;
    END LOOP;

    PERFORM set_config('walpost.batch_was_full',
        ((finished = batch_size OR finished < cardinality(batch)) AND unrecorded < finished)::text, true);
    RETURN released;
END
$walpost_batch$;

-- The owner of the schema must be able to replace the functions, even if an administrator runs this script. Every role
-- that may release rows needs them, whatever the default privileges are.
DO $walpost_owner$
DECLARE routine regprocedure;
BEGIN
    FOR routine IN
        SELECT oid FROM pg_proc WHERE pronamespace = 'walpost'::regnamespace
           AND proname IN ('released_columns', 'checked_times', 'routed_rows', 'require_inserts', 'release_retry_time', 'release_batch')
    LOOP
        EXECUTE 'GRANT EXECUTE ON FUNCTION ' || routine::text || ' TO PUBLIC';
        BEGIN
            EXECUTE 'ALTER FUNCTION ' || routine::text || ' OWNER TO '
                || (SELECT nspowner::regrole::text FROM pg_namespace WHERE nspname = 'walpost');
        EXCEPTION WHEN insufficient_privilege THEN NULL;
        END;
    END LOOP;
END
$walpost_owner$;
