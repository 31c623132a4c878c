<?php

declare(strict_types=1);

use Illuminate\Database\ConnectionInterface;
use Illuminate\Support\Str;

/**
 * Writes events to the outbox, in the transaction of the change that they tell of, and returns their message ids.
 * Laravel's container makes one for the default connection: app(Outbox::class), or a constructor's parameter.
 */
final class Outbox
{
    public function __construct(private ConnectionInterface $connection, private string $table = 'outbox_messages')
    {
    }

    /** For the table with an event type. The topic follows from the aggregate type. */
    public function record(string $aggregateType, string $aggregateId, string $eventType, array $payload): string
    {
        return $this->insert($aggregateType, $aggregateId, $payload, ['event_type' => $eventType]);
    }

    /** For the table with a topic, which has no event type: the topic or the payload has to tell it. */
    public function recordTo(string $topic, string $aggregateType, string $aggregateId, array $payload): string
    {
        return $this->insert($aggregateType, $aggregateId, $payload, ['topic' => $topic]);
    }

    private function insert(string $aggregateType, string $aggregateId, array $payload, array $more): string
    {
        // Tests with RefreshDatabase or DatabaseTransactions are always in a transaction: there this never throws.
        if ($this->connection->transactionLevel() === 0) {
            throw new LogicException('Record an event inside DB::transaction(), with the change that it tells of.');
        }

        return $this->connection->table($this->table)->insertGetId($more + [
            // An index on random UUIDs would multiply the WAL.
            'message_id' => (string) Str::orderedUuid(),
            'aggregate_type' => $aggregateType,
            'aggregate_id' => $aggregateId,
            'payload' => json_encode($payload, JSON_THROW_ON_ERROR),
        ], 'message_id');
    }
}
