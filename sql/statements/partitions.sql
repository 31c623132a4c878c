-- name: bounds
-- Returns the condition with which Postgres reads only one partition of the outbox, or no row if either table has been
-- replaced or the partition has left. $1 the partition's oid, $2 the outbox's oid and $3 its name.
SELECT pg_get_partition_constraintdef(inhrelid) FROM pg_inherits
WHERE inhrelid = $1::oid AND inhparent = $2::oid AND inhparent = $3::text::regclass AND NOT inhdetachpending

-- name: rows_to_keep
-- Counts the rows of one partition that are young or lack evidence, and those of them that are not young. With EXISTS,
-- the planner would count on an early match and join the receipts in a nested loop.
SELECT count(*), count(*) FILTER (WHERE is_due) FROM outbox_messages
WHERE (in_partition) AND has_no_receipt AND (is_due AND is_covered AND is_confirmed AND NOT is_exception) IS NOT TRUE

-- name: partitioned
-- $1 the oids of some tables.
SELECT partrelid FROM pg_partitioned_table WHERE partrelid = ANY ($1::oid[])
