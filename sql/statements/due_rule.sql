-- name: is_future
-- A condition on a row: it is due after the present, and more than two seconds after its creation. A creation time that
-- is far ahead was written in another zone.
(row_due > now() AND (row_due > row_created + interval '2 s'
                      OR row_created > greatest(row_due + interval '2 s', now() + interval '2 min')) IS NOT FALSE)

-- name: is_cancelled
-- A condition on a marked row: the mark precedes the due time. A mark that has no time, or that may have been rounded up,
-- counts if the row is still future, or fell due while no relay could have published it.
(is_future
 OR (row_due > row_marked_at AND row_due > coalesce(row_created, row_marked_at) + interval '2 s') IS TRUE
 OR was_missed AND (row_due >= row_marked_at) IS NOT FALSE)

-- name: was_missed
-- A condition on a row: it fell due after outage_start, and would have waited if a relay had streamed it.
(row_due > outage_start AND row_due > row_created + interval '5 s') IS TRUE

-- name: is_changing
-- A condition on a delayed row: a transaction that the snapshot does not include has locked, updated or deleted it. That
-- transaction may have cancelled the row in time. An update of a locked row leaves its own id in xmax, and a change in a
-- savepoint can leave a multixact.
((row_due > row_created + interval '2 s') IS NOT FALSE AND row_due > '-infinity' AND xmax <> 0 AND NOT xmax = xmin
 AND (age(xmax) BETWEEN -1000000000 AND (SELECT age(pg_snapshot_xmin(pg_current_snapshot())::xid))
      OR mxid_age(xmax) BETWEEN 1 AND 1000000))

-- name: standing
-- An expression for a row, which `Standing` describes. It is NULL if the reader may publish the row.
CASE WHEN is_marked THEN CASE WHEN is_cancelled THEN 'cancelled' END
     WHEN is_future OR was_missed OR is_changing THEN date_part('epoch', row_due)::text END

-- name: outage_start
-- Returns the time until which the relay of slot $1 has listed the due rows of the table $2. A relay that lags records
-- checkpoints too, but it leaves the entries after its position unreleased.
SELECT quote_literal(least(confirmed_at, updated_at, (
           SELECT min(try_at) FROM walpost.waiting_rows WHERE table_oid = $2::oid AND try_at > '-infinity')))
FROM walpost.checkpoint WHERE slot_name = $1::text

-- name: usual_delay
-- Returns the multiple of a quarter hour by which the due times of most of the newest rows differ from their creation
-- times, in seconds. It is 0 if any row is due at its creation, because both times then have the same zone.
WITH differences AS (
    SELECT date_part('epoch', due) - date_part('epoch', created) AS seconds FROM (newest_rows) newest (due, created)
    WHERE isfinite(due) AND isfinite(created)
)
SELECT (round(seconds / 900) * 900)::int4 AS delay FROM differences
WHERE abs(seconds - round(seconds / 900) * 900) <= 2 AND abs(seconds) <= 14 * 3600 + 2
GROUP BY 1 HAVING min(abs(seconds)) <= 2 OR count(*) >= 3 AND count(*) * 2 > (SELECT count(*) FROM differences)
ORDER BY min(abs(seconds)) LIMIT 1

-- name: newest_creation
-- Returns the seconds by which the newest creation time, read as UTC, is ahead of the present.
SELECT date_part('epoch', max(created)) - date_part('epoch', now()) FROM (newest_rows) newest (created) WHERE isfinite(created)
