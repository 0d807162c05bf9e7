// Package importer converts TSDB blocks from Prometheus, Thanos, Mimir and Cortex, or the samples of a running server,
// into daily Parquet blocks and adds them to a tenant. Where Thanos has no raw samples, it imports the aggregates.
//
// Each day is published atomically, so an interrupted import can be run again and skips the days it has completed. The
// source is never modified.
package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/importer/pull"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/mapped"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config configures an import.
type Config struct {
	// The source is either TSDB blocks (see OpenSource), or a server.
	Source *bucket.Client
	Server *pull.Client
	// Range is the time to import. Of TSDB blocks, the days that it overlaps are imported whole, or all if it is zero.
	Range block.TimeRange
	// Selectors narrow an import of TSDB blocks to the series that match any of them, with their external labels.
	Selectors []block.Selector
	Name      string // An import from a server resumes only those with the same name.

	Bucket  *bucket.Client   // Destination bucket.
	Catalog *catalog.Catalog // Defaults to one of its own for Bucket.
	Tenant  string           // Destination tenant.
	// Labels are added to every series that does not already have them.
	Labels         map[string]string
	ReplicaLabels  []string // The tenant's HA replica labels. Those that the compactor has recorded are added.
	Dir            string   // For temporary files.
	Concurrency    int      // Number of days converted in parallel.
	KeepOutOfRange bool     // Do not divert out-of-range GPU readings; see package outofrange.
	DryRun         bool
	Now            func() time.Time
	Out            io.Writer // Receives the final report.
	Progress       io.Writer // Receives progress updates.
	// Retention holds the tenant's rules. If it is empty, the rules that the compactor has recorded in the bucket apply.
	Retention retention.Rules
}

// Run imports the days that the tenant does not have yet. It skips corrupt TSDB blocks, the days that a server cannot
// read and the series that retention rules out, and returns an error for them after importing the rest.
func Run(ctx context.Context, cfg Config) error {
	im, err := newImporter(ctx, cfg)
	if err != nil {
		return err
	}
	if err := im.replan(ctx); err != nil {
		return err
	}
	im.existingDays = im.plan.existingDays
	if im.Server != nil {
		im.Concurrency = min(im.Concurrency, 2) // One day is read while another is converted.
		im.printSource()
	} else if err := im.printSenders(ctx); err != nil {
		return err
	}
	replicaErr := checkReplicas(im.plan.days, im.ReplicaLabels)
	if cfg.DryRun {
		im.printPlan()
		im.printSkipped()
		if replicaErr != nil {
			im.printf("would refuse to start: %v", replicaErr)
		}
		return im.corruptionError()
	}
	if replicaErr != nil {
		return replicaErr
	}
	if err := im.Bucket.CheckCommits(ctx); err != nil {
		return err
	}
	return im.importAndReport(ctx)
}

// newImporter completes cfg with what the tenant's catalog has recorded. It fails if the tenant cannot take an import.
func newImporter(ctx context.Context, cfg Config) (*importer, error) {
	if err := tenant.Validate(cfg.Tenant); err != nil {
		return nil, err
	}
	im := &importer{Config: cfg, sourceBlocks: map[ulid.ULID]*sourceBlock{}, finishedDays: map[dayKey]bool{}}
	im.Catalog = cmp.Or(im.Catalog, catalog.New(im.Bucket))
	v, err := im.Catalog.Read(ctx, im.Tenant)
	if err != nil {
		return nil, err
	}
	if err := v.CheckOpen(im.Tenant); err != nil {
		return nil, err
	}

	for _, op := range v.Deletions() {
		if op.State != block.TombstoneCanceled {
			im.tombstones = append(im.tombstones, op.Tombstones...)
		}
	}
	if im.active, err = v.Tombstones(); err != nil {
		return nil, err
	}
	// Aggregates cannot be deduplicated later, so do not rely on the flags of the import alone.
	im.ReplicaLabels = source.Union(slices.Sorted(slices.Values(im.ReplicaLabels)), v.ReplicaLabels())
	if len(im.Retention) == 0 {
		if im.Retention, err = retention.Parse(v.Retention()); err != nil {
			return nil, fmt.Errorf("read recorded retention rules: %w", err)
		}
	}
	return im, nil
}

// importAndReport executes the plan in a temporary directory, and prints the outcome.
func (im *importer) importAndReport(ctx context.Context) (err error) {
	workDir, cleanup, err := disk.Scratch(filepath.Join(im.Dir, im.Tenant))
	if err != nil {
		return fmt.Errorf("%w; is another import into tenant %s running?", err, im.Tenant)
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	im.workDir = workDir
	if err := im.fitOnDisk(); err != nil {
		return err
	}

	im.progress = cliutil.NewProgress(im.Progress, im.Now)
	err = disk.Guard(ctx, workDir, disk.DefaultReserve, im.importAll)
	im.progress.End()
	im.printSummary()
	im.printSkipped()
	if err != nil {
		if ctx.Err() != nil {
			err = errors.New("import interrupted")
		}
		return errors.Join(im.reportPull(), fmt.Errorf("%w; run the same command again to resume", err))
	}
	return errors.Join(im.corruptionError(), im.reportRetention(), im.reportDownsampled(), im.reportPull())
}

// fitOnDisk reduces the concurrency until the import fits in im.workDir. It fails if even one day does not.
func (im *importer) fitOnDisk() error {
	for {
		err := checkDiskSpace(im.workDir, im.peakDiskUsage())
		if err == nil {
			return nil
		}
		im.Concurrency--
		if im.Concurrency == 0 {
			return err
		}
	}
}

type importer struct {
	Config
	diverted atomic.Int64 // Out-of-range readings in the TSDB blocks opened so far.

	workDir      string
	sourceBlocks map[ulid.ULID]*sourceBlock
	manifestErr  error             // Corrupt manifests in the destination.
	periods      *catalog.Periods  // Of existing, and of the downsampled blocks.
	existing     []*block.Manifest // The tenant's raw blocks that have all their files.
	// tombstones are the tenant's deletions at the start of the import, except canceled ones. They are part of the
	// fingerprint (identity.go), so that a day is imported again after a deletion, even a completed one.
	tombstones []block.StoredTombstone
	// active are the deletions that still mask samples. Imported blocks list them as sources, and so are exempt.
	active   []*block.Tombstone
	plan     plan
	progress *cliutil.Progress

	pulling      sync.Mutex // Guards Server and the next two fields.
	omissions    omissions
	emptyWindows []block.TimeRange // Those of which the server has no samples.

	mu            sync.Mutex // Guards the fields below while days are imported.
	finishedDays  map[dayKey]bool
	finishedBytes int64   // Their input size.
	uploaded      outcome // The total of uploadedDays.
	uploadedDays  []dayPlan
	skipped       skippedAggregates
	postponed     int               // Downsampled days that have to wait for a deletion.
	failed        []error           // One per failed day.
	checks        []*retentionCheck // One per day on which retention affects some series.
	existingDays  int               // Days that were already imported.
}

// outcome describes what has been uploaded.
type outcome struct {
	samples, bytes int64
	series         int // The most of any day.
}

func (im *importer) planner() planner {
	within := block.TimeRange{From: math.MinInt64, To: math.MaxInt64}
	if im.Range != (block.TimeRange{}) {
		within = block.TimeRange{From: block.UTCDays.Day(im.Range.From).From, To: block.UTCDays.Day(im.Range.MaxTime()).To}
	}
	hasNoEstimates := func(m *block.Manifest) bool { return !isEstimated(m) }
	return planner{
		estimated:     slices.DeleteFunc(im.periods.Downsampled(), hasNoEstimates),
		within:        within,
		selectors:     im.Selectors,
		replicaLabels: im.ReplicaLabels,
		existing:      im.existing,
		fingerprint:   im.fingerprint,
		now:           im.Now(),
	}
}

// replan lists the source and the destination and updates im.plan.
func (im *importer) replan(ctx context.Context) error {
	if err := im.listDestination(ctx); err != nil {
		return err
	}
	if im.Server != nil {
		im.plan = im.planPull()
		return nil
	}
	blocks, err := listBlocks(ctx, im.Source, im.sourceBlocks)
	if err != nil {
		return err
	}
	for _, b := range blocks {
		im.sourceBlocks[b.ULID] = b
	}
	im.plan = im.planner().plan(blocks)
	im.plan.days = slices.DeleteFunc(im.plan.days, func(d dayPlan) bool { return im.finishedDays[d.key()] })
	return nil
}

func (im *importer) listDestination(ctx context.Context) (err error) {
	listing, err := im.Catalog.Load(ctx, im.Tenant, catalog.Listing{})
	if err != nil {
		return err
	}
	if err := listing.CheckVersion(); err != nil {
		return err
	}
	im.manifestErr = listing.RawDamage
	objects, err := bucket.List(ctx, im.Bucket, block.TenantPrefix(im.Tenant)+"/", objstore.WithRecursiveIter())
	if err != nil {
		return err
	}
	slices.Sort(objects)
	im.existing = im.filterComplete(listing.Raw, objects)
	// Imported samples may replace deleted aggregates only once the deletion is final, and so cannot be canceled.
	notFinal := func(t *block.Tombstone) bool { return t.State != block.TombstoneFinal }
	final := slices.DeleteFunc(slices.Clone(im.active), notFinal)
	downsampled := block.AttachTombstones(im.filterComplete(listing.Downsampled, objects), final)
	im.periods = catalog.Listing{Raw: im.existing, Downsampled: downsampled}.Periods(catalog.PeriodOptions{})
	return nil
}

// filterComplete returns the blocks whose files are all among the sorted objects. Importing a day again thus repairs
// it.
func (im *importer) filterComplete(blocks []*block.Manifest, objects []string) []*block.Manifest {
	isMissing := func(name string) bool { return !block.Contains(objects, name) }
	return slices.DeleteFunc(slices.Clone(blocks), func(m *block.Manifest) bool {
		return slices.ContainsFunc(m.Objects(im.Tenant), isMissing)
	})
}

// peakDiskUsage is 0 for a server, whose size is not known in advance.
func (im *importer) peakDiskUsage() int64 {
	if im.Server != nil {
		return 0
	}
	return im.plan.peakDiskUsage(im.Source.LocalDir == "", im.Concurrency)
}

const reservedDiskBytes = 1 << 30

func checkDiskSpace(dir string, need int64) error { return disk.Require(dir, need+reservedDiskBytes) }

// importAll executes the plan. If a TSDB block turns out to be corrupt or deleted, importAll makes a new plan. That
// plan can use the block's own inputs, or the larger block that it has since been compacted into.
func (im *importer) importAll(ctx context.Context) (err error) {
	cache := &blockCache{im: im, blocks: map[ulid.ULID]*cacheEntry{}}
	defer func() { err = errors.Join(err, cache.reset(nil)) }()
	for {
		if err := cache.reset(im.plan.days); err != nil {
			return err
		}
		err := im.importPlan(ctx, cache)
		if !errors.Is(err, errBlockUnavailable) {
			return err
		}
		if err := im.replan(ctx); err != nil {
			return err
		}
	}
}

// importPlan imports the raw days, and then what the downsampled ones add to them. It returns errBlockUnavailable if
// the plan is out of date.
func (im *importer) importPlan(ctx context.Context, cache *blockCache) error {
	for days := range source.Runs(im.plan.days, func(d dayPlan) bool { return d.downsampled }) {
		if days[0].downsampled {
			if err := im.listDestination(ctx); err != nil {
				return err
			}
		}
		if err := im.importDays(ctx, cache, days); err != nil {
			return err
		}
	}
	return nil
}

// importDays imports days concurrently.
func (im *importer) importDays(ctx context.Context, cache *blockCache, days []dayPlan) error {
	return loop.Each(ctx, im.Concurrency, days, func(ctx context.Context, _ int, d dayPlan) error {
		if err := im.importDay(ctx, cache, d); err != nil {
			return err
		}
		// A TSDB block can span several days. The cache closes it after the last of them.
		return cache.addRefs(-1, d)
	})
}

// importDay reads, converts and uploads one day.
func (im *importer) importDay(ctx context.Context, cache *blockCache, d dayPlan) (err error) {
	dir := filepath.Join(im.workDir, cliutil.Day(d.from))
	if err := os.Mkdir(dir, 0o777); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	var inputs []*openBlock
	if im.Server == nil {
		inputs, err = im.openBlocks(ctx, cache, d)
	} else {
		err = disk.ReadMapped(func() (err error) { // The blocks are temporary, so a fault does not blame the source.
			inputs, err = im.pull(ctx, d.blocks[0], dir) // The day has only its serverBlock; see planPull.
			return err
		})
		for _, o := range inputs {
			defer func() { err = errors.Join(err, o.close()) }()
		}
	}
	if err != nil {
		return im.skipIfCorrupt(d, err)
	}

	convert := im.importRaw
	if d.downsampled {
		convert = im.importDownsampled
	}
	var result outcome
	err = readBlocks(func() (err error) {
		result, err = convert(ctx, d, inputs, dir)
		return err
	})
	if err != nil {
		return im.skipIfCorrupt(d, err)
	}
	im.finishDay(d, result, nil)
	return nil
}

// skipIfCorrupt records corruption as the outcome of a day, so that the other days go on. It returns any other error.
func (im *importer) skipIfCorrupt(d dayPlan, err error) error {
	if series.KindOf(err) != series.Corrupt {
		return err
	}
	im.finishDay(d, outcome{}, fmt.Errorf("%s: %w", cliutil.Day(d.from), err))
	return nil
}

func (im *importer) finishDay(d dayPlan, result outcome, err error) {
	verb := "finished "
	if err != nil {
		verb = "skipped "
	}
	defer im.showProgress(verb + cliutil.Day(d.from)) // It takes im.mu, so it must run after the unlock.
	im.mu.Lock()
	defer im.mu.Unlock()
	im.finishedDays[d.key()] = true
	if err != nil {
		im.failed = append(im.failed, err)
	}
	if result.samples > 0 {
		im.uploaded.samples += result.samples
		im.uploaded.bytes += result.bytes
		im.uploaded.series = max(im.uploaded.series, result.series)
		im.uploadedDays = append(im.uploadedDays, d)
	}
	im.finishedBytes += d.bytes
}

func (im *importer) uploadFiles(ctx context.Context, dir string, m *block.Manifest) error {
	if im.Bucket.LocalDir != "" {
		if err := checkDiskSpace(im.Bucket.LocalDir, m.Bytes()); err != nil {
			return err
		}
	}
	im.showProgress(fmt.Sprintf("uploading %s (%s)", cliutil.Day(m.From), cliutil.Bytes(m.Bytes())))
	for _, file := range m.Files() {
		if err := catalog.UploadFile(ctx, im.Bucket, im.Tenant, dir, file); err != nil {
			return err
		}
	}
	return nil
}

func (im *importer) upload(ctx context.Context, dir string, d dayPlan, m *block.Manifest) error {
	if err := im.uploadFiles(ctx, dir, m); err != nil {
		return err
	}
	m.ImportedAt = im.Now().UnixMilli()
	// The GPU model is the set of series that rulers derive from the exporters' metrics; see package gpu.
	m.ImportedModel = slices.ContainsFunc(m.MetricNames(), series.IsModelMetric)
	// Ask rulers to compute the day's GPU model, through their queue in the bucket; see package late. If the commit
	// came first, a crash in between would lose the request, because a repeated import skips the day. Rulers wait a
	// while before they start.
	if _, err := late.Add(ctx, im.Bucket, im.Tenant, lateSamples(d, m, im.Now())); err != nil {
		return err
	}
	return im.publish(ctx, m)
}

var errMasked = errors.New("a replacement would mask the block")

// publish commits the blocks of a day together, exempt from all replacements that precede the commit. A
// block.Replacement is a tombstone by which recomputed results of rules hide earlier ones, and rulers may commit one at
// any time. It does not apply to a block that lists its ID as a source. The blocks must have the same sources.
func (im *importer) publish(ctx context.Context, blocks ...*block.Manifest) error {
	if err := im.Catalog.Create(ctx, im.Tenant); err != nil {
		return err
	}
	first := blocks[0]
	for {
		masks, err := im.maskingReplacements(ctx, first)
		if err != nil {
			return err
		}
		for _, m := range blocks {
			m.Sources = block.WithExemptions(m.Sources, masks...)
			if err := im.Catalog.UploadManifest(ctx, im.Tenant, m); err != nil {
				return err
			}
		}
		_, err = im.Catalog.Add(ctx, im.Tenant, blocks, func(*catalog.Version) (*catalog.Commit, error) {
			// Check again, against at least the catalog version that this commit follows. If the check sees a later version,
			// the commit conflicts, so no replacement can slip in unnoticed.
			newMasks, err := im.maskingReplacements(ctx, first)
			if err != nil {
				return nil, err
			}
			if len(newMasks) > 0 {
				return nil, errMasked
			}
			return &catalog.Commit{Kind: catalog.KindImport, Reason: cliutil.Day(first.From)}, nil
		})
		if !errors.Is(err, errMasked) {
			return err
		}
	}
}

func (im *importer) maskingReplacements(ctx context.Context, m *block.Manifest) (ids []ulid.ULID, err error) {
	l, err := im.Catalog.LoadRange(ctx, im.Tenant, m.TimeRange())
	for _, r := range block.Replacements(l.Raw...) {
		if !m.IsExemptFrom(r.ID) {
			ids = append(ids, r.ID)
		}
	}
	return ids, err
}

// lateSamples returns what makes rulers compute the GPU model of a day, unless the day comes with it.
func lateSamples(d dayPlan, m *block.Manifest, now time.Time) late.Entries {
	if m.ImportedModel {
		return late.Entries{}
	}
	// The range starts out inverted, and grows to the part of the day that the inputs cover.
	s := late.Samples{Metrics: m.MetricNames(), MinTime: d.to, MaxTime: d.from, Stored: now.UnixMilli()}
	for _, b := range d.blocks {
		covered := d.timeRange().Intersect(block.TimeRange{From: b.MinTime, To: b.MaxTime})
		s.MinTime = min(s.MinTime, covered.From)
		s.MaxTime = max(s.MaxTime, covered.MaxTime())
	}
	return late.Entries{Samples: []late.Samples{s}}
}

// openBlocks returns the TSDB blocks of a day that have samples.
func (im *importer) openBlocks(ctx context.Context, cache *blockCache, d dayPlan) (blocks []*openBlock, _ error) {
	for _, b := range d.blocks {
		opened, err := cache.get(ctx, b)
		if errors.Is(err, errBlockUnavailable) || series.KindOf(err) == series.Corrupt {
			im.excludeBlock(b, err)
			return nil, errBlockUnavailable
		}
		if err != nil {
			return nil, err
		}
		if opened.block != nil {
			blocks = append(blocks, opened)
		}
	}
	return blocks, nil
}

// importRaw writes the Parquet block for d into dir and uploads it, leaving HA deduplication to the compactor.
func (im *importer) importRaw(ctx context.Context, d dayPlan, blocks []*openBlock, dir string) (_ outcome, err error) {
	if len(blocks) == 0 {
		return outcome{}, nil
	}
	in := im.newInput(d, blocks)
	in.TenantReplicaLabels = im.ReplicaLabels
	space := mapped.NewSpace(dir)
	defer space.Close(&err)
	if ok, err := im.checkRetention(ctx, space, d, &in); !ok || err != nil {
		return outcome{}, err
	}
	in.Sources = block.WithExemptions(in.Sources, im.overriddenDeletions(d)...)
	im.showProgress(fmt.Sprintf("converting %s (%s)", cliutil.Day(d.from), cliutil.Plural(len(blocks), "block")))
	m, err := build.Write(ctx, build.Output{Dir: dir}, in)
	if err != nil {
		return outcome{}, blameInput(err)
	}
	if m.Samples == 0 {
		return outcome{}, nil
	}
	return outcome{samples: m.Samples, bytes: m.Bytes(), series: m.Series}, im.upload(ctx, dir, d, m)
}

func (im *importer) hasEstimates(d dayPlan) bool {
	return slices.ContainsFunc(im.periods.At(d.timeRange()).Downsampled(), isEstimated)
}

func isEstimated(m *block.Manifest) bool { return len(m.Estimated) > 0 }

func (im *importer) newInput(d dayPlan, blocks []*openBlock) build.Input {
	return build.Input{
		From: d.from, To: d.to, TSDBBlocks: views(blocks), Sources: slices.Clone(d.sources), Now: im.Now().UnixMilli(),
	}
}

func views(blocks []*openBlock) (views []tsdb.BlockReader) {
	for _, o := range blocks {
		views = append(views, o.view)
	}
	return views
}

// overriddenDeletions returns the tombstones of a day. An import is exempt from them, so that deleted data can return.
func (im *importer) overriddenDeletions(d dayPlan) (ids []ulid.ULID) {
	for _, tomb := range im.active {
		if tomb.TimeRange().Overlaps(d.timeRange()) {
			ids = append(ids, tomb.ID)
		}
	}
	return ids
}

// blameInput turns the error of a conversion into a series.Corrupt error, unless it is known to be transient. TSDB has
// no error type for corruption, and an input can be unreadable despite having passed verification.
func blameInput(err error) error {
	if bucket.Classify(err) == bucket.Transient {
		return err
	}
	return series.Errorf(series.Corrupt, "%w", err)
}

// tableCacheBytes limits the memory for the labels of the tenant's blocks.
const tableCacheBytes = 64 << 20

// newReader returns a reader for the tenant's blocks.
func (im *importer) newReader() *scan.Reader {
	return scan.NewReader(rangecache.Uncached(im.Bucket), tableCacheBytes, nil)
}

// excludeBlock keeps a deleted or corrupt TSDB block out of the next plan.
func (im *importer) excludeBlock(b *sourceBlock, err error) {
	im.mu.Lock()
	defer im.mu.Unlock()
	if errors.Is(err, errBlockUnavailable) {
		delete(im.sourceBlocks, b.ULID)
	} else {
		b.markCorrupt(err)
	}
}
