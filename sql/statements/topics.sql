-- name: all
-- Lists the topics to which an outbox has published. Earlier releases have only noted their names, in which $3
-- stands for too many to list. $1 outbox, $2 its slots.
SELECT topic, topic_id, partitions::int8, former_partitions::int8[] FROM walpost.topics WHERE outbox = $1::text
UNION
SELECT noted, '', NULL, '{}' FROM walpost.checkpoint, jsonb_array_elements_text(notes -> 'used_topics') noted
WHERE slot_name = ANY ($2::text[]) AND noted <> $3::text
  AND NOT EXISTS (SELECT FROM walpost.topics WHERE outbox = $1::text AND topic = noted)

-- name: save
-- Replaces each entry unless another process has changed it. The order keeps shards from deadlocking. $1 outbox, $2 a
-- JSON array of changes.
WITH changes AS (
    SELECT * FROM jsonb_to_recordset($2::text::jsonb)
        AS change (topic text, id text, partitions integer, saved_id text, saved_partitions integer))
INSERT INTO walpost.topics AS stored (outbox, topic, topic_id, partitions)
SELECT $1::text, topic, id, partitions FROM changes
WHERE set_config('synchronous_commit', 'off', true) IS NOT NULL ORDER BY topic
ON CONFLICT (outbox, topic) DO UPDATE
SET topic_id = excluded.topic_id, partitions = excluded.partitions,
    former_partitions = stored.former_partitions || array_remove(ARRAY[nullif(stored.partitions, excluded.partitions)], NULL)
WHERE EXISTS (SELECT FROM changes WHERE topic = stored.topic AND saved_id = stored.topic_id
                                    AND saved_partitions IS NOT DISTINCT FROM stored.partitions)

-- name: accept
-- Lets the next relay that looks at these topics store their real numbers of partitions. $1 outbox, $2 the topics.
UPDATE walpost.topics SET former_partitions = former_partitions || partitions, partitions = NULL
WHERE outbox = $1::text AND topic = ANY ($2::text[]) AND partitions IS NOT NULL

-- name: forget
-- $1 outbox.
DELETE FROM walpost.topics WHERE outbox = $1::text
