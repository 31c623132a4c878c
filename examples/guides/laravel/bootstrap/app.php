<?php

// This minimal application stands in for the one that `composer create-project` creates.

use Illuminate\Contracts;
use Illuminate\Foundation;

require_once __DIR__ . '/autoload.php';

$app = new Foundation\Application(dirname(__DIR__));
$app->singleton(Contracts\Debug\ExceptionHandler::class, Foundation\Exceptions\Handler::class);
$app->singleton(Contracts\Http\Kernel::class, Foundation\Http\Kernel::class);
$app->instance(Contracts\Console\Kernel::class, new class($app, $app['events']) extends Foundation\Console\Kernel
{
    protected function commands(): void
    {
        $this->load(app_path('Console/Commands'));
    }
});
$app->booted(fn () => require base_path('routes/web.php'));

return $app;
