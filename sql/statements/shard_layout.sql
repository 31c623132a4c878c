-- name: read
-- The shards of an outbox, those on their way out included. $1 outbox.
SELECT coalesce(jsonb_agg(jsonb_build_object(
           'slot', slot_name, 'publication', publication, 'generation', generation, 'index', shard, 'count', shards,
           'state', state, 'closes_at', closes_at) ORDER BY generation, shard), '[]')::text
FROM walpost.shards
WHERE outbox = $1::text

-- name: closes_at
-- The end of a shard that is closing; null: nobody has said it yet. No row: it is not closing. $1 slot.
SELECT closes_at::text FROM walpost.shards WHERE slot_name = $1::text AND state = 'closing'

-- name: closed
-- All that the shard had to send is in Kafka, and its slot and record are gone. $1 slot.
UPDATE walpost.shards SET state = 'closed', updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'closing'

-- name: prepare
-- A shard of a division that is being created. $1 slot, $2 outbox, $3 publication, $4 generation, $5 shard, $6 shards.
INSERT INTO walpost.shards (slot_name, outbox, publication, generation, shard, shards, state)
VALUES ($1::text, $2::text, $3::text, $4::int4, $5::int4, $6::int4, 'prepared')
ON CONFLICT (slot_name) DO UPDATE SET
    outbox = excluded.outbox, publication = excluded.publication, generation = excluded.generation, shard = excluded.shard,
    shards = excluded.shards, state = excluded.state, closes_at = NULL, updated_at = clock_timestamp()

-- name: switch
-- The new division takes over, in the transaction that changes what the publications pass. $1 outbox, $2 its generation.
-- An epoch that is not older than any before lets consumers that remember tokens take the new ones for newer.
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
-- The slot of an outbox that was not divided so far, as the only shard of its first division. $1 slot, $2 publication.
INSERT INTO walpost.shards (slot_name, outbox, publication, generation, shard, shards, state)
VALUES ($1::text, $1::text, $2::text, 0, 0, 1, 'open')
ON CONFLICT (slot_name) DO NOTHING

-- name: say_end
-- Sets the end of a shard that is closing: after the publication was changed any position will do. $1 slot.
UPDATE walpost.shards SET closes_at = pg_current_wal_insert_lsn(), updated_at = clock_timestamp()
WHERE slot_name = $1::text AND state = 'closing' AND closes_at IS NULL
