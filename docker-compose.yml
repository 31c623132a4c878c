# Postgres, Kafka and walpost, to try things on:  docker compose up --build
# Not for production: one broker, no TLS, no passwords worth the name.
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
      # The outbox table, from the statement that `walpost setup --print --create-table` gives.
      - ./sql/001_outbox_table.sql:/docker-entrypoint-initdb.d/001_outbox_table.sql:ro
      - postgres-data:/var/lib/postgresql/data
    healthcheck:
      # By name: the server of the image's own first start listens on its socket alone.
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "app", "-d", "app"]
      interval: 1s
      timeout: 5s
      retries: 60

  kafka:
    image: apache/kafka:4.1.0
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: "1@kafka:9093"
      # For the other services, the controller, and programs on this machine.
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
      # Kept across `docker compose down`, like the data of Postgres, whose checkpoint names this cluster and what it has received.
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
    build: .
    command: ["run", "--setup"]
    environment:
      WALPOST_DATABASE_URL: "postgres://app:app@postgres:5432/app"
      WALPOST_BROKERS: "kafka:9092"
      # Every interface of the container; the port is published on this machine's loopback alone.
      WALPOST_HTTP: "0.0.0.0:9464"
    ports:
      - "127.0.0.1:9464:9464"
    depends_on:
      postgres:
        condition: service_healthy
      kafka:
        condition: service_healthy
    # It writes no file and needs no right beyond the network.
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Longer than shutdown.timeout, or Docker kills a relay that is draining.
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  postgres-data:
  kafka-data:
