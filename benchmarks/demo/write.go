package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
)

// Write uploads one block for each UTC day of the periods, which must be consecutive. This takes a fraction of the time
// of remote write.
func Write(ctx context.Context, bkt objstore.Bucket, tenant string, periods []Period) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(min(8, runtime.GOMAXPROCS(0)))
	for from := periods[0].From.Truncate(day); from.Before(periods[len(periods)-1].To); from = from.Add(day) {
		group.Go(func() error {
			if err := writeDay(ctx, bkt, tenant, periods, from.UnixMilli(), from.Add(day).UnixMilli()); err != nil {
				return fmt.Errorf("write %s: %w", from.UTC().Format(time.DateOnly), err)
			}
			return nil
		})
	}
	return group.Wait()
}

func writeDay(ctx context.Context, bkt objstore.Bucket, tenant string, periods []Period, from, to int64) error {
	dir, err := os.MkdirTemp("", "fleetgen")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	head, err := build.NewHead(dir)
	if err != nil {
		return err
	}
	defer head.Close()
	for _, p := range periods {
		if err := scrape(ctx, head, p, max(from, p.From.UnixMilli()), min(to, p.To.UnixMilli())); err != nil {
			return err
		}
	}
	if head.NumSeries() == 0 {
		return nil
	}
	m, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{
		From: from, To: to, TSDBBlocks: []tsdb.BlockReader{head}, Sources: []ulid.ULID{ulid.Make()},
		KeepReplicaLabels: []string{fleet.ReplicaLabel},
	})
	if err != nil {
		return err
	}
	return catalog.Upload(ctx, bkt, tenant, dir, m)
}

// scrape appends the samples of a period in [from, to).
func scrape(ctx context.Context, head *tsdb.Head, p Period, from, to int64) error {
	f, err := fleet.New(p.Config)
	if err != nil {
		return err
	}
	app := &appender{from: from, refs: map[string]storage.SeriesRef{}}
	app.builder = labels.NewScratchBuilder(0)
	for i := range f.Targets() {
		app.Appender = head.Appender(ctx)
		// One earlier scrape tells which series need a staleness marker in the first.
		for s := f.NewScraper(&f.Targets()[i], 0, from-p.Config.ScrapeInterval.Milliseconds()); s.At() < to; {
			s.Scrape(app)
		}
		if err := errors.Join(app.err, app.Commit(), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

// appender implements fleet.Appender.
type appender struct {
	storage.Appender
	from    int64
	refs    map[string]storage.SeriesRef // By encoded labels.
	builder labels.ScratchBuilder
	err     error
}

func (a *appender) Sample(ls series.LabelBytes, _, t int64, v float64) { a.add(ls, t, v, nil) }

func (a *appender) Histogram(ls series.LabelBytes, _, t int64, h *histogram.Histogram) {
	a.add(ls, t, 0, h.Copy())
}

func (a *appender) add(encoded series.LabelBytes, t int64, v float64, h *histogram.Histogram) {
	ref, known := a.refs[string(encoded)]
	if t < a.from || a.err != nil {
		return
	}
	ls := labels.EmptyLabels()
	if !known {
		ls = series.LabelBytes(slices.Clone(encoded)).Labels(&a.builder)
	}
	if h != nil {
		ref, a.err = a.AppendHistogram(ref, ls, t, h, nil)
	} else {
		ref, a.err = a.Append(ref, ls, t, v)
	}
	if !known {
		a.refs[string(encoded)] = ref
	}
}
