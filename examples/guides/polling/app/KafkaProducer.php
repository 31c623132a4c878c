<?php

namespace App;

use FFI;
use RuntimeException;

/** Calls librdkafka with its default partitioner, as the extension rdkafka does. Debian has no package of that extension. */
class KafkaProducer
{
    private const DECLARATIONS = <<<'C'
        void *rd_kafka_conf_new(void);
        int rd_kafka_conf_set(void *conf, const char *name, const char *value, char *error, size_t error_size);
        void *rd_kafka_new(int type, void *conf, char *error, size_t error_size);
        int rd_kafka_producev(void *producer, ...);
        int rd_kafka_flush(void *producer, int timeout_ms);
        C;
    // These tags precede the arguments of rd_kafka_producev.
    private const END = 0, TOPIC = 1, VALUE = 4, KEY = 5, FLAGS = 7, HEADER = 9;
    private const COPY = 2;

    private FFI $library;
    private FFI\CData $producer;

    public function __construct(string $brokers)
    {
        $this->library = FFI::cdef(self::DECLARATIONS, 'librdkafka.so.1');
        $conf = $this->library->rd_kafka_conf_new();
        foreach (['bootstrap.servers' => $brokers, 'enable.idempotence' => 'true'] as $name => $value) {
            $this->check($this->library->rd_kafka_conf_set($conf, $name, $value, null, 0));
        }
        $this->producer = $this->library->rd_kafka_new(0, $conf, null, 0);
    }

    public function send(string $topic, string $key, string $value, array $headers): void
    {
        $arguments = [self::TOPIC, $topic, self::FLAGS, self::COPY];
        array_push($arguments, self::KEY, $key, strlen($key), self::VALUE, $value, strlen($value));
        foreach ($headers as $name => $text) {
            array_push($arguments, self::HEADER, $name, $text, strlen($text));
        }
        $this->check($this->library->rd_kafka_producev($this->producer, ...[...$arguments, self::END]));
    }

    public function flush(): void
    {
        $this->check($this->library->rd_kafka_flush($this->producer, 60_000));
    }

    private function check(int $code): void
    {
        if ($code !== 0) {
            throw new RuntimeException("librdkafka has returned the error $code");
        }
    }
}
