-- name: version
-- The version of schema walpost.
SELECT max(version) FROM walpost.schema_version

-- name: read
-- $1 slot.
SELECT (to_jsonb(c) || jsonb_build_object(
    'database_oid', database_oid::int8,
    'table_oid', table_oid::int8,
    'horizon', horizon::text::numeric,
    'pending', CASE WHEN (pending_horizon, pending_lsn) IS NOT NULL THEN jsonb_build_array(pending_horizon::text::numeric, pending_lsn) END,
    'age_seconds', extract(epoch FROM clock_timestamp() - updated_at)
))::text
FROM walpost.checkpoint c
WHERE slot_name = $1::text

-- name: begin
-- A new epoch that begins where the slot stands now. $1 slot, $2 relay, $3 system identifier, $4 timeline, $5 database
-- oid, $6 table oid, $7 Kafka cluster id (null: keep what is known), $8 fingerprint, $9 state, $10 the epoch of the checkpoint that
-- it may replace (null: any, -1: none).
--
-- The horizon comes from the slot itself: every transaction that it can still send has an id at or after its
-- catalog_xmin (32 bits, completed here by the server's current id). So it holds also for a slot that was made long
-- ago, and after a failover, where the ids of lost transactions are given out again.
--
-- A checkpoint that is being recovered is left alone: rows that nobody has published yet hang on its horizon.
INSERT INTO walpost.checkpoint AS c (
    slot_name, relay_name, system_identifier, timeline, database_oid, table_oid, kafka_cluster_id, fingerprint, epoch,
    confirmed_lsn, horizon, pending_horizon, pending_lsn, state, updated_at)
SELECT s.slot_name, $2::text, $3::text, $4::int8, $5::oid, $6::oid, $7::text, $8::text,
       extract(epoch FROM clock_timestamp())::int8, s.confirmed_flush_lsn,
       (CASE WHEN whole.id > latest.id THEN whole.id - 4294967296 ELSE whole.id END)::text::xid8,
       NULL, NULL, $9::text, clock_timestamp()
FROM pg_replication_slots s
CROSS JOIN LATERAL (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8 AS id) latest
CROSS JOIN LATERAL (SELECT latest.id / 4294967296 * 4294967296 + s.catalog_xmin::text::int8 AS id) whole
WHERE s.slot_name = $1::text AND s.confirmed_flush_lsn IS NOT NULL
ON CONFLICT (slot_name) DO UPDATE SET
    relay_name = excluded.relay_name,
    system_identifier = excluded.system_identifier,
    timeline = excluded.timeline,
    database_oid = excluded.database_oid,
    table_oid = excluded.table_oid,
    kafka_cluster_id = coalesce(excluded.kafka_cluster_id, c.kafka_cluster_id),
    fingerprint = excluded.fingerprint,
    epoch = greatest(excluded.epoch, c.epoch + 1),
    confirmed_lsn = excluded.confirmed_lsn,
    horizon = coalesce(excluded.horizon, c.horizon),
    pending_horizon = NULL,
    pending_lsn = NULL,
    state = excluded.state,
    updated_at = excluded.updated_at
WHERE c.state <> 'recovering' AND ($10::int8 IS NULL OR c.epoch = $10::int8)
RETURNING epoch, confirmed_lsn::text, horizon::text

-- name: record
-- Commits a confirmed LSN, before Postgres hears of it. $1 publication, $2 schema and $3 name of the table, $4 slot,
-- $5 epoch, $6 the LSN. One row comes back: the fingerprint now, whether the checkpoint moved, and the checkpoint as it was.
--
-- The fingerprint is read in this statement, so after the LSN was received: a publication that was changed before it
-- stops the checkpoint. An LSN below the recorded one changes nothing: within an epoch the checkpoint never goes back.
--
-- The horizon: the snapshot of this statement is older than the insert LSN that it takes, so every transaction older
-- than the snapshot's xmin has its commit below that LSN. Once that LSN is confirmed, all of their rows are.
WITH published AS MATERIALIZED (
    SELECT {fingerprint} AS fingerprint
), moved AS (
    UPDATE walpost.checkpoint c
    SET confirmed_lsn = $6::text::pg_lsn,
        horizon = CASE WHEN c.pending_lsn <= $6::text::pg_lsn THEN c.pending_horizon ELSE c.horizon END,
        pending_horizon = CASE WHEN c.pending_lsn > $6::text::pg_lsn THEN c.pending_horizon
                               ELSE pg_snapshot_xmin(pg_current_snapshot()) END,
        pending_lsn = CASE WHEN c.pending_lsn > $6::text::pg_lsn THEN c.pending_lsn
                           ELSE pg_current_wal_insert_lsn() END,
        updated_at = clock_timestamp()
    FROM published
    WHERE c.slot_name = $4::text
      AND c.epoch = $5::int8
      AND c.state <> 'recovering'
      AND c.fingerprint = published.fingerprint
      AND c.confirmed_lsn <= $6::text::pg_lsn
    RETURNING c.slot_name
)
SELECT published.fingerprint, EXISTS (SELECT FROM moved), c.fingerprint, c.epoch, c.state, c.confirmed_lsn::text
FROM published LEFT JOIN walpost.checkpoint c ON c.slot_name = $4::text

-- name: sign_on
-- $1 slot, $2 epoch, $3 who streams now, $4 the fingerprint that was looked at (null: any). A checkpoint that another command is recovering is left
-- alone, and so is one that has followed a change of the publication since.
UPDATE walpost.checkpoint
SET state = 'streaming', holder = $3::text, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND epoch = $2::int8 AND state <> 'recovering'
  AND ($4::text IS NULL OR fingerprint = $4::text)

-- name: kafka_cluster
-- Stamps the checkpoint with the cluster that its first run met. $1 slot, $2 Kafka cluster id.
UPDATE walpost.checkpoint
SET kafka_cluster_id = $2::text, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND kafka_cluster_id IS NULL

-- name: adopt
-- Gives the checkpoint to another relay; the Kafka cluster is the one that its next run meets. $1 slot, $2 relay.
UPDATE walpost.checkpoint
SET relay_name = $2::text, kafka_cluster_id = NULL, updated_at = clock_timestamp()
WHERE slot_name = $1::text

-- name: end
-- $1 slot.
DELETE FROM walpost.checkpoint WHERE slot_name = $1::text

-- name: sharing
-- Other slots whose relays read the same publication. $1 slot, $2 oid of the publication.
SELECT slot_name FROM walpost.checkpoint
WHERE slot_name <> $1::text AND starts_with(fingerprint, 'publication=' || $2::oid::text || '/')
ORDER BY slot_name

-- name: durable
-- Waits for the commit of this session to be on this server's disk, if the session would not wait at all.
SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off'

-- name: sign_off
-- $1 slot, $2 epoch, $3 who has streamed. One who comes late must not sign off the relay that has taken over since.
UPDATE walpost.checkpoint
SET state = 'signed_off', holder = NULL, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND epoch = $2::int8 AND state <> 'recovering' AND holder = $3::text

-- name: changed
-- Notes that what is published was seen to differ from this fingerprint: it will not equal it again, also where the change is
-- undone, since rows that committed meanwhile are in no stream. $1 slot, $2 the fingerprint as recorded, $3 what else is to be noted.
UPDATE walpost.checkpoint
SET fingerprint = fingerprint || $3::text || ' changed', updated_at = clock_timestamp()
WHERE slot_name = $1::text AND fingerprint = $2::text AND fingerprint NOT LIKE '% changed' AND state <> 'recovering'

-- name: look
-- Whether the checkpoint is still this epoch's, and what is published still what it says. $1 publication, $2 schema and $3 name of the
-- table, $4 slot, $5 epoch. One row comes back, like that of the statement that commits a position.
SELECT published.fingerprint,
       coalesce(c.epoch = $5::int8 AND c.state <> 'recovering' AND c.fingerprint = published.fingerprint, false),
       c.fingerprint, c.epoch, c.state, c.confirmed_lsn::text
FROM (SELECT {fingerprint} AS fingerprint) published
LEFT JOIN walpost.checkpoint c ON c.slot_name = $4::text

-- name: skip_to
-- Lets a slot that no relay has streamed from begin at a later position. The horizon stays, which is the safe side. $1 slot, $2 the LSN.
UPDATE walpost.checkpoint
SET confirmed_lsn = greatest(confirmed_lsn, $2::text::pg_lsn), updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'signed_off' AND kafka_cluster_id IS NULL AND pending_lsn IS NULL

-- name: forget_use
-- Removes the traces of a relay that has published nothing. Position and horizon stay. $1 slot.
UPDATE walpost.checkpoint
SET kafka_cluster_id = NULL, pending_horizon = NULL, pending_lsn = NULL, state = 'signed_off', holder = NULL,
    updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state <> 'recovering'
