-- name: all
-- Lists the outboxes that have a checkpoint in this database. $1 the oids of some tables. The placeholder is
-- outbox_name. A publication can also contain tables that its relay skips, and a definition outlasts its table's entry.
SELECT DISTINCT ON (o.name) jsonb_build_object(
    'name', o.name,
    'kafka_cluster_id', c.kafka_cluster_id,
    'publication', p.pubname,
    'settings', (SELECT d.definition -> 'settings' FROM walpost.definitions d
                 WHERE d.outbox = o.name AND d.definition ? 'settings' LIMIT 1),
    'shared_table', (SELECT min(given.oid::int8) FROM unnest($1::oid[]) given (oid)
                     WHERE given.oid = c.table_oid OR given.oid IN (
                         SELECT r.prrelid FROM pg_publication_rel r JOIN walpost.definitions d ON d.table_oid = r.prrelid
                         WHERE r.prpubid = p.oid AND d.outbox = o.name)))::text
FROM walpost.checkpoint c
CROSS JOIN LATERAL (SELECT outbox_name) o (name)
LEFT JOIN pg_publication p ON starts_with(c.fingerprint, 'publication=' || p.oid || '/')
ORDER BY o.name, c.updated_at DESC

-- name: of_shard
-- The outbox_name of `all` in a database that has shards.
coalesce((SELECT s.outbox FROM walpost.shards s WHERE s.slot_name = c.slot_name), c.slot_name)
