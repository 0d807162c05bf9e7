// Package exporter converts a tenant's raw Parquet blocks to TSDB blocks or OpenMetrics text.
//
// It works one day at a time and never modifies the bucket. A day that is already compacted and deduplicated as
// requested is read directly. Any other day is first merged into a temporary local block.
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

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/inventory"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config configures an export.
type Config struct {
	Bucket   *bucket.Client
	Tenant   string
	From, To int64               // Half-open, in Unix milliseconds.
	Match    [][]*labels.Matcher // Union of selectors; empty selects all series.
	// ReplicaLabels are used to deduplicate HA replicas and are dropped from the output. If empty, no deduplication is
	// done.
	ReplicaLabels []string
	Dir           string // For temporary files.
	Now           func() time.Time
	Out           io.Writer // Receives the final report.
	Progress      io.Writer // Receives progress updates.
}

// Target is an export destination. See NewTSDBTarget and NewOpenMetricsTarget.
type Target interface {
	// newWriter returns a writer for at most one day, or nil if an export with the same fingerprint is already there.
	newWriter(ctx context.Context, timeRange block.TimeRange, fingerprint [sha256.Size]byte) (writer, error)
	// concurrency returns how many days may be written in parallel. If it is 1, days arrive in order.
	concurrency() int
	// skipped describes the samples that the format could not represent.
	skipped() []string
}

// writer receives one day's series in arbitrary order.
type writer interface {
	add(s outputSeries) (samples int64, err error)
	// commit publishes the series, atomically if the target supports it.
	commit() error
	// close discards uncommitted data. It is safe to call after commit.
	close() error
}

// Run exports the selected series to target. It skips corrupt days and returns a series.Corrupt error for them after
// exporting the rest.
func Run(ctx context.Context, cfg Config, target Target) (err error) {
	if err := validate(cfg); err != nil {
		return err
	}
	if len(cfg.Match) == 0 {
		cfg.Match = [][]*labels.Matcher{nil}
	}
	e := &exporter{Config: cfg, target: target}
	if e.inventory, err = inventory.Load(ctx, cfg.Bucket, cfg.Tenant, nil); err != nil {
		return err
	}
	set := e.inventory.LiveSet(inventory.Raw)
	days := splitDays(set.Live, cfg.From, cfg.To)
	e.unreadable = block.Overlapping(set.Unreadable, cfg.From, cfg.To)
	if len(days) == 0 && len(e.unreadable) == 0 {
		return series.Errorf(series.Invalid, "tenant %s has no samples%s in the bucket%s", cfg.Tenant, e.formatRange(),
			availableRangeHint(set.Live))
	}
	workDir, cleanup, err := disk.Scratch(filepath.Join(cfg.Dir, cfg.Tenant))
	if err != nil {
		return fmt.Errorf("%w; is another export of tenant %s running?", err, cfg.Tenant)
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	cacheCfg := rangecache.Config{Dir: filepath.Join(workDir, "cache"), Bytes: rangeCacheBytes}
	objects, err := rangecache.New(cacheCfg, cfg.Bucket, nil, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, objects.Close()) }()
	e.workDir, e.reader, e.totalDays = workDir, scan.NewReader(objects, tableCacheBytes, nil), len(days)
	e.progress = cliutil.NewProgress(cfg.Progress, cfg.Now)
	err = e.exportDays(ctx, days)
	e.progress.End()
	if err != nil {
		if ctx.Err() != nil {
			err = errors.New("export interrupted")
		}
		return fmt.Errorf("stopped after %s: %w", cliutil.Plural(e.doneDays, "day"), err)
	}
	return e.report()
}

const (
	rangeCacheBytes = 4 << 30   // Disk cache for remote buckets.
	tableCacheBytes = 256 << 20 // Memory cache for series tables.
)

func validate(cfg Config) error {
	if err := tenant.Validate(cfg.Tenant); err != nil {
		return err
	}
	if cfg.From >= cfg.To {
		return series.Errorf(series.Invalid, "invalid time range %s to %s: start must be before end",
			cliutil.Time(cfg.From), cliutil.Time(cfg.To))
	}
	for _, m := range slices.Concat(cfg.Match...) {
		if slices.Contains(cfg.ReplicaLabels, m.Name) && !m.Matches("") {
			return series.Errorf(series.Invalid, "matcher %s uses an HA replica label, which deduplication removes; "+
				"use --no-dedup to export individual HA replicas", m)
		}
	}
	return nil
}

type exporter struct {
	Config
	target     Target
	workDir    string
	reader     *scan.Reader
	progress   *cliutil.Progress
	unreadable []*block.Manifest
	totalDays  int

	mu           sync.Mutex // Guards the fields below while days are exported.
	inventory    *inventory.Inventory
	doneDays     int
	existingDays int // Days that were already exported.
	samples      int64
	dedupOnly    []string // Days exported deduplicated because the individual HA replicas are gone.
	failed       []error  // One per unreadable day.
}

func (e *exporter) exportDays(ctx context.Context, days []block.TimeRange) error {
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(e.target.concurrency())
	for _, timeRange := range days {
		group.Go(func() error {
			if groupCtx.Err() != nil {
				return groupCtx.Err()
			}
			e.showProgress("exporting " + cliutil.Day(timeRange.From))
			samples, err := e.exportDay(groupCtx, timeRange)
			e.mu.Lock()
			defer e.mu.Unlock()
			e.samples += samples
			if series.KindOf(err) == series.Corrupt {
				e.failed, err = append(e.failed, fmt.Errorf("%s: %w", cliutil.Day(timeRange.From), err)), nil
			}
			if err == nil {
				e.doneDays++
			}
			return err
		})
	}
	return group.Wait()
}

func (e *exporter) showProgress(status string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.progress.Show(fmt.Sprintf("%d of %d days, %s samples%s; %s", e.doneDays, e.totalDays, cliutil.Count(e.samples),
		e.progress.ETA(int64(e.doneDays), int64(e.totalDays)), status))
}

// reloadAndPlan plans a day from a fresh listing, because compactors may delete blocks during a long export.
func (e *exporter) reloadAndPlan(ctx context.Context, timeRange block.TimeRange) (p dayPlan, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	next, err := inventory.Load(ctx, e.Bucket, e.Tenant, e.inventory)
	if err != nil {
		return p, err
	}
	e.inventory = next
	p = planDay(next.LiveSet(inventory.Raw), timeRange, e.ReplicaLabels, e.Now().UnixMilli())
	if p.direct != nil && len(p.direct.ReplicaLabels) > 0 && len(e.ReplicaLabels) == 0 {
		e.dedupOnly = append(e.dedupOnly, cliutil.Day(timeRange.From))
	}
	return p, nil
}

func (e *exporter) exportDay(ctx context.Context, timeRange block.TimeRange) (samples int64, err error) {
	p, err := e.reloadAndPlan(ctx, timeRange)
	if err != nil || p.direct == nil && len(p.inputs) == 0 {
		return 0, err
	}
	w, err := e.target.newWriter(ctx, p.TimeRange, e.fingerprint(p))
	if err != nil {
		return 0, err
	}
	if w == nil {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.existingDays++
		return 0, nil
	}
	defer func() { err = errors.Join(err, w.close()) }()
	m, r := p.direct, e.reader
	if m == nil {
		dir, err := os.MkdirTemp(e.workDir, "day-*")
		if err != nil {
			return 0, err
		}
		defer os.RemoveAll(dir) // Run removes the parent directory if this fails.
		if m, err = e.mergeInputs(ctx, dir, p); err != nil {
			return 0, err
		}
		r = scan.NewReader(scan.Dir(dir), tableCacheBytes, nil)
	}
	samples, err = e.copyBlock(ctx, r, m, p.TimeRange, w)
	if err == nil {
		err = w.commit()
	}
	if err != nil {
		return 0, err
	}
	return samples, nil
}

// fingerprint hashes the export options and the inputs of p.
func (e *exporter) fingerprint(p dayPlan) [sha256.Size]byte {
	hash := sha256.New()
	fmt.Fprintf(hash, "%q %d %d %q %q", e.Tenant, p.From, p.To, e.ReplicaLabels, e.Match)
	if p.direct != nil {
		p.inputs = []*block.Manifest{p.direct}
	}
	for _, m := range p.inputs {
		fmt.Fprintf(hash, " %d %d %q %q", m.From, m.To, m.Sources, m.ReplicaLabels)
	}
	return [sha256.Size]byte(hash.Sum(nil))
}

// mergeInputs merges and deduplicates p.inputs into a temporary block in dir.
func (e *exporter) mergeInputs(ctx context.Context, dir string, p dayPlan) (*block.Manifest, error) {
	in := build.Input{From: p.From, To: p.To, ReplicaLabels: e.ReplicaLabels, Now: e.Now().UnixMilli()}
	for _, m := range p.inputs {
		in.Blocks = append(in.Blocks, build.Block{Manifest: m, Reader: e.reader, Tenant: e.Tenant})
		in.Sources = append(in.Sources, m.Sources...)
	}
	return build.Write(ctx, dir, in)
}
