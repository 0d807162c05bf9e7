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
)

// seriesCopy is a second copy of the WAL's records of series. Samples refer to their series by number, so a few bad
// bytes in the record that says what a number means would cost all samples of many series. See walrepair.SeriesBackupDir.
type seriesCopy struct {
	log     *wlog.WL
	renewed time.Time // when log was opened, or written anew
	rec     []byte    // used by write again

	mu   sync.Mutex      // guards made
	made []labels.Labels // series that are not in log yet
}

// copyBatch is how many series a record of the copy has when it is written anew.
const copyBatch = 1000

// openSeriesCopy opens the copy that belongs to db. If there is none, as after an older version, it is written.
func (t *tenantDB) openSeriesCopy(db *tsdb.DB) error {
	t.copy = &seriesCopy{renewed: t.owner.now()}
	dir := filepath.Join(t.dir, walrepair.SeriesBackupDir)
	_, last, err := wlog.Segments(dir)
	missing := err != nil || last < 0
	if missing {
		err = os.RemoveAll(dir)
	}
	if err == nil {
		t.copy.log, err = wlog.New(t.log, nil, dir, compression.Snappy)
	}
	if err != nil {
		return fmt.Errorf("open copy of the log's series: %w", err)
	}
	if missing {
		return t.copy.renew(db.Head(), t.owner.now())
	}
	return nil
}

func (c *seriesCopy) close() error {
	if c == nil || c.log == nil {
		return nil
	}
	return c.log.Close()
}

// add notes a series that TSDB has made, to be written.
func (c *seriesCopy) add(ls labels.Labels) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.made = append(c.made, ls)
}

// write writes the series that were made since it was called last. app knows their numbers. One call at a time.
func (c *seriesCopy) write(app storage.GetRef) error {
	c.mu.Lock()
	made := c.made
	c.made = nil
	c.mu.Unlock()
	if len(made) == 0 {
		return nil
	}
	list := make([]record.RefSeries, 0, len(made))
	for _, ls := range made {
		if ref, _ := app.GetRef(ls, ls.Hash()); ref != 0 {
			list = append(list, record.RefSeries{Ref: chunks.HeadSeriesRef(ref), Labels: ls})
		}
	}
	if len(list) == 0 {
		return nil
	}
	var enc record.Encoder
	c.rec = enc.Series(list, c.rec[:0])
	if err := c.log.Log(c.rec); err != nil {
		return fmt.Errorf("write copy of the log's series: %w", err)
	}
	return nil
}

// renew writes the series of head, and drops what was written before.
func (c *seriesCopy) renew(head *tsdb.Head, now time.Time) error {
	next, err := c.log.NextSegment() // whatever is in an older one is in the head by now, or was
	if err == nil {
		err = c.writeAll(head)
	}
	if err == nil {
		err = c.log.Truncate(next)
	}
	if err != nil {
		return fmt.Errorf("write copy of the log's series anew: %w", err)
	}
	c.renewed = now
	return nil
}

func (c *seriesCopy) writeAll(head *tsdb.Head) error {
	var enc record.Encoder
	var rec []byte
	list := make([]record.RefSeries, 0, copyBatch)
	flush := func() error {
		rec = enc.Series(list, rec[:0])
		list = list[:0]
		return c.log.Log(rec)
	}
	err := eachSeries(context.Background(), head, nil, func(ref storage.SeriesRef, ls labels.Labels) error {
		if list = append(list, record.RefSeries{Ref: chunks.HeadSeriesRef(ref), Labels: ls}); len(list) == copyBatch {
			return flush()
		}
		return nil
	})
	return errors.Join(err, flush())
}

// renewSeriesCopy writes the copy anew now and then, or it would keep for ever what has ended. The WAL may know a
// series by two numbers, and the head by one of them. Samples with the other number are older than this process: they
// are in blocks by the time of the first renewal.
func (t *tenantDB) renewSeriesCopy() {
	if now := t.owner.now(); now.Sub(t.copy.renewed) >= 2*t.owner.cfg.BlockDuration {
		if err := t.copy.renew(t.db.Head(), now); err != nil {
			t.fail(err)
		}
	}
}
