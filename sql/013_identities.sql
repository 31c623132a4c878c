-- Identifies rows by their primary keys instead of their message ids. Run this after 009. Earlier releases leave these
-- columns NULL.

-- The outbox, the table's OID, the key's columns and a digest of their values.
ALTER TABLE walpost.parked_messages ADD COLUMN IF NOT EXISTS row_identity jsonb;
ALTER TABLE walpost.unsent_messages ADD COLUMN IF NOT EXISTS row_identity jsonb;

-- The attribute number of the column to which row_id refers.
ALTER TABLE walpost.first_rows ADD COLUMN IF NOT EXISTS id_column smallint;
