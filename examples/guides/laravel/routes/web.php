<?php

use Illuminate\Support\Facades\DB;
use Illuminate\Support\Facades\Route;
use Illuminate\Support\Str;

// This route is the code under test in the Laravel recipe of examples/testing.
Route::post('/orders/{id}/payment', function (string $id): void {
    DB::table('outbox_messages')->insert([
        'message_id' => (string) Str::orderedUuid(),
        'aggregate_type' => 'order',
        'aggregate_id' => $id,
        'event_type' => 'OrderPaid',
        'payload' => '{}',
    ]);
});
