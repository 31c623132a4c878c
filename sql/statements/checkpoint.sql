-- name: version
-- The version of schema walpost.
SELECT max(version) FROM walpost.schema_version

-- name: early_relays
-- Lists the slots from which a relay from before 0.5.0 is streaming. Later ones note the epoch with the publication, and
-- the earliest formats lack the column of the notes.
SELECT slot_name FROM walpost.checkpoint c JOIN pg_replication_slots USING (slot_name)
WHERE active AND state = 'streaming' AND to_jsonb(c) #> '{notes,publication,epoch}' IS NULL
ORDER BY slot_name

-- name: read
-- $1 slot.
SELECT (to_jsonb(c) || jsonb_build_object(
    'database_oid', database_oid::int8,
    'table_oid', table_oid::int8,
    'horizon', horizon::text::numeric,
    'pending', CASE WHEN (pending_horizon, pending_lsn) IS NOT NULL
        THEN jsonb_build_array(pending_horizon::text::numeric, pending_lsn) END,
    'age_seconds', extract(epoch FROM clock_timestamp() - updated_at)
))::text
FROM walpost.checkpoint c
WHERE slot_name = $1::text

-- name: begin
-- Begins a new epoch at the slot's current position. $1 slot, $2 relay, $3 system identifier, $4 timeline, $5 database
-- oid, $6 table oid, $7 Kafka cluster id (null: keep the stored one), $8 fingerprint, $9 state, $10 the epoch of the
-- checkpoint that it may replace (null: any, -1: none), $11 a position of that checkpoint, at which the epoch begins
-- with the stored horizon if the slot is behind it.
--
-- The horizon is the slot's catalog_xmin, extended to 64 bits with the server's current id. Every transaction that the
-- slot can still send has an id at or after it. That also holds for a slot that was created long ago, and after a
-- failover, when the ids of lost transactions are reused.
--
-- A checkpoint that is being recovered is left unchanged, because its horizon identifies rows that are still
-- unpublished.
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
    confirmed_lsn = greatest(excluded.confirmed_lsn, $11::text::pg_lsn),
    horizon = CASE WHEN excluded.confirmed_lsn < $11::text::pg_lsn THEN coalesce(c.horizon, excluded.horizon)
                   ELSE coalesce(excluded.horizon, c.horizon) END,
    pending_horizon = NULL,
    pending_lsn = NULL,
    state = excluded.state,
    updated_at = excluded.updated_at
WHERE c.state <> 'recovering' AND ($10::int8 IS NULL OR c.epoch = $10::int8)
RETURNING epoch, confirmed_lsn::text, horizon::text

-- name: record
-- Commits an LSN before it is confirmed to Postgres. $1 publication, $2 schema and $3 name of the table, $4 slot, $5
-- epoch, $6 the LSN. Returns one row with the current fingerprint, whether the checkpoint was updated, and its previous
-- values.
--
-- The fingerprint is read in this statement, and therefore after the LSN was received, so any earlier change of the
-- publication blocks the update. An LSN below the recorded one changes nothing, because the checkpoint never moves back
-- within an epoch.
--
-- The statement's snapshot is older than the insert LSN that it reads, so every transaction older than the snapshot's
-- xmin has its commit below that LSN. Once that LSN is confirmed, so are all of their rows, and the xmin becomes the
-- horizon.
WITH published AS MATERIALIZED (
    SELECT {fingerprint} AS fingerprint, pg_current_wal_insert_lsn() AS insert_lsn
), moved AS (
    UPDATE walpost.checkpoint c
    SET confirmed_lsn = $6::text::pg_lsn,
        confirmed_at = clock_timestamp(),
        horizon = CASE WHEN c.pending_lsn <= $6::text::pg_lsn THEN c.pending_horizon ELSE c.horizon END,
        pending_horizon = CASE WHEN c.pending_lsn > $6::text::pg_lsn THEN c.pending_horizon
                               ELSE pg_snapshot_xmin(pg_current_snapshot()) END,
        pending_lsn = CASE WHEN c.pending_lsn > $6::text::pg_lsn THEN c.pending_lsn
                           ELSE published.insert_lsn END,
        {snapshots}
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

-- name: snapshots
-- An assignment for `record`, which keeps the whole snapshots of the horizon and the pending horizon in a note. The note
-- names the epoch and the pending LSN, so it is void after any other statement or an earlier release has changed them.
-- It is written only beside a transaction that is older than the row's previous version, because the horizon suffices
-- otherwise.
notes = (
    SELECT CASE
        WHEN c.pending_lsn > $6::text::pg_lsn THEN c.notes
        WHEN settled IS NULL AND pending IS NULL THEN c.notes
        ELSE coalesce(c.notes, '{}') || jsonb_build_object('snapshots', jsonb_build_object(
            'epoch', c.epoch, 'pending_lsn', published.insert_lsn, 'settled', settled, 'pending', pending))
    END
    FROM (SELECT CASE WHEN c.notes -> 'snapshots' @> jsonb_build_object('epoch', c.epoch, 'pending_lsn', c.pending_lsn)
                      THEN c.notes #>> '{snapshots,pending}' END,
                 CASE WHEN age(pg_snapshot_xmin(pg_current_snapshot())::xid) > age(c.xmin)
                      THEN pg_current_snapshot()::text END) snapshots (settled, pending)),

-- name: settled_snapshot
-- Returns the xmax and the open transactions of the horizon's snapshot, if that is stored. $1 slot, $2 epoch, $3 confirmed
-- LSN and $4 horizon of the inspected checkpoint.
SELECT pg_snapshot_xmax(settled)::text::int8, ARRAY(SELECT pg_snapshot_xip(settled)::text::int8)
FROM walpost.checkpoint c, LATERAL (SELECT (c.notes #>> '{snapshots,settled}')::pg_snapshot) note (settled)
WHERE c.slot_name = $1::text AND c.epoch = $2::int8 AND c.confirmed_lsn = $3::text::pg_lsn
  AND c.notes -> 'snapshots' @> jsonb_build_object('epoch', c.epoch, 'pending_lsn', c.pending_lsn)
  AND pg_snapshot_xmin(settled)::text::int8 = $4::int8

-- name: sign_on
-- $1 slot, $2 epoch, $3 the new holder, $4 the fingerprint that it inspected (null: any). The checkpoint is left
-- unchanged if it is being recovered, or if its fingerprint has been updated since.
UPDATE walpost.checkpoint
SET state = 'streaming', holder = $3::text, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND epoch = $2::int8 AND state <> 'recovering'
  AND ($4::text IS NULL OR fingerprint = $4::text)

-- name: kafka_cluster
-- Stores the Kafka cluster of the first run. $1 slot, $2 Kafka cluster id.
UPDATE walpost.checkpoint
SET kafka_cluster_id = $2::text, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND kafka_cluster_id IS NULL

-- name: adopt
-- Transfers the checkpoint to another relay, whose next run stores its Kafka cluster. $1 slot, $2 relay.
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
-- Raises a default of synchronous_commit that waits for no standby to the level $1.
SELECT set_config('synchronous_commit', $1::text, false) WHERE current_setting('synchronous_commit') IN ('off', 'local')

-- name: sign_off
-- $1 slot, $2 epoch, $3 the holder. A delayed statement must not sign off the relay that has since taken over.
UPDATE walpost.checkpoint
SET state = 'signed_off', holder = NULL, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND epoch = $2::int8 AND state <> 'recovering' AND holder = $3::text

-- name: changed
-- Records that the publication or the table has differed from this fingerprint. The fingerprint then never matches
-- again, even if the change is reverted, because rows that were committed in between are in no stream. $1 slot, $2 the
-- recorded fingerprint, $3 that fingerprint with its markers.
UPDATE walpost.checkpoint
SET fingerprint = $3::text, updated_at = clock_timestamp()
WHERE slot_name = $1::text AND fingerprint = $2::text AND state <> 'recovering'

-- name: request_recovery
-- $1 slot, $2 the holder, $3 the holder if no relay has streamed, and so none would recover by itself. A recovery that
-- has already begun keeps its holder and its cause, but starts over, because its own slot may have omitted rows. If
-- the slot is lost or has been advanced, that remains the cause, and `auto_recover` decides as usual.
UPDATE walpost.checkpoint c
SET holder = CASE WHEN state = 'recovering' THEN holder WHEN notes ? 'recovery' THEN $2::text ELSE $3::text END,
    notes = CASE WHEN state = 'recovering' THEN notes - 'progress'
                 WHEN EXISTS (SELECT FROM pg_replication_slots s WHERE s.slot_name = c.slot_name
                              AND s.wal_status <> 'lost' AND s.confirmed_flush_lsn <= c.confirmed_lsn)
                 THEN jsonb_set(notes, '{recovery,attempts}', '["publication_changed", 0]') ELSE notes END,
    state = 'recovering', updated_at = clock_timestamp()
WHERE slot_name = $1::text

-- name: look
-- Checks that the checkpoint still belongs to this epoch and that its fingerprint still matches. $1 publication, $2
-- schema and $3 name of the table, $4 slot, $5 epoch. Returns one row with the same columns as `record`.
WITH published AS MATERIALIZED (SELECT {fingerprint} AS fingerprint)
SELECT published.fingerprint,
       coalesce(c.epoch = $5::int8 AND c.state <> 'recovering' AND c.fingerprint = published.fingerprint, false),
       c.fingerprint, c.epoch, c.state, c.confirmed_lsn::text
FROM published LEFT JOIN walpost.checkpoint c ON c.slot_name = $4::text

-- name: skip_to
-- Lets a slot that no relay has streamed from begin at a later position. The horizon is kept, which is the safe choice.
-- $1 slot, $2 the LSN.
UPDATE walpost.checkpoint
SET confirmed_lsn = greatest(confirmed_lsn, $2::text::pg_lsn), updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'signed_off' AND kafka_cluster_id IS NULL AND pending_lsn IS NULL

-- name: forget_use
-- Removes the traces of a relay that has published nothing, but keeps the position and the horizon. $1 slot.
UPDATE walpost.checkpoint
SET kafka_cluster_id = NULL, pending_horizon = NULL, pending_lsn = NULL, state = 'signed_off', holder = NULL,
    updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state <> 'recovering'

-- name: touch
-- A commit that changes nothing, and waits for the synchronous standbys. Returns its transaction. $1 slot.
UPDATE walpost.checkpoint SET state = state WHERE slot_name = $1::text RETURNING xmin::text::oid
