// Package exporter writes what a tenant has in the bucket for other stores: as TSDB blocks, which Prometheus, Thanos
// and Mimir take, or as OpenMetrics text.
//
// It goes day by day. Mostly one manifest has all of a day, with HA twins as they are wanted, and is read as it is.
// Else the day is written as one first, in a folder of this machine, as compactors do it.
package exporter

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/inventory"
	"github.com/varvedb/varve/pkg/bucket"
	tell "github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	ranges "github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config is what to export.
type Config struct {
	Bucket   *bucket.Opened
	Tenant   string
	From, To int64               // Unix ms: a sample at From belongs to it, one at To does not
	Match    [][]*labels.Matcher // series that match all of one of these; none: all series
	// ReplicaLabels tell HA twins apart, which become one series without these labels. None: all series are as they
	// were sent.
	ReplicaLabels []string
	Dir           string // for temporary files
	Now           func() time.Time
	Out           io.Writer // what was done
	Progress      io.Writer // what is being done
}

// Target is where samples go: see Blocks and Text.
type Target interface {
	// begin begins a day, or a part of one. It is nil if the target has one of this identity already.
	begin(ctx context.Context, of days.Span, identity [sha256.Size]byte) (writer, error)
	// atOnce is how many days may be written at one time. If that is one, they come in their order.
	atOnce() int
	// rest tells what of the samples it could not take.
	rest() []string
}

// writer takes the samples of a day, series by series, in no order.
type writer interface {
	add(s sampled) (samples int64, err error)
	// end makes them visible, all at once where that is possible.
	end() error
	// close drops what has not come to its end. It may be called after end.
	close() error
}

// Run exports. Where something is damaged, it returns an error in the end.
func Run(ctx context.Context, cfg Config, to Target) (err error) {
	if err := check(cfg); err != nil {
		return err
	}
	if len(cfg.Match) == 0 {
		cfg.Match = [][]*labels.Matcher{nil}
	}
	e := &exporting{Config: cfg, to: to}
	if e.stock, err = inventory.Look(ctx, cfg.Bucket, cfg.Tenant, nil); err != nil {
		return err
	}
	choice := e.stock.Choose(inventory.Raw)
	todo := daysOf(choice.Needed, cfg.From, cfg.To)
	e.lost = within(choice.Lost, cfg.From, cfg.To)
	if len(todo) == 0 && len(e.lost) == 0 {
		return series.Errorf(series.Invalid, "tenant %s has no samples %s in the bucket%s", cfg.Tenant, e.time(),
			has(choice.Needed))
	}
	work, free, err := disk.Scratch(filepath.Join(cfg.Dir, cfg.Tenant))
	if err != nil {
		return fmt.Errorf("%w; is another export of tenant %s at work?", err, cfg.Tenant)
	}
	defer func() { err = errors.Join(err, free()) }()
	objects, err := ranges.New(ranges.Config{Dir: filepath.Join(work, "cache"), Bytes: cacheBytes}, cfg.Bucket, nil, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, objects.Close()) }()
	e.dir, e.reader, e.all = work, days.NewReader(objects, tableBytes, nil), len(todo)
	e.progress = tell.NewProgress(cfg.Progress, cfg.Now)
	err = e.days(ctx, todo)
	e.progress.End()
	if err != nil {
		if ctx.Err() != nil {
			err = errors.New("stopped before the end")
		}
		return fmt.Errorf("after %s: %w", tell.Many(e.done, "day"), err)
	}
	return e.tell()
}

const (
	cacheBytes = 4 << 30   // of what is read from a bucket that is no folder
	tableBytes = 256 << 20 // of label sets that stay in memory
)

// check returns an error if this cannot be exported.
func check(cfg Config) error {
	if err := tenant.Validate(cfg.Tenant); err != nil {
		return err
	}
	if cfg.From >= cfg.To {
		return series.Errorf(series.Invalid, "nothing lies from %s to %s", tell.Time(cfg.From), tell.Time(cfg.To))
	}
	for _, m := range slices.Concat(cfg.Match...) {
		if slices.Contains(cfg.ReplicaLabels, m.Name) && !m.Matches("") {
			return series.Errorf(series.Invalid, "%s asks for a label that tells HA twins apart, which become one series "+
				"without it; --no-dedup exports them as they were sent", m)
		}
	}
	return nil
}

type exporting struct {
	Config
	to       Target
	dir      string // of this export
	reader   *days.Reader
	progress *tell.Progress
	lost     []*days.Manifest // that cannot be read
	all      int              // days

	mu      sync.Mutex // guards all below while days are written
	stock   *inventory.Stock
	done    int
	there   int // days that the target had before
	samples int64
	merged  []string // days whose twins are one series, though they are wanted as they were sent
	failed  []error  // of days that could not be read
}

// days writes all days.
func (e *exporting) days(ctx context.Context, todo []days.Span) error {
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(e.to.atOnce())
	for _, of := range todo {
		group.Go(func() error {
			if groupCtx.Err() != nil {
				return groupCtx.Err()
			}
			e.show("writes " + tell.Day(of.From))
			samples, err := e.day(groupCtx, of)
			e.mu.Lock()
			defer e.mu.Unlock()
			e.samples += samples
			if series.KindOf(err) == series.Corrupt {
				e.failed, err = append(e.failed, fmt.Errorf("%s: %w", tell.Day(of.From), err)), nil
			}
			if err == nil {
				e.done++
			}
			return err
		})
	}
	return group.Wait()
}

// show says what is being done.
func (e *exporting) show(what string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.progress.Show(fmt.Sprintf("%d of %d days, %s samples%s; %s", e.done, e.all, tell.Count(e.samples),
		e.progress.Left(int64(e.done), int64(e.all)), what))
}

// piece looks at what there is of a day. That may be something else than at the begin of a long export: compactors
// delete what they have merged.
func (e *exporting) piece(ctx context.Context, of days.Span) (p piece, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	next, err := inventory.Look(ctx, e.Bucket, e.Tenant, e.stock)
	if err != nil {
		return p, err
	}
	e.stock = next
	p = pieceOf(next.Choose(inventory.Raw), of, e.ReplicaLabels, e.Now().UnixMilli())
	if p.alone != nil && len(p.alone.ReplicaLabels) > 0 && len(e.ReplicaLabels) == 0 {
		e.merged = append(e.merged, tell.Day(of.From))
	}
	return p, nil
}

// day writes what there is of a day.
func (e *exporting) day(ctx context.Context, of days.Span) (samples int64, err error) {
	p, err := e.piece(ctx, of)
	if err != nil || p.alone == nil && len(p.parts) == 0 {
		return 0, err
	}
	w, err := e.to.begin(ctx, p.Span, e.identity(p))
	if err != nil {
		return 0, err
	}
	if w == nil {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.there++
		return 0, nil
	}
	defer func() { err = errors.Join(err, w.close()) }()
	m, r := p.alone, e.reader
	if m == nil {
		dir, err := os.MkdirTemp(e.dir, "day-*")
		if err != nil {
			return 0, err
		}
		defer os.RemoveAll(dir) // it is below one that is deleted in any case
		if m, err = e.write(ctx, dir, p); err != nil {
			return 0, err
		}
		r = days.NewReader(days.Folder(dir), tableBytes, nil)
	}
	samples, err = e.read(ctx, r, m, p.Span, w)
	if err == nil {
		err = w.end()
	}
	if err != nil {
		return 0, err
	}
	return samples, nil
}

// identity tells what is exported of a day from anything else.
func (e *exporting) identity(p piece) [sha256.Size]byte {
	hash := sha256.New()
	fmt.Fprintf(hash, "%q %d %d %q %q", e.Tenant, p.From, p.To, e.ReplicaLabels, e.Match)
	if p.alone != nil {
		p.parts = []*days.Manifest{p.alone}
	}
	for _, m := range p.parts {
		fmt.Fprintf(hash, " %d %d %q %q", m.From, m.To, m.Sources, m.ReplicaLabels)
	}
	return [sha256.Size]byte(hash.Sum(nil))
}

// write writes a day from parts.
func (e *exporting) write(ctx context.Context, dir string, p piece) (*days.Manifest, error) {
	in := days.Input{From: p.From, To: p.To, ReplicaLabels: e.ReplicaLabels, Now: e.Now().UnixMilli()}
	for _, m := range p.parts {
		in.Days = append(in.Days, days.Day{Manifest: m, Reader: e.reader, Tenant: e.Tenant})
		in.Sources = append(in.Sources, m.Sources...)
	}
	return days.Write(ctx, dir, in)
}
