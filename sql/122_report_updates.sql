-- The trigger by which walpost publishes a row as its transaction committed it. `walpost setup` installs it on every
-- outbox. It rejects nothing, names no column and needs no key.
--
-- To install it manually, run this as the owner of the outbox. That role needs USAGE on the schema walpost, and SELECT,
-- INSERT and DELETE on walpost.updated_rows, which must be in the publication.
--
-- The function has the settings of the relay's connection, so that both print a value alike.
CREATE OR REPLACE FUNCTION outbox_messages_report_update() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
    SET search_path = pg_catalog, pg_temp SET TimeZone = 'UTC' SET DateStyle = 'ISO' SET IntervalStyle = 'postgres'
    SET bytea_output = 'hex' SET extra_float_digits = 3 SET enable_seqscan = off SET jit = off AS $walpost_function$
DECLARE
    reports   oid;
    tables    oid[];
    old_text  text;
    new_text  text;
    filtered  record;
    passes    boolean;
    moves     boolean;
    omitting  text[] := '{}';
    has_moved boolean := false;
    report    tid;
BEGIN
    IF age(OLD.xmin) > 0 OR OLD *= NEW THEN
        RETURN NULL;
    END IF;
    -- An exception handler around a write would take a transaction id for each row, so this asks the catalog instead.
    SELECT oid INTO reports FROM pg_class
    WHERE relname = 'updated_rows' AND relnamespace = to_regnamespace('walpost') AND has_schema_privilege(relnamespace, 'USAGE')
      AND has_table_privilege(oid, 'INSERT') AND has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'DELETE');
    IF reports IS NULL THEN
        RETURN NULL;
    END IF;
    tables := TG_RELID || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(TG_RELID) WHERE relid <> TG_RELID);
    -- Postgres has applied each row filter to the inserted row only. The last term of a shard's filter selects the shard.
    IF current_setting('server_version_num')::int >= 150000 THEN
        FOR filtered IN
            SELECT CASE WHEN NOT is_shard THEN whole WHEN place = 1 THEN 'true' ELSE left(whole, place - 1) || 'true)' END AS own,
                   CASE WHEN is_shard THEN substr(left(term, -2 - strpos(reverse(term), ' = )')), 2) ELSE '0' END AS shard,
                   array_agg(p.pubname::text) AS publications
            FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid, pg_get_expr(r.prqual, r.prrelid) whole,
                 LATERAL (SELECT length(whole) - strpos(reverse(whole), reverse('(((COALESCE(')) - 10) last_term (place),
                 substr(whole, place) term,
                 LATERAL (SELECT starts_with(term, '(((COALESCE(') AND strpos(term, ', 0) & 2147483647)') > 0) kind (is_shard)
            WHERE r.prrelid = ANY (tables) AND r.prqual IS NOT NULL
              AND EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = reports AND prpubid = p.oid)
            GROUP BY 1, 2
        LOOP
            -- A row that the filter cannot judge is published.
            BEGIN
                EXECUTE 'SELECT ' || filtered.own || ', ' || filtered.shard || ' <> (SELECT ' || filtered.shard
                     || ' FROM (SELECT ($2).*) was) FROM (SELECT ($1).*) becomes' INTO passes, moves USING NEW, OLD;
                omitting := CASE WHEN passes THEN omitting ELSE omitting || filtered.publications END;
                has_moved := has_moved OR moves;
            EXCEPTION WHEN OTHERS THEN NULL;
            END;
        END LOOP;
    END IF;
    -- A row of more than 32 MB is reported without its values, and the relay raises an alert. It may be compressed.
    BEGIN
        IF greatest(pg_column_size(OLD), pg_column_size(NEW)) <= 33554432 THEN
            old_text := concat(OLD);
            new_text := concat(NEW);
        END IF;
    EXCEPTION WHEN OTHERS THEN NULL;
    END;
    IF new_text IS NULL OR greatest(octet_length(old_text), octet_length(new_text)) > 33554432 THEN
        old_text := NULL;
        new_text := NULL;
    END IF;
    INSERT INTO walpost.updated_rows (table_oids, columns, old_row, new_row, omitted_by, changes_shard) VALUES (
        tables, ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = TG_RELID AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
        old_text, new_text, omitting, has_moved)
    RETURNING ctid INTO report;
    DELETE FROM walpost.updated_rows WHERE ctid = report;
    RETURN NULL;
END $walpost_function$;

-- The condition spares a session that only marks rows a call of the function. The counter can only be too high. The
-- condition must not read xmin, or Postgres 15 and later fail every update that moves a row to another partition.
CREATE OR REPLACE TRIGGER walpost_report_update AFTER UPDATE ON outbox_messages FOR EACH ROW
    WHEN (pg_stat_get_xact_tuples_inserted(OLD.tableoid) > 0 OR current_setting('track_counts') = 'off')
    EXECUTE FUNCTION outbox_messages_report_update();
