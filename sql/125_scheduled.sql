-- Scheduled events wait in a second table, and become ordinary inserts into the outbox when they are due:
--
--   INSERT INTO outbox_messages_scheduled (aggregate_type, aggregate_id, event_type, payload, available_at)
--   VALUES ('order', '4711', 'PaymentExpired', '{}', now() + interval '1 day');
--
-- Run this after 017. `walpost setup --install scheduled` does that, and replaces the names of both tables. The
-- statements can run repeatedly, and in a transaction. The table is in the outbox's schema, so that dropping the schema
-- walpost loses no event.
DO $walpost_scheduled$
DECLARE
    source  pg_class;
    target  regclass;
    is_new  boolean := false;
    surplus record;
BEGIN
    BEGIN
        -- Every call reads the index entries of released rows until a vacuum removes them, so autovacuum starts early.
        CREATE TABLE outbox_messages_scheduled (LIKE outbox_messages INCLUDING ALL) WITH (
            autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0.004, vacuum_index_cleanup = on);
        -- DROP COLUMN IF EXISTS would print a notice that reads like an error.
        BEGIN
            ALTER TABLE outbox_messages_scheduled DROP COLUMN available_at;
        EXCEPTION WHEN undefined_column THEN NULL;
        END;
        ALTER TABLE outbox_messages_scheduled ADD COLUMN available_at timestamptz NOT NULL;
        -- walpost.cancel() finds a row by its message id, for which a partitioned outbox has no index.
        IF EXISTS (SELECT FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid
                   WHERE c.reltype = pg_typeof(NULL::outbox_messages_scheduled) AND attname = 'message_id'
                     AND atttypid = 'uuid'::regtype
                     AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indkey[0] = a.attnum)) THEN
            CREATE INDEX ON outbox_messages_scheduled (message_id);
        END IF;
        is_new := true;
    EXCEPTION WHEN duplicate_table THEN
        -- These statements fail if the name belongs to an unrelated table.
        PERFORM (NULL::outbox_messages_scheduled).available_at;
        IF to_regproc('walpost.release_scheduled') IS NULL THEN
            PERFORM (NULL::outbox_messages_scheduled).release_retry_at;
        END IF;
    END;
    SELECT * INTO source FROM pg_class WHERE reltype = pg_typeof(NULL::outbox_messages);
    SELECT oid INTO target FROM pg_class WHERE reltype = pg_typeof(NULL::outbox_messages_scheduled);

    -- An ORM may have dropped the columns and indexes that it does not know.
    IF (SELECT count(*) < 3 FROM pg_attribute
        WHERE attrelid = target AND attname IN ('release_order', 'release_error', 'release_retry_at')) THEN
        ALTER TABLE outbox_messages_scheduled
            ADD COLUMN IF NOT EXISTS release_order    bigint GENERATED ALWAYS AS IDENTITY,
            ADD COLUMN IF NOT EXISTS release_error    text,
            ADD COLUMN IF NOT EXISTS release_retry_at timestamptz;
    END IF;

    -- Rejected rows have their own index, so that the search for other rows never has to read them.
    IF NOT EXISTS (SELECT FROM pg_index WHERE indrelid = target
                   AND pg_get_expr(indpred, indrelid) = '(release_retry_at IS NULL)') THEN
        CREATE INDEX ON outbox_messages_scheduled (available_at, release_order) WHERE release_retry_at IS NULL;
    END IF;
    IF NOT EXISTS (SELECT FROM pg_index WHERE indrelid = target
                   AND pg_get_expr(indpred, indrelid) = '(release_retry_at IS NOT NULL)') THEN
        CREATE INDEX ON outbox_messages_scheduled (available_at, release_order, release_retry_at)
            WHERE release_retry_at IS NOT NULL;
    END IF;

    -- Without a primary key, a publication FOR ALL TABLES would make every UPDATE and DELETE fail.
    IF NOT EXISTS (SELECT FROM pg_index WHERE indrelid = target AND indisprimary) THEN
        ALTER TABLE outbox_messages_scheduled ADD PRIMARY KEY (release_order);
    END IF;

    -- The owner's migrations must be able to change both tables, even if an administrator runs this script.
    IF (SELECT relowner <> source.relowner FROM pg_class WHERE oid = target) THEN
        BEGIN
            EXECUTE 'ALTER TABLE ' || target::text || ' OWNER TO ' || source.relowner::regrole::text;
        EXCEPTION WHEN insufficient_privilege THEN
            RAISE WARNING USING MESSAGE = target::text || ' does not belong to the owner of its outbox: ' || SQLERRM;
        END;
    END IF;

    -- Whoever can write this table can publish events. LIKE copies no row security, and default privileges apply.
    IF is_new THEN
        FOR surplus IN
            SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
            FROM pg_class, aclexplode(relacl)
            WHERE oid = target AND grantee <> relowner AND NOT has_table_privilege(grantee, source.oid, privilege_type)
        LOOP
            EXECUTE 'REVOKE ' || surplus.privilege_type || ' ON ' || target::text || ' FROM ' || surplus.grantee;
        END LOOP;
        IF source.relrowsecurity THEN
            ALTER TABLE outbox_messages_scheduled ENABLE ROW LEVEL SECURITY;
        END IF;
        IF source.relforcerowsecurity THEN
            ALTER TABLE outbox_messages_scheduled FORCE ROW LEVEL SECURITY;
        END IF;
    END IF;
END
$walpost_scheduled$;

-- Moves up to 1,000 due rows into the outbox, and skips those that another transaction has locked. created_at names the
-- outbox's column for the creation time. overdue_seconds belongs to the oldest due row that remains, and is NULL if there
-- is none. Call the function in a transaction of its own.
--
-- released omits rejected rows, so it does not show whether more rows are ready. See walpost.release_batch()
-- for that.
CREATE OR REPLACE FUNCTION walpost.release_scheduled(
    outbox              regclass,
    created_at          name DEFAULT 'created_at',
    OUT released        integer,
    OUT overdue_seconds float8
)
LANGUAGE plpgsql VOLATILE SECURITY INVOKER
-- This is below the default deadlock_timeout, so that the release gives way to a migration.
SET lock_timeout = '500ms'
-- A policy must cause an error instead of hiding due rows.
SET row_security = off
-- The statistics of a queue are usually outdated, so they must not decide the plans.
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
AS $walpost_release$
DECLARE
    scheduled CONSTANT regclass := (
        SELECT format('%s.%I', relnamespace::regnamespace, relname || '_scheduled') FROM pg_class WHERE oid = outbox);

    -- Before Postgres 17, subtracting the timestamps themselves would fail for -infinity.
    measure_delay CONSTANT text := format($sql$
        SELECT date_part('epoch', now()) - date_part('epoch', least(
            (SELECT available_at FROM %1$s WHERE available_at <= now() AND release_retry_at IS NULL
             ORDER BY available_at LIMIT 1),
            (SELECT available_at FROM %1$s WHERE available_at <= now() AND release_retry_at IS NOT NULL
             ORDER BY available_at LIMIT 1)))
        $sql$, scheduled);

    find_ready_row CONSTANT text := format($sql$
        SELECT EXISTS (SELECT FROM %1$s WHERE available_at <= now() AND release_retry_at IS NULL)
            OR EXISTS (SELECT FROM %1$s WHERE available_at <= now() AND release_retry_at <= now())
        $sql$, scheduled);

    -- Rejected rows get only the part of the batch that the others leave. $1 the size of the batch.
    lock_batch CONSTANT text := format($sql$
        WITH untried AS (
            SELECT ctid, available_at, release_order FROM %1$s WHERE available_at <= now() AND release_retry_at IS NULL
            ORDER BY available_at, release_order LIMIT $1 FOR UPDATE SKIP LOCKED
        ), retried AS (
            SELECT ctid, available_at, release_order FROM %1$s WHERE available_at <= now() AND release_retry_at <= now()
            ORDER BY available_at, release_order LIMIT $1 - (SELECT count(*) FROM untried) FOR UPDATE SKIP LOCKED
        )
        SELECT ARRAY(SELECT ctid FROM (TABLE untried UNION ALL TABLE retried) due ORDER BY available_at, release_order)
        $sql$, scheduled);

    -- A failed attempt gives up its locks, so a row may since have been cancelled, rescheduled or locked. IS TRUE keeps
    -- the planner from using an index on available_at. $1 some rows of the batch.
    is_still_due CONSTANT text := format($sql$
        ctid = ANY (ARRAY(SELECT ctid FROM %s WHERE ctid = ANY ($1) FOR UPDATE SKIP LOCKED))
        AND (available_at <= now()) IS TRUE
        $sql$, scheduled);

    -- $2 the error message.
    reject_row CONSTANT text := format(
        'UPDATE %s SET release_error = $2, release_retry_at = walpost.release_retry_time(available_at) WHERE %s',
        scheduled, is_still_due);

    has_ready_row     boolean;
    move_rows         text;
    target_columns    text;
    source_values     text;
    only_in_scheduled name;
    only_in_outbox    name;
BEGIN
    released := 0;
    EXECUTE measure_delay INTO overdue_seconds;
    IF overdue_seconds IS NULL THEN
        RETURN;
    END IF;

    -- All due rows may be waiting for their next attempt.
    EXECUTE find_ready_row INTO has_ready_row;
    IF NOT has_ready_row THEN
        RETURN;
    END IF;

    -- Concurrent calls, such as those of several shards, could commit their batches out of order.
    IF NOT pg_try_advisory_xact_lock(hashtext('walpost scheduled'), outbox::oid::integer) THEN
        RETURN;
    END IF;

    -- The columns are matched by name. The lock keeps them from changing before the move.
    EXECUTE format('LOCK TABLE ONLY %s IN ROW EXCLUSIVE MODE', outbox);
    WITH scheduled_columns AS (
        SELECT attname FROM pg_attribute WHERE attrelid = scheduled AND attnum > 0 AND NOT attisdropped
    ), outbox_columns AS (
        SELECT attname, coalesce(checked_source, source) AS source
        FROM walpost.released_columns(outbox, created_at)
        LEFT JOIN walpost.checked_times(outbox, created_at, 'available_at') USING (attname)
    )
    SELECT string_agg(quote_ident(attname), ', ' ORDER BY attname),
           string_agg(source, ', ' ORDER BY attname),
           (SELECT min(attname) FROM scheduled_columns
            WHERE attname NOT IN (SELECT attname FROM outbox_columns)
              AND attname NOT IN ('available_at', 'release_order', 'release_error', 'release_retry_at')),
           (SELECT min(attname) FROM outbox_columns WHERE attname NOT IN (SELECT attname FROM scheduled_columns))
    INTO target_columns, source_values, only_in_scheduled, only_in_outbox
    FROM outbox_columns JOIN scheduled_columns USING (attname) WHERE source IS NOT NULL;

    -- A column may have been renamed in one table, and its values would then be lost.
    IF only_in_scheduled IS NOT NULL AND only_in_outbox IS NOT NULL THEN
        RAISE undefined_column USING MESSAGE = format(
            'only %s has the column %I, and only %s has %I; apply the migration to both tables',
            scheduled, only_in_scheduled, outbox, only_in_outbox);
    END IF;

    move_rows := format($sql$
        WITH due AS (
            DELETE FROM %1$s WHERE %2$s RETURNING *
        ), routed AS MATERIALIZED (
            SELECT walpost.routed_rows(%3$L) AS walpost_routed
        ), inserted AS (
            INSERT INTO %3$s (%4$s) SELECT %5$s FROM due, routed ORDER BY due.available_at, due.release_order RETURNING 1
        )
        SELECT FROM due WHERE (
            SELECT walpost.require_inserts(%3$L, (SELECT count(*) FROM due), (SELECT count(*) FROM inserted), walpost_routed)
            FROM routed)
        $sql$, scheduled, is_still_due, outbox, target_columns, source_values);

    released := walpost.release_batch(lock_batch, move_rows, reject_row);
    EXECUTE measure_delay INTO overdue_seconds;
END
$walpost_release$;

-- The owner of the schema must be able to replace the function, even if an administrator runs this script.
DO $walpost_owner$
BEGIN
    EXECUTE 'ALTER FUNCTION walpost.release_scheduled(regclass, name) OWNER TO '
        || (SELECT nspowner::regrole::text FROM pg_namespace WHERE nspname = 'walpost');
EXCEPTION WHEN insufficient_privilege THEN NULL;
END
$walpost_owner$;
