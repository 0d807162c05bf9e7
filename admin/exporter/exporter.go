// Package exporter converts a tenant's blocks to TSDB blocks, OpenMetrics text, or a flat Parquet or CSV table.
//
// It works one day at a time and never modifies the bucket. A day that is already compacted and deduplicated as
// requested is read directly. Any other day is first merged into a temporary local block.
package exporter

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config configures an export.
type Config struct {
	Bucket   *bucket.Client
	Catalog  *catalog.Catalog // Defaults to one of its own for Bucket.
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
func Run(ctx context.Context, cfg Config, target Target) error {
	return run(ctx, cfg, func(e *exporter) error {
		days, err := e.days(block.TimeRange{From: e.From, To: e.To})
		if err != nil {
			return err
		}
		s := &seriesExporter{exporter: e, target: target}
		if err := e.forEachDay(ctx, days, target.concurrency(), s.exportDay); err != nil {
			return err
		}
		return s.report()
	})
}

// run validates cfg, lists the bucket and calls export.
func run(ctx context.Context, cfg Config, export func(*exporter) error) (err error) {
	if err := validate(cfg); err != nil {
		return err
	}
	if len(cfg.Match) == 0 {
		cfg.Match = [][]*labels.Matcher{nil}
	}
	cfg.Catalog = cmp.Or(cfg.Catalog, catalog.New(cfg.Bucket))

	e := &exporter{Config: cfg}
	if e.inventory, err = inventory.Load(ctx, cfg.Catalog, cfg.Tenant, nil); err != nil {
		return err
	}
	e.periods = e.inventory.Visible(cfg.ReplicaLabels)
	v := cfg.Catalog.LastSeen(cfg.Tenant)
	if err := v.CheckOpen(cfg.Tenant); err != nil {
		return err
	}
	if err := v.CheckFullyRestored(); err != nil {
		return err
	}

	workDir, cleanup, err := disk.Scratch(filepath.Join(cfg.Dir, cfg.Tenant))
	if err != nil {
		return fmt.Errorf("%w; is another export of tenant %s running?", err, cfg.Tenant)
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	cacheCfg := rangecache.Config{
		Dir: filepath.Join(workDir, "cache"), Bytes: rangeCacheBytes, Reserve: disk.DefaultReserve,
	}
	objects, err := rangecache.New(cacheCfg, cfg.Bucket, nil, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, objects.Close()) }()

	e.workDir = workDir
	e.reader = scan.NewReader(objects, tableCacheBytes, nil)
	e.progress = cliutil.NewProgress(cfg.Progress, cfg.Now)
	defer e.progress.End()
	return export(e)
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
		if slices.Contains(cfg.ReplicaLabels, m.Name) {
			return series.Errorf(series.Invalid, "matcher %s uses an HA replica label, which deduplication removes; "+
				"use --no-dedup to export individual HA replicas", m)
		}
	}
	return nil
}

// exporter holds the state that all formats share.
type exporter struct {
	Config
	workDir  string
	reader   *scan.Reader
	progress *cliutil.Progress

	mu              sync.Mutex // Guards the fields below while days are exported.
	inventory       *inventory.Inventory
	periods         *catalog.Periods // Of inventory.
	doneDays        int
	exportedSamples int64
	dedupOnly       []string // Days exported deduplicated because the individual HA replicas are gone.
	expiredDays     []string // Days on which selected series may have expired at the requested resolution.
	exampleTie      string   // A series and time on which replicas disagree without a majority, if there is any.
}

// days returns the days in tr that have blocks of any resolution, clipped to tr.
func (e *exporter) days(tr block.TimeRange) ([]block.TimeRange, error) {
	days := splitDays(e.inventory.Days(), tr.From, tr.To)
	if len(days) == 0 {
		return nil, series.Errorf(series.Invalid, "tenant %s has no samples%s in the bucket%s", e.Tenant,
			e.formatRange(), availableRangeHint(e.inventory.Days()))
	}
	return days, nil
}

func (e *exporter) forEachDay(
	ctx context.Context, days []block.TimeRange, concurrency int, export func(context.Context, block.TimeRange) error,
) error {
	defer e.progress.End()
	err := loop.Each(ctx, concurrency, days, func(ctx context.Context, _ int, day block.TimeRange) error {
		e.showProgress(len(days), "exporting "+cliutil.Day(day.From))
		if err := export(ctx, day); err != nil {
			return err
		}
		e.mu.Lock()
		defer e.mu.Unlock()
		e.doneDays++
		return nil
	})
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = errors.New("export interrupted")
	}
	return fmt.Errorf("stopped after %s: %w", cliutil.Plural(e.doneDays, "day"), err)
}

func (e *exporter) showProgress(totalDays int, status string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.progress.Show(fmt.Sprintf("%d of %d days, %s samples%s; %s", e.doneDays, totalDays,
		cliutil.Count(e.exportedSamples), e.progress.ETA(int64(e.doneDays), int64(totalDays)), status))
}

// plan selects the blocks of a day from the last listing. width is the resolution in milliseconds, or 0 for raw
// samples.
func (e *exporter) plan(timeRange block.TimeRange, width int64) sources {
	return planSources(e.periods, timeRange, width, e.ReplicaLabels, e.Now().UnixMilli())
}

// reloadAndPlan plans a day from a fresh listing, because compactors may delete blocks during a long export.
func (e *exporter) reloadAndPlan(ctx context.Context, timeRange block.TimeRange, width int64) (p sources, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	next, err := inventory.Load(ctx, e.Catalog, e.Tenant, e.inventory)
	if err != nil {
		return p, err
	}
	e.inventory = next
	e.periods = next.Visible(e.ReplicaLabels)
	p = e.plan(timeRange, width)
	if len(e.ReplicaLabels) == 0 && p.deduplicated() {
		e.dedupOnly = append(e.dedupOnly, cliutil.Day(timeRange.From))
	}
	if slices.ContainsFunc(e.Match, p.incomplete) {
		e.expiredDays = append(e.expiredDays, cliutil.Day(timeRange.From))
	}
	return p, nil
}

// seriesExporter exports raw samples to a Target. exporter.mu guards its counters.
type seriesExporter struct {
	*exporter
	target       Target
	writtenDays  int
	existingDays int     // Days that were already exported.
	failed       []error // One per unreadable day.
}

// exportDay records corruption instead of returning it, so that the other days are still exported.
func (e *seriesExporter) exportDay(ctx context.Context, timeRange block.TimeRange) error {
	const rawResolution = 0
	p, err := e.reloadAndPlan(ctx, timeRange, rawResolution)
	if err != nil {
		return err
	}
	// Write the readable blocks even if the plan has found others unusable.
	err = e.writeDay(ctx, p)
	if err == nil {
		err = p.err
	}
	if series.KindOf(err) != series.Corrupt {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.failed = append(e.failed, fmt.Errorf("%s: %w", cliutil.Day(timeRange.From), err))
	return nil
}

func (e *seriesExporter) writeDay(ctx context.Context, p sources) (err error) {
	if len(p.live) == 0 {
		return nil
	}
	w, err := e.target.newWriter(ctx, p.TimeRange, e.fingerprint(p.dayPlan))
	if err != nil {
		return err
	}
	if w == nil {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.existingDays++
		return nil
	}
	defer func() { err = errors.Join(err, w.close()) }()

	day := rawDay{exporter: e.exporter, plan: p.dayPlan}
	samples := int64(0)
	defer day.close()
	for _, metric := range e.selectedMetrics(p.live...) {
		err := day.eachSeries(ctx, metric, func(s outputSeries) error {
			n, err := w.add(s)
			samples += n
			return err
		})
		if err != nil {
			return err
		}
	}
	if err := w.commit(); err != nil {
		return err
	}

	e.mu.Lock()
	defer e.mu.Unlock()
	e.writtenDays++
	e.exportedSamples += samples
	return nil
}

// fingerprint hashes the export options and the inputs of p, so that a repeated export can skip an unchanged day. It
// identifies a block by the uploads that it was merged from (Sources), not by its name, which each rewrite changes.
func (e *exporter) fingerprint(p dayPlan) [sha256.Size]byte {
	hash := sha256.New()
	fmt.Fprintf(hash, "%q %d %d %q %q", e.Tenant, p.From, p.To, e.ReplicaLabels, e.Match)
	// A day is either read from the single block p.direct, or merged from p.inputs.
	if p.direct != nil {
		p.inputs = []*block.Manifest{p.direct}
	}
	for _, m := range p.inputs {
		fmt.Fprintf(hash, " %d %d %q %q %v", m.From, m.To, m.Sources, m.RemovedReplicaLabels, m.Expired)
		for _, t := range m.MaskingTombstones(nil) { // After an undo, the same block has more to export.
			fmt.Fprint(hash, " ", t.ID)
		}
	}
	return [sha256.Size]byte(hash.Sum(nil))
}
