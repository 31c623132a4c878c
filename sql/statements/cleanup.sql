-- name: checkpoints
-- Lists each inspected slot with its horizon, and with the reason why the horizon is no evidence, if there is one. A
-- closing shard has another publication, so its fingerprint is not compared.
SELECT inspected.slot_name, c.horizon::text::int8 AS horizon,
       CASE WHEN c.horizon IS NULL THEN 'missing'
            WHEN c.state = 'recovering' THEN 'recovering'
            WHEN (c.system_identifier, c.database_oid, c.table_oid) <> (
                     (SELECT system_identifier::text FROM pg_control_system()),
                     (SELECT oid FROM pg_database WHERE datname = current_database()), recorded_oid) THEN 'elsewhere'
            WHEN has_changed THEN 'changed'
            WHEN pg_snapshot_xmax(pg_current_snapshot())::text::int8 - c.horizon::text::int8
                 NOT BETWEEN 0 AND comparable - 1 THEN 'old' END AS problem
FROM (VALUES inspected_slots) inspected (slot_name, fingerprint) LEFT JOIN walpost.checkpoint c USING (slot_name)

-- name: entry_has_changed
-- has_changed for one of several tables, whose evidence must outlast the arrival of others. The horizon passes an entry
-- of the publication only while the whole fingerprint matches, so that is computed only for a newer entry.
(c.fingerprint LIKE '% changed' OR coalesce((
    SELECT CASE WHEN age(r.xmin) BETWEEN -100000000 AND age(c.horizon::xid) THEN c.fingerprint <> whole_fingerprint ELSE false END
    FROM pg_publication_rel r
    WHERE r.prrelid = outbox_oid AND r.oid || '/' || r.xmin::text = inspected.fingerprint
      AND starts_with(c.fingerprint, 'publication=' || r.prpubid || '/')), true))

-- name: horizon_age
-- An expression: the age of the oldest horizon, or NULL if one of the checkpoints is no evidence.
(SELECT age(min(horizon)::text::xid8::xid) FROM (inspected_checkpoints) slots HAVING bool_and(problem IS NULL))

-- name: is_confirmed
-- A condition on a row of the outbox. Transaction ages are compared as in `rows_at_risk` of catalog.sql.
((age(xmin) > horizon_age OR age(xmin) < -100000000 AND horizon_age IS NOT NULL) IS TRUE)

-- name: is_old
-- A condition on a row, for a cleanup that keeps rows for kept_seconds.
(isfinite(row_created_at) AND row_created_at <= now() - interval 'kept_seconds seconds') IS TRUE

-- name: scan
-- For each due row that the horizon may cover: its id and version, whether it is old and confirmed, and whether it is an
-- exception. `Cleaner` fills in the placeholders of this file. The result only proposes rows, and `by_version` checks
-- the evidence again.
SELECT row_id::int8, row_version, is_old AND is_confirmed, is_exception
FROM outbox_messages
WHERE is_candidate AND is_covered AND is_due

-- name: next_batch
-- Describes up to $2 rows with an id above $1 that the horizon may cover, with the fields of `Batch`. The result only
-- proposes a range, and `by_range` checks the evidence.
SELECT count(*), max(id)::int8, count(*) FILTER (WHERE aged AND confirmed),
       (min(id) FILTER (WHERE NOT (aged AND confirmed)))::int8, (bool_or(aged) AND bool_or(confirmed)) IS TRUE
FROM (SELECT row_id, is_old, is_confirmed FROM outbox_messages
      WHERE is_candidate AND is_covered AND row_id > $1::int8 ORDER BY 1 LIMIT $2::int8) batch (id, aged, confirmed)

-- name: by_range
-- The ids are above $1, and at most $2.
clean_rows WHERE row_id > $1::int8 AND row_id <= $2::int8 AND is_candidate
    AND (is_old AND is_covered AND is_confirmed AND NOT is_exception) IS TRUE AND is_unlocked

-- name: left_in_range
-- Returns whether `by_range` has left an exception, and whether it has left a row that it should have changed. If no
-- transaction has ever locked such a row, it must be an exception, which saves reading all parked messages again.
SELECT bool_or(excepted) IS TRUE, bool_or(ready AND NOT excepted) IS TRUE
FROM (SELECT is_old AND is_confirmed, CASE WHEN xmax = '0' AND is_old AND is_confirmed THEN true ELSE is_exception END
      FROM outbox_messages WHERE row_id > $1::int8 AND row_id <= $2::int8 AND is_candidate AND is_covered
      OFFSET 0) remaining (ready, excepted)

-- name: last_due
-- The highest id that is due among $2 rows with an id above $1.
SELECT (max(id) FILTER (WHERE due))::int8
FROM (SELECT row_id, is_due FROM outbox_messages WHERE row_id > $1::int8 ORDER BY 1 direction LIMIT $2::int8) batch (id, due)

-- name: versions
-- The rows that the horizon covers once it has passed them.
SELECT row_id, row_version FROM outbox_messages WHERE is_candidate AND is_covered AND NOT is_exception

-- name: by_version
-- $1 ids, $2 versions: an id alone may belong to another row, if ids are not unique or are reused. IS TRUE makes the
-- planner hash the list instead of joining it.
clean_rows WHERE is_addressed
    AND ((row_id::int8, row_version) IN (SELECT * FROM unnest($1::int8[], $2::text[]))) IS TRUE
    AND (is_covered AND is_confirmed AND NOT is_exception) IS TRUE AND is_unlocked

-- name: is_unlocked
-- A condition on a row: the transaction that last locked it has one of `statuses`. Unlike SKIP LOCKED, it needs no UPDATE
-- privilege and writes no WAL. If xmax is a multixact id, the result is arbitrary, and lock_timeout ends the wait.
(xmax = '0' OR (
    SELECT CASE WHEN ahead > 10000 THEN 'unknown' WHEN ahead >= 0 THEN 'in progress'
                ELSE coalesce(pg_xact_status(greatest(latest::text::int8 + ahead, 0)::text::xid8), 'unknown') END
    FROM pg_snapshot_xmax(pg_current_snapshot()) snapshot (latest),
         LATERAL (SELECT age(latest::xid)::int8 - age(xmax)) distance (ahead)) IN (statuses))

-- name: by_ctid
-- is_addressed, without an integer id. The version and row_id, a hash of the message id, exclude another row with the
-- same ctid, in another partition or after VACUUM FULL.
ctid = ANY (ARRAY(SELECT split_part(version, ' ', 2)::tid FROM unnest($2::text[]) versions (version)))

-- name: has_receipt
-- A condition on a row of the outbox. $1 the witnesses. The other parameters are the texts of each key column.
has_key AND (row_witness IN (SELECT unnest($1::bytea[]))) IS TRUE

-- name: by_receipt
clean_rows WHERE has_receipt AND is_candidate AND is_due AND is_unlocked

-- name: remaining
-- The witnesses of those rows that still need their receipts.
SELECT row_witness FROM outbox_messages WHERE has_receipt AND is_candidate

-- name: marked
-- Counts the rows with these receipts that are marked. is_recent restricts the transactions that have marked them.
SELECT count(*) FROM outbox_messages WHERE has_receipt AND NOT (is_candidate) AND is_recent

-- name: are_young
-- Returns whether 10 of the rows with these keys exist, of which none is due. A row that has no age is not counted.
SELECT count(*) >= 10 AND NOT bool_or(due)
FROM (SELECT is_due FROM outbox_messages WHERE has_key AND (row_created_at <= now()) IS TRUE LIMIT 20) sample (due)

-- name: unindexed_bytes
-- Returns the size of those parts of a table that have no index that begins with one of some columns, or NULL if all
-- have one. $1 the table's oid, $2 the columns.
WITH RECURSIVE tree AS (SELECT $1::oid AS oid
    UNION SELECT i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid)
SELECT sum(pg_relation_size(c.oid))::int8 FROM tree JOIN pg_class c USING (oid)
WHERE c.relkind = 'r' AND NOT EXISTS (
    SELECT FROM pg_index i JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
    WHERE i.indrelid = c.oid AND i.indisvalid AND i.indpred IS NULL AND a.attname = ANY ($2::text[]))

-- name: without_evidence
FROM outbox_messages WHERE has_no_receipt AND (is_covered AND is_confirmed AND NOT is_exception) IS NOT TRUE

-- name: count
-- The rows that are due, and for each reason those without evidence.
SELECT 'all', count(*) FROM outbox_messages WHERE is_candidate AND is_due
UNION ALL
SELECT CASE WHEN is_parked THEN 'parked'
            WHEN is_withheld THEN 'unsent'
            WHEN is_waiting THEN 'waiting'
            WHEN NOT (is_passed) THEN 'filtered'
            WHEN NOT is_confirmed THEN 'unconfirmed'
            ELSE 'unknown' END,
       count(*)
without_evidence AND is_candidate AND is_due
GROUP BY 1

-- name: parked_up_to
-- The highest id among the parked messages up to $1 for which is_counted is true, and their number.
SELECT coalesce(max(id), 0), count(*) FROM walpost.parked_messages p WHERE id <= $1::int8 AND is_counted

-- name: lacks_receipt
-- A condition on the parked message p.
NOT EXISTS (SELECT FROM walpost.receipts
            WHERE stage = 'parked' AND parked_as = concat_ws(' ', p.slot_name, p.commit_lsn, p.ordinal, p.message_id))

-- name: end_if_idle
-- Ends a session that has been idle for $3 seconds. Returns true if it was ended or no longer exists. $1 its pid, $2
-- its application name.
SELECT coalesce((
    SELECT CASE WHEN state LIKE 'idle%' AND state_change < clock_timestamp() - make_interval(secs => $3::float8)
                THEN pg_terminate_backend(pid) ELSE false END
    FROM pg_stat_activity WHERE pid = $1::int4 AND application_name = $2::text AND pid <> pg_backend_pid()), true)

-- name: lock
-- Makes this session the only one that cleans up an outbox, until the session ends. $1 outbox.
SELECT pg_try_advisory_lock(hashtextextended('walpost sweep ' || $1::text, 0))

-- name: right
-- Returns whether this role has a privilege on the table. $1 the table's oid, $2 the privilege.
SELECT has_table_privilege($1::oid, $2::text) IS TRUE

-- name: readable
-- Returns the name of one of these tables that the role may read. $1 their oids.
SELECT id::regclass::text FROM unnest($1::oid[]) id WHERE has_table_privilege(id, 'SELECT') LIMIT 1

-- name: member_like
-- An expression for the last field of the JSON object `parent` whose normalized name is one of `names`.
(SELECT value FROM json_each_text(CASE json_typeof(parent) WHEN 'object' THEN parent END) WITH ORDINALITY
 WHERE translate(lower(key), '_- ', '') IN (names) ORDER BY ordinality DESC LIMIT 1)

-- name: json
-- An expression: `document` as JSON, or NULL unless is_json holds. Postgres accepts the escape of a zero byte and half of
-- a surrogate pair in a json value, but then cannot extract any of its fields, so these escapes are removed.
(CASE WHEN is_json THEN regexp_replace(document,
    E'(\\\\\\\\|\\\\ud[89ab]..\\\\ud[c-f]..)|\\\\u(0000|d[89a-f]..)', E'\\1', 'gi')::json END)

-- name: shallow
-- An expression: the text `document`, in which the arrays and objects below the 100th level are empty if it has very many
-- of them. The JSON parser of Postgres fails the whole statement if a document is too deep for its stack.
(SELECT CASE WHEN octet_length(whole) <= 4000 THEN whole
             WHEN octet_length(whole) - octet_length(replace(replace(whole, '[', ''), '{', '')) <= 4000 THEN whole
             ELSE (SELECT string_agg(token, '' ORDER BY number)
                   FROM (SELECT part[1], number,
                                sum((part[1] IN ('[', '{'))::int - (part[1] IN (']', '}'))::int) OVER (ORDER BY number)
                         FROM regexp_matches(whole, $re$(?:"(?:[^"\\]|\\.)*"|[^][{}"])+|.$re$, 'g')
                              WITH ORDINALITY parts (part, number)) tokens (token, number, depth)
                   WHERE depth - (token IN ('[', '{'))::int <= 100) END COLLATE "default"
 FROM (SELECT document COLLATE "C" OFFSET 0) walpost_text (whole))

-- name: is_json
-- The predicate `document IS JSON` for Postgres 14 and 15. It empties every valid string, and then replaces the innermost
-- valid arrays and objects with a number until nothing changes. A single value must remain.
(WITH RECURSIVE walpost_reduced (rest, previous) AS (
    SELECT regexp_replace(document COLLATE "C", $re$"(?:[^"\\\u0001-\u001f]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*"$re$, '""', 'g'), '' COLLATE "C"
    UNION ALL
    SELECT regexp_replace(rest, $re$(?x) \[ (?: json_scalar (?: , json_scalar )* | json_space ) \]
        | \{ (?: json_space "" json_space : json_scalar (?: , json_space "" json_space : json_scalar )* | json_space ) \}$re$, ' 0 ', 'g'), rest
    FROM walpost_reduced WHERE rest <> previous)
 SELECT bool_or(rest ~ $re$^json_scalar$$re$) FROM walpost_reduced)

-- name: utf8
-- An expression: the bytea `document` as text, or NULL if it is not UTF-8 or has a zero byte.
(CASE WHEN encode(document, 'hex') ~ '(?x) ^(?: 0[^0] | [1-7]. | (?: c[^01] | d. | e0[ab]. | ed[89]. | e[^0d][89ab].
    | (?: f0[9ab] | f[123][89ab] | f48 ).[89ab]. ) [89ab]. )*$' THEN convert_from(document, 'UTF8') END)
