package amends

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	// standbyWait is the server function that warns of a cancelled wait for a synchronous standby. The warning has no
	// SQLSTATE of its own, and its text is localised.
	standbyWait = "SyncRepWaitForLSN"
	// Keys of a connection's CustomData.
	waitCancelled  = "amends.waitCancelled"
	commitSettings = "amends.commitSettings"
	// findOverrides returns the statements that undo a session's unsafe settings for one transaction. With those
	// settings, PostgreSQL would hide the warning, or report a commit before it is durable.
	findOverrides = `SELECT concat(
		CASE WHEN current_setting('client_min_messages') = 'error' THEN 'SET LOCAL client_min_messages = warning;' END,
		CASE WHEN current_setting('synchronous_commit') IN ('off', 'local', 'remote_write')
			THEN 'SET LOCAL synchronous_commit = on;' END)`
)

// NewPool opens a pool on which a Barrier detects a commit that no synchronous standby has confirmed. PostgreSQL
// reports such a commit with only a warning, and pgx takes a handler for warnings only before it connects.
func NewPool(ctx context.Context, config *pgxpool.Config) (*pgxpool.Pool, error) {
	config = config.Copy()
	onNotice, afterConnect := config.ConnConfig.OnNotice, config.AfterConnect
	config.ConnConfig.OnNotice = func(conn *pgconn.PgConn, notice *pgconn.Notice) {
		if notice.Routine == standbyWait {
			conn.CustomData()[waitCancelled] = true
		}
		if onNotice != nil {
			onNotice(conn, notice)
		}
	}
	config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
		if afterConnect != nil {
			if err := afterConnect(ctx, conn); err != nil {
				return err
			}
		}
		var overrides string
		err := conn.QueryRow(ctx, findOverrides).Scan(&overrides)
		conn.PgConn().CustomData()[commitSettings] = overrides
		return err
	}
	return pgxpool.NewWithConfig(ctx, config)
}

// resetIfReadOnly replaces the pool's connections if err comes from a read-only server. After a switchover, the former
// primary may keep running, and only a new connection finds the new primary.
func resetIfReadOnly(pool *pgxpool.Pool, err error) {
	var fault *pgconn.PgError
	if errors.As(err, &fault) && fault.Code == readOnlyTransaction {
		pool.Reset()
	}
}

// replicated runs work in a transaction, and fails if the commit's wait for a synchronous standby was cancelled.
func replicated(ctx context.Context, pool *pgxpool.Pool, work func(pgx.Tx) error) error {
	return pool.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
		data := conn.Conn().PgConn().CustomData()
		delete(data, waitCancelled)
		err := pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{IsoLevel: pgx.ReadCommitted}, func(tx pgx.Tx) error {
			err := work(tx)
			if overrides, _ := data[commitSettings].(string); err == nil && overrides != "" {
				_, err = tx.Exec(ctx, overrides)
			}
			return err
		})
		if err == nil && data[waitCancelled] == true {
			return unknownf("no synchronous standby has confirmed the commit, so a failover may lose it")
		}
		return err
	})
}
