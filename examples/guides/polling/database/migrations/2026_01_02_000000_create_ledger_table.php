<?php

use Illuminate\Database\Migrations\Migration;
use Illuminate\Database\Schema\Blueprint;
use Illuminate\Support\Facades\Schema;

// The ledger has one row for each committed event. The steps of an order are numbered from 1.
return new class extends Migration
{
    public function up(): void
    {
        Schema::create('ledger', function (Blueprint $table) {
            $table->uuid('message_id')->primary();
            $table->integer('order_id')->index();
            $table->integer('step');
        });
    }
};
