package main

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/pkg/loop"
)

func (s *server) initBackupDue() error {
	s.backupDue = promauto.With(s.registry).NewGauge(prometheus.GaugeOpts{
		Name: "varve_backup_due_timestamp_seconds",
		Help: "Time by which the next backup must have succeeded, or 0 if none is expected.",
	})
	return nil
}

// watchBackupDue keeps s.backupDue up to date until ctx is canceled.
func (s *server) watchBackupDue(ctx context.Context) {
	for {
		due, err := backup.ReadDue(ctx, s.bucket)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			s.log.Warn("failed to read when the next backup is due", "err", err)
		case due.IsZero():
			s.backupDue.Set(0)
		default:
			s.backupDue.Set(float64(due.Unix()))
		}
		if loop.Sleep(ctx, 5*time.Minute) != nil {
			return
		}
	}
}
