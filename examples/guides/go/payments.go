// Package orders is the code under test in the Go recipe of examples/testing.
package orders

import (
	"context"
	"strconv"

	"github.com/jackc/pgx/v5"
)

// Pay records the payment of an order.
func Pay(ctx context.Context, tx pgx.Tx, orderID int) error {
	_, err := tx.Exec(ctx, `INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type, payload)
		VALUES ('order', $1, 'OrderPaid', '{}')`, strconv.Itoa(orderID))
	return err
}
