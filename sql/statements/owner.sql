-- name: current
-- The publication $2, as its part of the fingerprint, its owner and its other attributes.
SELECT 'publication=' || p.oid || '/' || p.xmin::text || ' ' AS version, p.pubowner::text AS owner,
       to_jsonb(p) - 'pubowner' AS options,
       EXISTS (SELECT FROM pg_publication_rel r WHERE r.prpubid = p.oid AND to_jsonb(r) ->> 'prqual' IS NOT NULL) AS filters
FROM pg_publication p WHERE p.pubname = $2::text

-- name: note
-- The note for the checkpoint c. A row filter counts until the epoch ends, because the horizon passes the rows that it
-- has excluded.
to_jsonb(live) || jsonb_build_object('epoch', c.epoch, 'filters', live.filters
    OR (c.notes -> 'publication' @> jsonb_build_object('epoch', c.epoch, 'filters', true)) IS TRUE)

-- name: remember
-- Stores the publication in the notes of slot $1, if it is the one in the checkpoint's fingerprint.
UPDATE walpost.checkpoint c SET notes = coalesce(notes, '{}') || jsonb_build_object('publication', {note})
FROM ({current}) live
WHERE c.slot_name = $1::text AND starts_with(c.fingerprint, live.version)
  AND c.notes -> 'publication' IS DISTINCT FROM {note}

-- name: change
-- Returns a row if the publication differs from the stored one only in its owner.
SELECT stored ->> 'version' AS old_version, live.version,
       stored || jsonb_build_object('version', live.version, 'owner', live.owner) AS note
FROM walpost.checkpoint c, jsonb_extract_path(c.notes, 'publication') stored, ({current}) live
WHERE c.slot_name = $1::text AND starts_with(c.fingerprint, stored ->> 'version') AND c.fingerprint NOT LIKE '% changed'
  AND stored ->> 'owner' <> live.owner AND stored -> 'options' = live.options

-- name: follow
-- Updates only the publication's part of the fingerprints, so that any other change is still noticed.
WITH change AS ({change}),
     list AS (UPDATE walpost.table_lists SET fingerprint = replace(fingerprint, old_version, version)
              FROM change WHERE outbox = $1::text)
UPDATE walpost.checkpoint
SET fingerprint = replace(fingerprint, old_version, version), notes = jsonb_set(notes, '{publication}', note)
FROM change WHERE slot_name = $1::text AND starts_with(fingerprint, old_version)

-- name: sent_every_row
-- Returns whether the publication in the checkpoint of slot $1 had no row filter.
SELECT EXISTS (SELECT FROM walpost.checkpoint c, jsonb_extract_path(c.notes, 'publication') stored
               WHERE c.slot_name = $1::text AND starts_with(c.fingerprint, stored ->> 'version')
                 AND stored -> 'filters' = 'false')
