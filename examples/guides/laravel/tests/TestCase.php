<?php

namespace Tests;

use Illuminate\Contracts\Console\Kernel;
use Illuminate\Foundation;

abstract class TestCase extends Foundation\Testing\TestCase
{
    public function createApplication(): Foundation\Application
    {
        return tap(require dirname(__DIR__) . '/bootstrap/app.php', fn ($app) => $app[Kernel::class]->bootstrap());
    }
}
