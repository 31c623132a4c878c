<?php

declare(strict_types=1);

use Illuminate\Database\Capsule\Manager;
use Illuminate\Database\Connection;
use Illuminate\Database\DatabaseTransactionsManager;

// Debian's packages; with Composer it is vendor/autoload.php.
require_once 'Illuminate/Database/autoload.php';
require_once 'Ramsey/Uuid/autoload.php';

// What an application has as DB::connection().
$manager = new Manager();
$manager->addConnection(['url' => getenv('DATABASE_URL')]);
$connection = $manager->getConnection();
$connection->setTransactionManager(new DatabaseTransactionsManager());
$connection->statement('CREATE TABLE IF NOT EXISTS orders_laravel
    (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, amount bigint NOT NULL)');

return $connection;
