-- The columns that a schema of an earlier release lacks, and that such a release leaves unchanged. Run this after 009.

-- What relays need to know after a failover, such as the last published row of each table.
ALTER TABLE walpost.checkpoint ADD COLUMN IF NOT EXISTS notes jsonb;

-- Identifies a row by the outbox, the table's OID, the primary key's columns and a digest of their values.
ALTER TABLE walpost.parked_messages ADD COLUMN IF NOT EXISTS row_identity jsonb;
ALTER TABLE walpost.unsent_messages ADD COLUMN IF NOT EXISTS row_identity jsonb;

-- The attribute number of the column to which row_id refers.
ALTER TABLE walpost.first_rows ADD COLUMN IF NOT EXISTS id_column smallint;
