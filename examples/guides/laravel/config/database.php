<?php

return [
    'default' => env('DB_CONNECTION'),
    'connections' => ['pgsql' => ['driver' => 'pgsql', 'url' => env('DB_URL'), 'schema' => 'public']],
    'migrations' => 'migrations',
];
