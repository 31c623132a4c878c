<?php

namespace App\Console\Commands;

use App\KafkaProducer;
use Illuminate\Console\Command;
use Illuminate\Support\Facades\DB;

/** The polling relay that walpost replaces. On SIGTERM, it finishes its batch. */
class RelayOutbox extends Command
{
    protected $signature = 'outbox:relay {brokers} {prefix}';

    public function handle(): void
    {
        $isStopping = false;
        pcntl_async_signals(true);
        pcntl_signal(SIGTERM, function () use (&$isStopping): void {
            $isStopping = true;
        });
        $producer = new KafkaProducer($this->argument('brokers'));
        while (!$isStopping) {
            DB::transaction(fn () => $this->relayBatch($producer));
            usleep(200_000);
        }
    }

    private function relayBatch(KafkaProducer $producer): void
    {
        $pending = DB::table('outbox_messages')->whereNull('published_at');
        $rows = $pending->orderBy('id')->limit(200)->lock('for update skip locked')->get();
        foreach ($rows as $row) {
            $producer->send(
                $this->argument('prefix') . $row->aggregate_type,
                $row->aggregate_id,
                json_encode(json_decode($row->payload)),
                ['message_id' => $row->message_id, 'event_type' => $row->event_type],
            );
        }
        $producer->flush();
        DB::table('outbox_messages')->whereIn('id', $rows->pluck('id'))->update(['published_at' => now()]);
    }
}
