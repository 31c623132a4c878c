-- name: survey
-- Lists the tables that the publication has or that the settings select, without locking any. $1 publication, $2 the
-- oid of postgres.table, $3 schemas and $4 names of the named tables, $5 the maximum number, $6 the digest of the last
-- result, which is not sent again. A system column's catalog row is written once, when its table is created. If one
-- later transaction has written all other columns, the table was probably a partition, whose rows are not new.
WITH entries AS MATERIALIZED (
    SELECT r.prrelid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid WHERE p.pubname = $1::text
    AND r.prrelid NOT IN (SELECT oid FROM pg_class WHERE relname = 'updated_rows' AND relnamespace = to_regnamespace('walpost'))
), selected AS (
    SELECT oid, bool_or(is_published) AS is_published
    FROM (SELECT prrelid, true FROM entries
          UNION ALL
          SELECT $2::oid, false
          UNION ALL
          SELECT c.oid, false FROM unnest($3::text[], $4::text[]) named (schema, name)
          JOIN pg_namespace n ON n.nspname = named.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = named.name
          WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f')
          UNION ALL
          SELECT c.oid, false
          FROM pg_class c, LATERAL (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace OFFSET 0) n
          WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND NOT starts_with(n.nspname, 'pg_')
            AND n.nspname NOT IN ('walpost', 'information_schema') AND ({patterns})) found (oid, is_published)
    GROUP BY oid ORDER BY 2 DESC, oid LIMIT $5::int8
), listed AS MATERIALIZED (
    SELECT coalesce(json_agg(json_build_object(
        'oid', c.oid::int8, 'schema', (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace), 'name', c.relname,
        'kind', c.relkind, 'is_published', is_published,
        'is_child', c.oid IN (SELECT inhrelid FROM pg_inherits JOIN selected s ON s.oid = inhparent WHERE s.is_published),
        'created_by', (
            SELECT xmin::text::int8 FROM pg_attribute creation WHERE NOT is_published AND attrelid = c.oid AND attnum = -1
            AND (SELECT count(DISTINCT a.xmin::text) > 1 OR bool_or(a.xmin = creation.xmin) FROM pg_attribute a
                 WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped)))
        ORDER BY c.oid), '[]')::text AS tables
    FROM selected JOIN pg_class c USING (oid)
)
SELECT digest, tables FROM listed, encode(sha256(textsend(tables)), 'hex') digest WHERE digest <> $6::text

-- name: entries
-- Describes a publication and its entries for some tables, without pg_publication_tables, which opens every table. $1
-- publication, $2 the tables' oids. The placeholders stand for what Postgres 14 lacks.
SELECT jsonb_build_object(
    'oid', p.oid::int8, 'name', p.pubname, 'owner', pg_get_userbyid(p.pubowner), 'owned', pg_has_role(p.pubowner, 'USAGE'),
    'all_tables', p.puballtables, 'inserts', p.pubinsert, 'via_root', p.pubviaroot, 'in_schema', has_schemas,
    'other_operations', jsonb_build_object('updates', p.pubupdate, 'deletes', p.pubdelete, 'truncates', p.pubtruncate))::text,
    (SELECT coalesce(jsonb_object_agg(r.prrelid, jsonb_build_object(
         'version', r.oid || '/' || r.xmin::text, 'columns', entry_columns::int2[], 'row_filter', entry_filter)), '{}')
     FROM pg_publication_rel r WHERE r.prpubid = p.oid AND r.prrelid = ANY ($2::oid[]))::text,
    to_jsonb(p) ->> 'pubgencols' IS NOT DISTINCT FROM 's'
FROM pg_publication p WHERE p.pubname = $1::text

-- name: entry_filter
-- An expression for the row filter of the entry r. pg_get_expr() locks the relation from which it takes the names of
-- the columns, and would wait for a migration. The filter is therefore printed for a wide system view, whose names are
-- then replaced outside the literals. A filter contains only built-in objects, none of which has one of those names.
CASE WHEN r.prqual IS NOT NULL THEN coalesce((
    SELECT string_agg(coalesce(quote_ident(own.attname), token[1]), '' ORDER BY place)
    FROM (SELECT oid FROM pg_class
          WHERE relname = 'routines' AND relnamespace = to_regnamespace('information_schema')
            AND relnatts >= (SELECT relnatts FROM pg_class WHERE oid = r.prrelid) OFFSET 0) stand_in
    CROSS JOIN regexp_matches(pg_get_expr(r.prqual, stand_in.oid), $$'[^']*'|"[^"]*"|\w+|[^'"\w]+$$, 'g')
        WITH ORDINALITY AS tokens (token, place)
    LEFT JOIN LATERAL (
        SELECT named.attname FROM pg_attribute borrowed JOIN pg_attribute named USING (attnum)
        WHERE borrowed.attrelid = stand_in.oid AND borrowed.attname = token[1] AND named.attrelid = r.prrelid
        OFFSET 0) own ON true
), pg_get_expr(r.prqual, r.prrelid)) END

-- name: compare
-- Returns the recorded and the current state of the publication from one snapshot. $1 publication, $2 schema and $3 name
-- of postgres.table, $4 slot, $5 the oid of postgres.table, $6 outbox.
WITH RECURSIVE heirs AS (
    SELECT inhrelid FROM pg_inherits WHERE inhparent = $5::oid
    UNION SELECT i.inhrelid FROM heirs JOIN pg_inherits i ON i.inhparent = heirs.inhrelid
), relatives AS MATERIALIZED (
    TABLE heirs UNION SELECT relid::oid FROM pg_partition_ancestors($5::oid) AS a (relid) WHERE relid <> $5::oid
)
SELECT json_build_object(
    'recorded', own.fingerprint, 'current', {fingerprint},
    'last', (SELECT json_build_array(members, fingerprint IS NOT DISTINCT FROM own.fingerprint) FROM walpost.table_lists
             WHERE outbox = own.slot_name AND members IS NOT NULL),
    'members', (
        SELECT coalesce(json_agg(json_build_object(
            'oid', c.oid::int8, 'schema', (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace), 'name', c.relname,
            'version', r.oid || '/' || r.xmin::text,
            'is_relative', c.oid IN (TABLE relatives),
            'was_served', c.oid = own.table_oid OR c.oid IN (SELECT table_oid FROM walpost.definitions WHERE outbox = $6::text),
            'is_behind_horizon', (age(r.xmin) NOT BETWEEN -100000000 AND age(own.horizon::xid)) IS TRUE)), '[]')
        FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid JOIN pg_class c ON c.oid = r.prrelid
        WHERE p.pubname = $1::text AND (c.relnamespace, c.relname) <> ('walpost'::regnamespace, 'updated_rows')))::text
FROM walpost.checkpoint own WHERE own.slot_name = $4::text

-- name: last_members
-- $1 slot.
SELECT members::text FROM walpost.table_lists WHERE outbox = $1::text AND members IS NOT NULL

-- name: follow
-- $1 slot, $2 the recorded fingerprint, $3 the current one, $4 the oid of postgres.table.
UPDATE walpost.checkpoint SET fingerprint = $3::text, table_oid = $4::oid
WHERE slot_name = $1::text AND fingerprint = $2::text

-- name: follow_with_members
-- The parameters of `follow`, $5 the members, $6 the oids of the dropped tables, whose evidence has no further use.
WITH followed AS ({follow} RETURNING slot_name),
     receipts AS (DELETE FROM walpost.receipts WHERE outbox = (TABLE followed) AND table_oid = ANY ($6::oid[])),
     first_rows AS (DELETE FROM walpost.first_rows WHERE outbox = (TABLE followed) AND table_oid = ANY ($6::oid[])),
     last_rows AS (DELETE FROM walpost.last_rows WHERE slot_name = (TABLE followed) AND table_oid = ANY ($6::oid[])),
     backlogs AS (DELETE FROM walpost.backlogs WHERE slot_name = (TABLE followed) AND table_oid = ANY ($6::oid[]))
INSERT INTO walpost.table_lists (outbox, fingerprint, members) SELECT slot_name, $3::text, $5::text::jsonb FROM followed
ON CONFLICT (outbox) DO UPDATE SET fingerprint = excluded.fingerprint, members = excluded.members

-- name: now
-- Returns the oldest running transaction, the next one, the Unix time, and the transaction that wrote the publication $1.
SELECT pg_snapshot_xmin(s)::text::int8, pg_snapshot_xmax(s)::text::int8, extract(epoch FROM now())::int8,
       (SELECT xmin::text::oid FROM pg_publication WHERE pubname = $1::text)
FROM pg_current_snapshot() s

-- name: created_by
-- $1 a table's oid.
SELECT xmin::text::oid FROM pg_attribute WHERE attrelid = $1::oid AND attnum = -1

-- name: entered_by
-- Returns the transaction that has added a table to the publication. $1 publication, $2 the table's oid.
SELECT r.xmin::text::oid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
WHERE p.pubname = $1::text AND r.prrelid = $2::oid

-- name: read_watches
-- $1 outbox.
SELECT watches::text FROM walpost.table_lists WHERE outbox = $1::text

-- name: write_watches
-- Leaves the other watches as they are, because a standby may have just announced one. $1 outbox, $2 some watches, $3
-- the keys to remove.
INSERT INTO walpost.table_lists AS stored (outbox, watches) VALUES ($1::text, $2::text::jsonb)
ON CONFLICT (outbox) DO UPDATE SET watches = (stored.watches - $3::text[]) || excluded.watches

-- name: undecided
-- $1 outbox.
SELECT c.oid, c.oid::regclass::text FROM walpost.table_lists JOIN pg_class c ON c.oid = ANY (undecided)
WHERE outbox = $1::text ORDER BY c.oid

-- name: add_undecided
-- $1 outbox, $2 a table's oid.
INSERT INTO walpost.table_lists AS stored (outbox, undecided) VALUES ($1::text, ARRAY[$2::oid])
ON CONFLICT (outbox) DO UPDATE SET undecided = array_remove(stored.undecided, $2::oid) || $2::oid

-- name: decide
-- $1 outbox.
UPDATE walpost.table_lists SET undecided = '{}' WHERE outbox = $1::text

-- name: forget
-- $1 slot.
WITH last_rows AS (DELETE FROM walpost.last_rows WHERE slot_name = $1::text)
DELETE FROM walpost.table_lists WHERE outbox = $1::text
