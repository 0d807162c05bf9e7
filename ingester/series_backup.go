package ingester

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
)

// seriesBackup is a second copy of the WAL's series records. Samples identify their series by reference, so a few
// corrupt bytes in one series record would otherwise lose all samples of many series. See walrepair.SeriesBackupDir.
type seriesBackup struct {
	log         *wlog.WL
	lastRewrite time.Time // When log was opened or last rewritten.
	rec         []byte    // Buffer reused by write.

	mu      sync.Mutex      // Guards pending.
	pending []labels.Labels // Created series that are not in log yet.
}

// backupBatchSize is the number of series per record in a rewrite.
const backupBatchSize = 1000

// openSeriesBackup opens the series backup. If there is none, it creates one from the head.
func (h *tenantHead) openSeriesBackup() error {
	h.backup = &seriesBackup{lastRewrite: h.ing.now()}
	dir := filepath.Join(h.dir, walrepair.SeriesBackupDir)
	_, last, err := wlog.Segments(dir)
	missing := err != nil || last < 0
	if missing {
		err = os.RemoveAll(dir)
	}
	if err == nil {
		h.backup.log, err = wlog.New(h.log, nil, dir, compression.Snappy)
	}
	if err != nil {
		return fmt.Errorf("open series backup: %w", err)
	}
	if missing {
		return h.backup.rewrite(h.db.Head(), h.ing.now())
	}
	return nil
}

func (b *seriesBackup) close() error {
	if b == nil || b.log == nil {
		return nil
	}
	return b.log.Close()
}

// add queues a newly created series for the next write.
func (b *seriesBackup) add(ls labels.Labels) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pending = append(b.pending, ls)
}

// write logs the queued series, using app to look up their references. Calls must not overlap.
func (b *seriesBackup) write(app storage.GetRef) error {
	b.mu.Lock()
	pending := b.pending
	b.pending = nil
	b.mu.Unlock()
	if len(pending) == 0 {
		return nil
	}
	list := make([]record.RefSeries, 0, len(pending))
	for _, ls := range pending {
		if ref, _ := app.GetRef(ls, ls.Hash()); ref != 0 {
			list = append(list, record.RefSeries{Ref: chunks.HeadSeriesRef(ref), Labels: ls})
		}
	}
	if len(list) == 0 {
		return nil
	}
	var enc record.Encoder
	b.rec = enc.Series(list, b.rec[:0])
	if err := b.log.Log(b.rec); err != nil {
		return fmt.Errorf("write series backup: %w", err)
	}
	return nil
}

// rewrite replaces the backup's contents with the series currently in head.
func (b *seriesBackup) rewrite(head *tsdb.Head, now time.Time) error {
	next, err := b.log.NextSegment() // Series in older segments are either in the head or no longer needed.
	if err == nil {
		err = b.writeAll(head)
	}
	if err == nil {
		err = b.log.Truncate(next)
	}
	if err != nil {
		return fmt.Errorf("rewrite series backup: %w", err)
	}
	b.lastRewrite = now
	return nil
}

func (b *seriesBackup) writeAll(head *tsdb.Head) error {
	var enc record.Encoder
	var rec []byte
	list := make([]record.RefSeries, 0, backupBatchSize)
	flush := func() error {
		rec = enc.Series(list, rec[:0])
		list = list[:0]
		return b.log.Log(rec)
	}
	err := bucket.EachSeries(context.Background(), head, nil, func(ref storage.SeriesRef, ls labels.Labels) error {
		list = append(list, record.RefSeries{Ref: chunks.HeadSeriesRef(ref), Labels: ls})
		if len(list) == backupBatchSize {
			return flush()
		}
		return nil
	})
	return errors.Join(err, flush())
}

// maybeRewriteSeriesBackup rewrites the backup every two block ranges, to drop deleted series.
//
// If a series was deleted and recreated, the WAL has two references for it, and replay keeps only one. The rewrite
// drops the other, which is safe: its samples were written before that replay, so they are in blocks by now.
func (h *tenantHead) maybeRewriteSeriesBackup() {
	if now := h.ing.now(); now.Sub(h.backup.lastRewrite) >= 2*h.ing.cfg.BlockDuration {
		if err := h.backup.rewrite(h.db.Head(), now); err != nil {
			h.failWrites(err)
		}
	}
}
