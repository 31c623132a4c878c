# Runs Postgres, Kafka and walpost for evaluation:  docker compose up --build
# Do not use this file in production: it has one broker, no TLS, and trivial passwords.
services:
  postgres:
    image: postgres:17
    command: ["postgres", "-c", "wal_level=logical"]
    environment:
      POSTGRES_USER: app
      POSTGRES_PASSWORD: app
      POSTGRES_DB: app
    ports:
      - "127.0.0.1:5432:5432"
    volumes:
      # This file creates the outbox table with the statement that `walpost setup --print --create-table` prints.
      - ./sql/001_outbox_table.sql:/docker-entrypoint-initdb.d/001_outbox_table.sql:ro,z
      - postgres-data:/var/lib/postgresql/data
    healthcheck:
      # The check uses TCP, because the temporary server that initializes the database listens only on its Unix socket.
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "app", "-d", "app"]
      interval: 1s
      timeout: 5s
      retries: 60

  kafka:
    image: apache/kafka:4.3.2
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: "1@kafka:9093"
      # The listeners serve the other services, the controller, and programs on the host.
      KAFKA_LISTENERS: "INTERNAL://:9092,CONTROLLER://:9093,HOST://:19092"
      KAFKA_ADVERTISED_LISTENERS: "INTERNAL://kafka:9092,HOST://localhost:19092"
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: "INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT"
      KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_NUM_PARTITIONS: 3
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: 1
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
      # The data survives `docker compose down`, as that of Postgres does, because the checkpoint in Postgres identifies
      # this cluster and the records that it has received.
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    volumes:
      - kafka-data:/var/lib/kafka/data
    ports:
      - "127.0.0.1:19092:19092"
    healthcheck:
      test: ["CMD", "/opt/kafka/bin/kafka-broker-api-versions.sh", "--bootstrap-server", "kafka:9092"]
      interval: 5s
      timeout: 20s
      retries: 24

  walpost:
    build:
      context: .
      args:
        CARGO_PROFILE: release
    command: ["run", "--setup"]
    environment:
      WALPOST_DATABASE_URL: "postgres://app:app@postgres:5432/app"
      WALPOST_BROKERS: "kafka:9092"
      # walpost listens on every interface of the container, but the port is published only on the host's loopback.
      WALPOST_HTTP: "0.0.0.0:9464"
    ports:
      - "127.0.0.1:9464:9464"
    depends_on:
      postgres:
        condition: service_healthy
      kafka:
        condition: service_healthy
    # walpost writes no files and needs no privileges other than network access.
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # This must be longer than shutdown.timeout, or Docker kills a relay that is still draining.
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  postgres-data:
  kafka-data:
