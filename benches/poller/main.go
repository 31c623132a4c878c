// A polling outbox relay, which is the design that walpost replaces, tuned for speed. Its Kafka client sends all
// partitions of a broker in one request.
//
// The relay reads unpublished rows in id order, publishes them, waits for all acknowledgements, and marks the rows. It
// pauses after a partial batch. A notification ends the pause, if the table has a trigger that sends one. The settings
// are the environment variables DATABASE_URL, KAFKA_BOOTSTRAP_SERVERS and TABLE.
//
// It reconnects after an error, finishes its batch on SIGTERM, and skips a missing topic for a while.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	batchRows = 5000
	pause     = 100 * time.Millisecond
	skipFor   = 10 * time.Second
	// One lock keeps a second relay out, so the rows need no locks. A lost mark causes only a duplicate. The statistics
	// of a queue are often those of an empty table, for which the planner would use no index.
	session = "select pg_advisory_lock(1); set synchronous_commit = off; set enable_seqscan = off; " +
		"set enable_bitmapscan = off; set jit = off"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for {
		err := poll(ctx, os.Getenv("TABLE"))
		if ctx.Err() != nil {
			return
		}
		log.Print(err)
		time.Sleep(pause)
	}
}

func poll(ctx context.Context, table string) error {
	config, err := pgx.ParseConfig(os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	notified := false
	config.OnNotification = func(*pgconn.PgConn, *pgconn.Notification) { notified = true }
	database, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return err
	}
	defer database.Close(context.Background())
	if _, err := database.Exec(ctx, session+"; listen "+table); err != nil {
		return err
	}
	// Idempotence and acks=all are the client's defaults.
	brokers := strings.Split(os.Getenv("KAFKA_BOOTSTRAP_SERVERS"), ",")
	kafka, err := kgo.NewClient(
		kgo.SeedBrokers(brokers...),
		kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.UnknownTopicRetries(0),
		kgo.MetadataMinAge(pause),
	)
	if err != nil {
		return err
	}
	defer kafka.Close()
	missingSince := map[string]time.Time{}
	for ctx.Err() == nil {
		notified = false
		count, err := relayBatch(context.Background(), database, kafka, table, missingSince)
		if err != nil {
			return err
		}
		if count == batchRows || notified {
			continue
		}
		waiting, cancel := context.WithTimeout(ctx, pause)
		err = database.PgConn().WaitForNotification(waiting)
		cancel()
		if err != nil && !pgconn.Timeout(err) {
			return err
		}
	}
	return ctx.Err()
}

// relayBatch publishes and marks the oldest rows, and returns their number.
func relayBatch(ctx context.Context, database *pgx.Conn, kafka *kgo.Client, table string,
	missingSince map[string]time.Time) (int, error) {
	var skipped []string
	for topic, since := range missingSince {
		if time.Since(since) < skipFor {
			skipped = append(skipped, topic)
		}
	}
	condition, arguments := "published_at is null", []any{batchRows}
	if len(skipped) > 0 {
		condition += " and 'outbox.event.' || aggregate_type <> all($2)"
		arguments = append(arguments, skipped)
	}
	rows, err := database.Query(ctx, "select id, 'outbox.event.' || aggregate_type, aggregate_id, payload::text, "+
		"message_id::text, event_type from "+table+" where "+condition+" order by id limit $1", arguments...)
	if err != nil {
		return 0, err
	}
	var ids []int64
	records, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (*kgo.Record, error) {
		var id int64
		record := &kgo.Record{Headers: []kgo.RecordHeader{{Key: "id"}, {Key: "eventType"}}}
		err := row.Scan(&id, &record.Topic, &record.Key, &record.Value, &record.Headers[0].Value, &record.Headers[1].Value)
		ids = append(ids, id)
		return record, err
	})
	if err != nil || len(records) == 0 {
		return 0, err
	}
	failed := map[*kgo.Record]bool{}
	for _, result := range kafka.ProduceSync(ctx, records...) {
		if errors.Is(result.Err, kerr.UnknownTopicOrPartition) {
			missingSince[result.Record.Topic] = time.Now()
			failed[result.Record] = true
		} else if result.Err != nil {
			return 0, result.Err
		}
	}
	published := ids[:0]
	for index, record := range records {
		if !failed[record] {
			published = append(published, ids[index])
		}
	}
	_, err = database.Exec(ctx, "update "+table+" set published_at = now() where id = any($1)", published)
	return len(ids), err
}
