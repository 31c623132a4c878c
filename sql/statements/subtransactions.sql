-- name: rolled_back
-- Returns those of the transactions $1 that were rolled back, or NULL if the server no longer knows the status of one.
-- The stream has 32-bit ids, each of which stands for the 64-bit id that is nearest to the current one.
SELECT CASE WHEN count(status) = count(*) THEN coalesce(array_agg(id) FILTER (WHERE status = 'aborted'), '{}') END
FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8) snapshot (latest), unnest($1::oid[]) id,
     pg_xact_status((latest + (id::int8 - latest)::bit(32)::int4)::text::xid8) status
