package amends

import (
	"context"
	_ "embed"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
)

// Tables is the DDL of the barrier's tables. You can apply it with your own migration tool.
//
//go:embed sql/tables.sql
var Tables string

//go:embed sql/claim.sql
var claimSQL string

//go:embed sql/read.sql
var readSQL string

//go:embed sql/step_time.sql
var stepTimeSQL string

//go:embed sql/finish.sql
var finishSQL string

//go:embed sql/refuse.sql
var refuseSQL string

//go:embed sql/reopen.sql
var reopenSQL string

//go:embed sql/mark_undone.sql
var markUndoneSQL string

//go:embed sql/touch.sql
var touchSQL string

//go:embed sql/horizon.sql
var horizonSQL string

//go:embed sql/bound_waits.sql
var boundWaitsSQL string

//go:embed sql/forget.sql
var forgetSQL string

//go:embed sql/purge.sql
var purgeSQL string

// SQLSTATEs.
const (
	lockNotAvailable     = "55P03" // a lock_timeout
	serializationFailure = "40001"
	deadlockDetected     = "40P01"
	readOnlyTransaction  = "25006"
)

const purgeBatchSize = 1_000

// Purge deletes, in small transactions, the rows of steps that began more than olderThan ago, and returns their
// count. Later calls of those steps get an unknown outcome. olderThan must exceed the longest saga, including time
// spent in dead letters.
func (barrier *Barrier) Purge(ctx context.Context, olderThan time.Duration) (int64, error) {
	if olderThan < time.Hour {
		return 0, fmt.Errorf("retention must be at least one hour, got %v", olderThan)
	}
	horizon := time.Now().Add(-olderThan)
	// Commit the horizon first, so that a call that misses a purged row sees it.
	if _, err := barrier.pool.Exec(ctx, forgetSQL, horizon); err != nil {
		resetIfReadOnly(barrier.pool, err)
		return 0, err
	}
	return purge(ctx, barrier.pool, horizon)
}

func purge(ctx context.Context, pool *pgxpool.Pool, horizon time.Time) (int64, error) {
	var deleted int64
	for {
		tag, err := pool.Exec(ctx, purgeSQL, horizon, purgeBatchSize)
		deleted += tag.RowsAffected()
		if err != nil || tag.RowsAffected() < purgeBatchSize {
			return deleted, err
		}
	}
}
