-- name: groups
-- Lists what the queues of a slot are built from, in one row for each message. The client groups them, because sorting
-- them here would take many times as long. $1 slot, $2 system identifier, $3 the slot's epoch. The position is null if
-- it belongs to another server's WAL, and therefore precedes every streamed row. The other columns are the size, whether
-- `advance_epoch` would change the message, whether it is deferred, whether it has only ever waited for its topic, and
-- its id if `misrouted` must read its topic.
SELECT topic, key, CASE WHEN system_identifier = $2::text THEN commit_lsn::text END, ordinal, value_bytes,
       system_identifier = $2::text AND epoch < $3::int8,
       (reason = 'route' AND state = 'retry' AND row::text LIKE '%,"deferred":true}') IS TRUE,
       state <> 'parked' AND attempts = 0 AND reason = 'route', CASE WHEN reason = 'route' THEN id END
FROM walpost.parked_messages
WHERE slot_name = $1::text

-- name: file_size
-- Returns the size of the table in bytes, without its large values and its indexes.
SELECT coalesce(pg_relation_size(to_regclass('walpost.parked_messages')), 0)

-- name: size
-- Returns the number and the size of the parked messages. $1 slot.
SELECT count(*), coalesce(sum(value_bytes), 0)::int8 FROM walpost.parked_messages WHERE slot_name = $1::text

-- name: insert
-- Parks messages in the given order, and skips those that are already parked. $1 slot, $2 system identifier, $3 epoch,
-- then one array for each column, $16 the holder, which is NULL if the messages do not come from the WAL, and $17 the
-- identities. Returns the number and size of the added messages, and how many were refused because of another epoch or
-- holder.
--
-- A streamed row that is already confirmed is skipped, because it is in Kafka or was parked by another holder. The
-- statement of an abandoned connection may also run late, after its message was parked, published and deleted.
--
-- Nothing is parked for a relay that is no longer the checkpoint's holder, because its successor has already read the
-- parked messages. The lock serializes the two.
WITH record AS MATERIALIZED (
    SELECT c.confirmed_lsn FROM walpost.checkpoint c
    WHERE c.slot_name = $1::text AND c.epoch = $3::int8 AND c.holder = $16::text
    FOR SHARE
), asked AS (
    SELECT m.*, $16::text IS NULL OR m.commit_lsn::pg_lsn >= (SELECT confirmed_lsn FROM record) AS is_open
    FROM unnest($4::text[], $5::int8[], $6::text[], $7::text[], $8::bytea[], $9::bytea[], $10::text[], $11::text[],
                $12::int8[], $13::text[], $14::text[], $15::text[], $17::text[])
         WITH ORDINALITY AS m (commit_lsn, ordinal, message_id, topic, key, value, headers, row, value_bytes, state,
                               reason, error, row_identity, place)
), added AS (
    INSERT INTO walpost.parked_messages (
        slot_name, system_identifier, epoch, commit_lsn, ordinal, message_id, topic, key, value, headers, row,
            value_bytes,
        state, reason, error, row_identity)
    SELECT $1::text, $2::text, $3::int8, m.commit_lsn::pg_lsn, m.ordinal,
           coalesce(m.message_id, md5(concat_ws('|', m.row, m.key::text, m.value::text, m.headers))), m.topic, m.key,
               m.value, m.headers::json, m.row::json,
           m.value_bytes, m.state, m.reason, m.error,
           m.row_identity::jsonb || jsonb_build_object('stored_by', pg_current_xact_id()::text)
    FROM asked m
    WHERE m.is_open
    ORDER BY m.place
    ON CONFLICT DO NOTHING
    RETURNING value_bytes
)
SELECT count(*), coalesce(sum(value_bytes), 0)::int8, (SELECT count(*) FROM asked WHERE is_open IS NULL) FROM added

-- name: next_ordinal
-- Returns the ordinal that follows the messages of one commit. $1 slot, $2 its LSN.
SELECT coalesce(max(ordinal) + 1, 0) FROM walpost.parked_messages WHERE slot_name = $1::text AND commit_lsn = $2::text::pg_lsn

-- name: has_requests
-- $1 slot.
SELECT EXISTS (SELECT FROM walpost.parked_messages WHERE slot_name = $1::text AND state IN ('retry', 'discard'))

-- name: flushed
-- Returns the WAL flush position, which is after everything that was committed before this statement.
SELECT pg_current_wal_flush_lsn()::text

-- name: actionable
-- Finds the messages that the relay may process, which are those ahead of the first undecided message in their queue.
-- The oldest come first, and messages from another server's WAL precede those of this one. $1 slot, $2 system
-- identifier. Unless $3 is true, it reads only the queues that have a request, and those with the topics $4 and the keys
-- $5. The messages of the topics $6 can only be discarded, so only their queues with such a request are read. Returns the
-- ids, a number for the queue of each, the position of the last message, and how many messages were examined. The
-- limit, which the caller can replace, keeps the sort small. It is harmless because no message blocks an earlier one.
WITH own AS NOT MATERIALIZED (
    SELECT id, topic, key, state, system_identifier, system_identifier = $2::text AS is_current, commit_lsn, ordinal,
           (topic IS NOT NULL AND length(key) > 0) IS TRUE AS has_queue, (topic = ANY ($6::text[])) IS TRUE AS is_awaited
    FROM walpost.parked_messages WHERE slot_name = $1::text
), requested AS (
    SELECT * FROM own
    WHERE state IN ('retry', 'discard') AND (NOT $3::bool OR cardinality($6::text[]) > 0)
      AND CASE WHEN is_awaited THEN state = 'discard' ELSE NOT $3::bool END
), searched AS (
    SELECT * FROM own WHERE $3::bool AND NOT is_awaited AND (system_identifier < $2::text OR system_identifier > $2::text)
    UNION ALL
    (SELECT * FROM own WHERE $3::bool AND NOT is_awaited AND is_current ORDER BY commit_lsn, ordinal, id LIMIT 20000)
    UNION ALL
    SELECT * FROM requested WHERE NOT has_queue
    UNION ALL
    SELECT m.*
    FROM (SELECT topic, key FROM requested WHERE has_queue
          UNION SELECT * FROM unnest($4::text[], $5::bytea[]) WHERE NOT $3::bool) q,
         LATERAL (SELECT * FROM own WHERE topic = q.topic AND md5(key) = md5(q.key) AND key = q.key OFFSET 0) m
), placed AS (
    SELECT id, is_current, commit_lsn, ordinal, first_value(id) OVER queue AS queue,
           bool_or(state = 'parked' OR (is_awaited AND state <> 'discard')) OVER queue AS is_blocked
    FROM searched
    WINDOW queue AS (PARTITION BY topic, key, CASE WHEN NOT has_queue THEN id END ORDER BY is_current, commit_lsn, ordinal, id)
)
SELECT array_agg(id ORDER BY is_current, commit_lsn, ordinal, id), array_agg(queue ORDER BY is_current, commit_lsn, ordinal, id),
       max(commit_lsn) FILTER (WHERE is_current)::text,
       (array_agg(ordinal ORDER BY is_current DESC, commit_lsn DESC, ordinal DESC))[1],
       (SELECT count(*) FROM placed)
FROM placed WHERE NOT is_blocked

-- name: batch
-- Reads messages in the order of their ids in $2, and omits those that are undecided. $1 slot, $3 the maximum size of the
-- values, which the first message may exceed.
SELECT id, epoch, commit_lsn::text, ordinal, message_id, topic, key, value, headers::text, row::text, state, parked_at
FROM (SELECT p.*, place, sum(value_bytes) OVER (ORDER BY place) AS total
      FROM unnest($2::int8[]) WITH ORDINALITY AS wanted (id, place),
           LATERAL (SELECT * FROM walpost.parked_messages WHERE id = wanted.id OFFSET 0) p
      WHERE slot_name = $1::text AND state <> 'parked') found
WHERE total - value_bytes < $3::int8
ORDER BY place

-- name: changes
-- Returns how many messages were ever updated and deleted, or no row if the server keeps no statistics. A session reports
-- its changes within seconds of its commit, and at the latest when it ends.
SELECT pg_stat_get_tuples_updated(parked), pg_stat_get_tuples_deleted(parked)
FROM to_regclass('walpost.parked_messages') parked
WHERE parked IS NOT NULL AND current_setting('track_counts')::bool

-- name: settle
-- Deletes the messages that were published or discarded, and parks those that were rejected again. $1 slot, $2 the ids
-- that are done, $3 the ids that failed, $4 their reasons, $5 their errors. Returns the number and size of the deleted
-- messages. Here and below, IS TRUE keeps a planner without statistics from reading an index of the whole slot. For an
-- empty array, it would read all of a partial index.
WITH failed AS (
    UPDATE walpost.parked_messages p
    SET state = 'parked', reason = f.reason, error = f.error, attempts = p.attempts + 1, updated_at = clock_timestamp()
    FROM unnest($3::int8[], $4::text[], $5::text[]) AS f (id, reason, error)
    WHERE (p.slot_name = $1::text) IS TRUE AND p.id = f.id AND p.id = ANY ($3::int8[]) AND cardinality($3::int8[]) > 0
), done AS (
    DELETE FROM walpost.parked_messages
    WHERE (slot_name = $1::text) IS TRUE AND id = ANY ($2::int8[]) AND cardinality($2::int8[]) > 0
    RETURNING value_bytes
)
SELECT count(*), coalesce(sum(value_bytes), 0)::int8 FROM done

-- name: empty
-- Returns those of these queues that are empty. $1 slot, $2 topics, $3 keys.
SELECT u.topic, u.key
FROM unnest($2::text[], $3::bytea[]) AS u (topic, key)
WHERE NOT EXISTS (
    SELECT FROM walpost.parked_messages p
    WHERE p.slot_name = $1::text AND p.topic = u.topic AND md5(p.key) = md5(u.key) AND p.key = u.key OFFSET 0)

-- name: summary
-- The columns that describe the message p. A value that was left in the outbox has its size in its reference. In a user's
-- text, the quotes would be escaped.
p.id, p.state, p.topic, p.key, p.message_id, p.reason, p.error, p.attempts,
greatest(p.value_bytes, (SELECT max(size[1]::int8) FROM regexp_matches(
    CASE WHEN p.value IS NULL THEN p.row::text END, '"bytes": ?([0-9]{1,18})[}]', 'g') size)),
to_char(p.parked_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'),
extract(epoch FROM clock_timestamp() - p.parked_at)::float8,
(SELECT count(*) FROM walpost.parked_messages b
 WHERE b.slot_name = p.slot_name AND b.topic = p.topic AND md5(b.key) = md5(p.key) AND b.key = p.key
   AND length(b.key) > 0 AND b.state = 'waiting')

-- name: list
-- Lists parked messages by id. $1 slots, $2 whether to include those that wait behind others, $3 the maximum number, $4
-- a reason whose messages are omitted, or NULL.
SELECT summary FROM walpost.parked_messages p
WHERE p.slot_name = ANY ($1::text[]) AND ($2::bool OR p.state <> 'waiting') AND p.reason IS DISTINCT FROM $4::text
ORDER BY p.id
LIMIT $3::int8

-- name: show
-- Returns one parked message with its full contents. $1 slots, $2 id.
SELECT summary, p.value, p.headers::text, p.row::text, p.epoch, p.commit_lsn::text, p.ordinal
FROM walpost.parked_messages p
WHERE (p.slot_name = ANY ($1::text[])) IS TRUE AND p.id = $2::int8

-- name: wish
-- Requests that the relay retry or discard messages. $1 slots, $2 retry or discard, $3 the ids, $4 whether to select
-- all undecided messages apart from gaps. Returns the ids that changed.
UPDATE walpost.parked_messages
SET state = $2::text, updated_at = clock_timestamp()
WHERE (slot_name = ANY ($1::text[])) IS TRUE AND (id = ANY ($3::int8[]) OR $4::bool AND state = 'parked' AND reason <> 'gap')
  AND state <> $2::text
RETURNING id

-- name: remaining
-- $1 the ids.
SELECT coalesce(json_agg(m ORDER BY id), '[]')::text
FROM (SELECT id, state, error, slot_name IN (SELECT slot_name FROM pg_replication_slots WHERE active) AS has_relay
      FROM walpost.parked_messages WHERE id = ANY ($1::int8[])) m

-- name: value
-- Reads a value that stayed in the outbox when its message was parked, as bytes. The placeholders are value,
-- outbox_messages and is_row. value is the column if that is a bytea, and otherwise the expression `text`. Only the
-- first row has a value, and a second row shows that the reference is ambiguous.
SELECT CASE WHEN row_number() OVER () = 1 THEN value END FROM outbox_messages WHERE is_row LIMIT 2

-- name: row_is_gone
-- Returns whether the row of a large value has been deleted, which is unknown if row security can hide it. The
-- placeholders are outbox_messages and is_row. $1 the table's name.
SELECT NOT row_security_active($1::text) AND NOT EXISTS (SELECT FROM outbox_messages WHERE is_row)

-- name: text
-- An expression for a column's text as the stream carries it, which is in UTF-8 unless the database has no encoding.
-- The placeholder payload stands for the column.
convert_to(payload::text, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END)

-- name: type_name
-- Returns the SQL name of a type without a length limit, or null if the type does not exist. $1 its oid.
SELECT CASE WHEN EXISTS (SELECT FROM pg_type WHERE oid = $1::int8::oid) THEN format_type($1::int8::oid, -1) END

-- name: rows
-- Lists the rows that were parked as columns, by id. It omits the queues of whole tables, whose names contain a space,
-- and the rows that may not be due yet, which belong to no queue.
-- $1 slot, $2 the last id that was read, $3 the maximum number, $4 the maximum size, which the first row may exceed.
SELECT id, topic, key, row::text
FROM (
    SELECT p.id, p.topic, p.key, p.row, p.value_bytes, sum(p.value_bytes) OVER (ORDER BY p.id) AS total
    FROM walpost.parked_messages p
    WHERE (p.slot_name = $1::text) IS TRUE AND p.id > $2::int8 AND p.row IS NOT NULL AND coalesce(strpos(p.topic, ' '), 0) = 0
      AND p.value IS NULL AND p.reason IS DISTINCT FROM 'undecided_time'
    ORDER BY p.id
    LIMIT $3::int8
) found
WHERE total - value_bytes < $4::int8
ORDER BY id

-- name: place
-- Gives parked messages another topic and key. $1 slot, $2 its holder, or NULL if it has none, $3 the ids, $4 topics,
-- $5 keys.
UPDATE walpost.parked_messages p
SET topic = n.topic, key = n.key, updated_at = clock_timestamp()
FROM unnest($3::int8[], $4::text[], $5::bytea[]) AS n (id, topic, key)
WHERE (p.slot_name = $1::text) IS TRUE AND p.id = n.id
  AND ($2::text IS NULL OR EXISTS (
      SELECT FROM walpost.checkpoint c WHERE c.slot_name = $1::text AND c.holder = $2::text))

-- name: advance_epoch
-- Messages from another server's WAL keep their epoch, because their LSNs may exceed those of this server. $1 slot, $2
-- system identifier, $3 the slot's epoch.
UPDATE walpost.parked_messages SET epoch = $3::int8
WHERE slot_name = $1::text AND system_identifier = $2::text AND epoch < $3::int8

-- name: contents
-- Lists the parked messages, newest first, each with its message id, the digest of its record or of its columns, and its
-- identity. A large value that stayed in the outbox has no digest. $1 slots. The first message of each queue also has its
-- topic and key.
-- Unless $2 is null, only the messages with that topic are listed, from the position $3 on.
WITH heads AS (
    SELECT DISTINCT ON (slot_name, topic, key) id FROM walpost.parked_messages WHERE slot_name = ANY ($1::text[])
    ORDER BY slot_name, topic, key, system_identifier = (SELECT system_identifier::text FROM pg_control_system()),
             commit_lsn, ordinal, id)
SELECT message_id,
       CASE WHEN value IS NULL AND strpos(row::text, '"in_table"') > 0 THEN NULL
            WHEN value IS NULL AND (json_typeof(row) = 'array' OR starts_with(row::text, '{"oid"'))
            THEN sha256(sha256(convert_to(row::text, 'UTF8')))
            ELSE sha256(sha256(convert_to(topic, 'UTF8')) || sha256(coalesce(key, '')) || sha256(coalesce(value, '')))
       END,
       coalesce(row_identity::text, 'null'),
       CASE WHEN id IN (TABLE heads) THEN topic END, CASE WHEN id IN (TABLE heads) THEN key END,
       (SELECT name FROM concat_ws(' ', m.slot_name, m.commit_lsn, m.ordinal, m.message_id) name
        WHERE NOT EXISTS (SELECT FROM walpost.receipts WHERE stage = 'parked' AND parked_as = name OFFSET 0))
FROM walpost.parked_messages m
WHERE slot_name = ANY ($1::text[]) AND ($2::text IS NULL OR topic = $2::text AND commit_lsn >= $3::text::pg_lsn)
ORDER BY id DESC
