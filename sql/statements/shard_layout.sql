-- name: read
-- Lists the shards of an outbox, including closing and closed ones. $1 outbox.
SELECT coalesce(jsonb_agg(jsonb_build_object(
           'slot', slot_name, 'publication', publication, 'generation', generation, 'index', shard, 'count', shards,
           'state', state, 'closes_at', closes_at) ORDER BY generation, shard), '[]')::text
FROM walpost.shards
WHERE outbox = $1::text

-- name: closes_at
-- Returns the end position of a closing shard, which is null until it is set, or no row if the shard is not closing. $1
-- slot.
SELECT closes_at::text FROM walpost.shards WHERE slot_name = $1::text AND state = 'closing'

-- name: closed
-- Records that all of the shard's rows are in Kafka, and that its slot and checkpoint were dropped. $1 slot.
UPDATE walpost.shards SET state = 'closed', updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'closing'

-- name: prepare
-- Records a shard that is being created. $1 slot, $2 outbox, $3 publication, $4 generation, $5 shard, $6 shards.
INSERT INTO walpost.shards (slot_name, outbox, publication, generation, shard, shards, state)
VALUES ($1::text, $2::text, $3::text, $4::int4, $5::int4, $6::int4, 'prepared')
ON CONFLICT (slot_name) DO UPDATE SET
    outbox = excluded.outbox, publication = excluded.publication, generation = excluded.generation,
        shard = excluded.shard,
    shards = excluded.shards, state = excluded.state, closes_at = NULL, updated_at = clock_timestamp()

-- name: switch
-- Switches to a new generation, in the transaction that changes the publications. $1 outbox, $2 the generation. The new
-- shards get a later epoch than the old ones, so that consumers see their tokens as newer.
WITH former AS (
    UPDATE walpost.shards SET state = 'closing', closes_at = NULL, updated_at = clock_timestamp()
    WHERE outbox = $1::text AND generation < $2::int4 AND state = 'open'
    RETURNING slot_name
), later AS (
    UPDATE walpost.shards SET state = 'open', updated_at = clock_timestamp()
    WHERE outbox = $1::text AND generation = $2::int4 AND state = 'prepared'
    RETURNING slot_name
)
UPDATE walpost.checkpoint c
SET epoch = greatest(c.epoch, (SELECT max(o.epoch) + 1 FROM walpost.checkpoint o JOIN former USING (slot_name)))
FROM later
WHERE c.slot_name = later.slot_name

-- name: forget
-- $1 slot.
DELETE FROM walpost.shards WHERE slot_name = $1::text

-- name: undivided
-- Records the slot of an unsharded outbox as the only shard of generation 0. $1 slot, $2 publication.
INSERT INTO walpost.shards (slot_name, outbox, publication, generation, shard, shards, state)
VALUES ($1::text, $1::text, $2::text, 0, 0, 1, 'open')
ON CONFLICT (slot_name) DO NOTHING

-- name: say_end
-- Sets the end of a closing shard. Any position after the change of its publication is valid. $1 slot.
UPDATE walpost.shards SET closes_at = pg_current_wal_insert_lsn(), updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'closing' AND closes_at IS NULL

-- name: follow_epoch
-- No relay streams from the open shards yet, because they wait for the closing one. $1 outbox, $2 the closing slot.
UPDATE walpost.checkpoint c SET epoch = former.epoch + 1, updated_at = clock_timestamp()
FROM walpost.shards s, walpost.checkpoint former
WHERE s.slot_name = c.slot_name AND s.outbox = $1::text AND s.state = 'open'
  AND former.slot_name = $2::text AND c.epoch <= former.epoch
