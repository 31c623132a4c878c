-- The publication contains only the outbox and only inserts, so the application's updates and deletes need no replica
-- identity. It must exist before the slot, which sees the catalog as it was at each change. `walpost setup` replaces
-- walpost and outbox_messages with the configured names, and then adds walpost.updated_rows (see 122).
CREATE PUBLICATION walpost FOR TABLE outbox_messages WITH (publish = 'insert', publish_via_partition_root = true);
