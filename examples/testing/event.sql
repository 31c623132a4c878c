-- This statement stands in for an application that commits an event.
INSERT INTO outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload)
VALUES (gen_random_uuid(), 'order', '4711', 'OrderPaid', '{"id": 4711}');
