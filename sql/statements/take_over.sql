-- name: read
-- $1 outbox.
SELECT progress::text FROM walpost.take_overs WHERE outbox = $1::text

-- name: write
-- $1 outbox, $2 the progress.
INSERT INTO walpost.take_overs (outbox, progress) VALUES ($1::text, $2::text::jsonb)
ON CONFLICT (outbox) DO UPDATE SET progress = excluded.progress

-- name: forget
-- $1 outbox.
DELETE FROM walpost.take_overs WHERE outbox = $1::text
