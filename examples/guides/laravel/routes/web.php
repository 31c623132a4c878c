<?php

use Illuminate\Support\Facades\DB;
use Illuminate\Support\Facades\Route;

// This route is the code under test in the Laravel recipe of examples/testing.
Route::post('/orders/{id}/payment', function (string $id): void {
    DB::table('outbox_messages')->insert([
        'message_id' => DB::raw('gen_random_uuid()'),
        'aggregate_type' => 'order',
        'aggregate_id' => $id,
        'event_type' => 'OrderPaid',
        'payload' => '{}',
    ]);
});
