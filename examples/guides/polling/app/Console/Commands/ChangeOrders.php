<?php

namespace App\Console\Commands;

use DomainException;
use Illuminate\Console\Command;
use Illuminate\Support\Facades\DB;
use Outbox;

require_once app_path('Outbox.php');

/** Writes events until it is stopped. Some transactions roll back, and some commit after later ones. */
class ChangeOrders extends Command
{
    protected $signature = 'orders:change {first : The first of the ten orders that this process changes}';

    public function handle(): void
    {
        $outbox = new Outbox(DB::connection());
        while (true) {
            try {
                DB::transaction(fn () => $this->change($outbox, $this->argument('first') + random_int(0, 9)));
            } catch (DomainException) {
            }
            usleep(30_000);
        }
    }

    private function change(Outbox $outbox, int $order): void
    {
        $step = DB::table('ledger')->where('order_id', $order)->count() + 1;
        $type = $step === 1 ? 'OrderPlaced' : 'OrderChanged';
        $id = $outbox->record('order', (string) $order, $type, ['step' => $step, 'order' => $order]);
        DB::table('ledger')->insert(['message_id' => $id, 'order_id' => $order, 'step' => $step]);
        match (random_int(1, 50)) {
            1, 2 => throw new DomainException('declined'),
            3 => usleep(500_000),
            default => null,
        };
    }
}
