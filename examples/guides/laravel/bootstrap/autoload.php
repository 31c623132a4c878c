<?php

// Debian's packages take the place of Composer's vendor directory.
require_once 'Illuminate/autoload.php';
require_once 'Mockery/autoload.php';

spl_autoload_register(function (string $class): void {
    $file = dirname(__DIR__) . '/' . lcfirst(strtr($class, '\\', '/')) . '.php';
    if (is_file($file)) {
        require $file;
    }
});
