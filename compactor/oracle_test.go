package compactor

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// sample has no value, because its timestamp is unique. Only "debug" can expire, and only "ha" has replicas.
type sample struct {
	Metric, Replica string
	T               int64
}

func (s sample) labels() labels.Labels {
	return labels.FromStrings("__name__", s.Metric, "replica", s.Replica, "id", fmt.Sprint(s.T)).WithoutEmpty()
}

func (s sample) in(tr block.TimeRange) bool { return s.T >= tr.From && s.T < tr.To }

func (s sample) isMaskedIn(m *block.Manifest) bool {
	return slices.ContainsFunc(m.Tombstones(), func(t *block.Tombstone) bool {
		// The simulation's tombstones have one selector, whose only matcher is the metric name.
		return s.in(t.TimeRange()) && t.Series[0][0].Value == s.Metric
	})
}

// fate is what has happened to a sample.
type fate struct {
	addedBy  int64          // A backfill, or 0.
	maskedBy map[int64]bool // Deletions and backfills.
	// Retention and deduplication may remove the sample from the time removable on, once they have hidden it.
	hidden    bool
	removable time.Duration
	// expired is set once retention may have removed the sample from a deduplicated copy. The block with the replicas
	// still has it, so it counts as stored, but whether it is visible depends on which of the two a query reads.
	expired bool
}

// mask selects the samples that a deletion or a replacing backfill hides.
type mask struct {
	metric string
	block.TimeRange
}

// oracle is the bucket of TestSimulation. It keeps a plain map of samples, and compares it with each new version.
type oracle struct {
	*objstore.InMemBucket
	ctx    context.Context
	format format
	now    time.Duration // The true time.

	effects  map[string]func(*catalog.Commit) // By the commit's reason. They are nil once applied.
	samples  map[sample]*fate
	masks    map[int64]mask             // The masks that also apply to later uploads, by operation.
	finalAt  map[int64]time.Duration    // The earliest end of each undo window.
	lastLive map[string]time.Duration   // By object.
	copies   map[string]map[sample]bool // What disposable blocks store, by manifest.

	listing   catalog.Listing
	versions  []map[sample]bool // What queries see, by number.
	violation error
	events    []string
	totals    map[string]int
}

func newOracle(ctx context.Context, f format, totals map[string]int) *oracle {
	return &oracle{
		InMemBucket: objstore.NewInMemBucket(), ctx: ctx, format: f, totals: totals,
		effects: map[string]func(*catalog.Commit){}, samples: map[sample]*fate{}, masks: map[int64]mask{},
		finalAt: map[int64]time.Duration{}, lastLive: map[string]time.Duration{}, copies: map[string]map[sample]bool{},
		listing: catalog.Listing{Version: &catalog.Version{}}, versions: []map[sample]bool{nil},
	}
}

// check records the first violation, and returns ok.
func (o *oracle) check(ok bool, format string, args ...any) bool {
	if !ok && o.violation == nil {
		o.violation = fmt.Errorf(format, args...)
	}
	return ok
}

func (o *oracle) count(event string, details ...any) {
	o.totals[event]++
	o.events = append(o.events, fmt.Sprint(o.now, " ", event, details))
}

// add records new samples. backfill is the ID of the operation that wrote them, or 0 for an ordinary upload.
func (o *oracle) add(samples []sample, backfill int64) {
	for _, s := range samples {
		o.samples[s] = &fate{addedBy: backfill, maskedBy: map[int64]bool{}}
		for id, m := range o.masks {
			if backfill == 0 && s.Metric == m.metric && s.in(m.TimeRange) {
				o.samples[s].maskedBy[id] = true
			}
		}
	}
}

func (o *oracle) mask(id int64, metric string, tr block.TimeRange) {
	o.masks[id] = mask{metric: metric, TimeRange: tr}
	for s, f := range o.samples {
		if s.Metric == metric && s.in(tr) {
			f.maskedBy[id] = true
		}
	}
}

func (o *oracle) undo(id int64) {
	delete(o.masks, id)
	maps.DeleteFunc(o.samples, func(_ sample, f *fate) bool { return f.addedBy == id })
	for _, f := range o.samples {
		delete(f.maskedBy, id)
	}
}

// erase models an operator who ends the undo window of op early.
func (o *oracle) erase(op catalog.Operation) {
	o.finalAt[op.ID] = o.now
	var metric string // The only metric that the operation can remove.
	switch op.Kind {
	case catalog.KindRetention:
		metric = "debug"
	case catalog.KindDeduplication:
		metric = "ha"
	}
	for s, f := range o.samples {
		if s.Metric == metric && slices.ContainsFunc(op.Targets, func(t catalog.Target) bool { return s.in(t.TimeRange()) }) {
			f.removable = o.now
		}
	}
}

func (o *oracle) liveObjects() map[string]bool {
	return objectNames(tenant, slices.Concat(o.listing.Raw, o.listing.Downsampled, o.listing.Disposable))
}

func (o *oracle) Delete(ctx context.Context, name string) error {
	last, wasLive := o.lastLive[name]
	o.check(!o.liveObjects()[name], "deleted the live object %s", name)
	o.check(!wasLive || o.now-last >= DefaultConfig(0).DeletionDelay, "deleted %s, which a query may be reading", name)
	return o.InMemBucket.Delete(ctx, name)
}

// Upload stores an object. If the object is a commit of the catalog, Upload also advances the model and checks it.
func (o *oracle) Upload(ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption) error {
	if err := o.InMemBucket.Upload(ctx, name, r, options...); err != nil {
		return err
	}
	if !strings.Contains(name, "/catalog/") {
		return nil
	}

	for name := range o.liveObjects() {
		o.lastLive[name] = o.now
	}
	c, err := catalog.ReadCommit(ctx, o, tenant, o.listing.Version.Number+1)
	if !o.check(err == nil, "%s is not the next commit: %v", name, err) {
		return nil
	}
	o.count(string(c.Kind), c.Number, c.Reason, len(c.Add), len(c.Retire))
	o.listing, err = catalog.LoadVersion(ctx, o, o.listing.Version.Apply(c), o.listing)
	o.check(err == nil && o.listing.RawDamage == nil && o.listing.DownsampledDamage == nil, "a manifest is missing")
	o.apply(c)
	o.compare()
	return nil
}

func (o *oracle) apply(c *catalog.Commit) {
	if effect, ok := o.effects[c.Reason]; ok && o.check(effect != nil, "an edit was committed twice") {
		effect(c)
		o.effects[c.Reason] = nil
	}
	for _, op := range c.Operations {
		switch {
		// An operation has the number of the commit that begins it.
		case op.ID == c.Number:
			o.finalAt[op.ID] = o.now + simWindow
		case op.State == block.TombstoneFinal:
			o.check(o.now >= o.finalAt[op.ID], "the undo window of %s ended early", op)
		case op.State == block.TombstoneCompleted:
			delete(o.masks, op.ID)
			if op.Kind == catalog.KindDeletion {
				o.checkErasedFromCopies(op)
			}
		}
	}
	if c.Settings != nil && c.Settings.Since == c.Number { // All windows of retention and deduplication start again.
		for _, f := range o.samples {
			f.hidden = false
		}
	}
}

// compare checks the newest version against the model. A sample must be visible exactly if nothing masks it. Only
// retention and deduplication are exempt, and they must hide a sample for an undo window before they remove it.
func (o *oracle) compare() {
	// These two can read different blocks. Of a block with HA replicas and its deduplicated copy, catalog.Live picks
	// the former, whereas visible reads the copy once an operation is about to retire the former.
	visible, err := o.visible(o, o.listing)
	stored, storedErr := o.format.read(o.ctx, o, catalog.Live(o.listing.Raw))
	o.check(err == nil, "unreadable version: %v", err)
	o.check(storedErr == nil, "unreadable version: %v", storedErr)
	o.versions = append(o.versions, visible)
	o.compareCopies(visible)
	settings := cmp.Or(o.listing.Version.Settings, &catalog.Settings{})
	for s, f := range maps.Clone(o.samples) {
		merged := sample{Metric: s.Metric, Replica: "", T: s.T}
		expires := s.Metric == "debug" && len(settings.Retention) > 0
		deduplicates := s.Replica != "" && len(settings.ReplicaLabels) > 0 && visible[merged]
		// stored does not show a removal from the copy alone, so look for one in all raw manifests.
		rewritten := func(m *block.Manifest) bool { return s.in(m.TimeRange()) && len(m.Expired) > 0 }
		if expires && stored[s] && f.hidden && o.now >= f.removable && slices.ContainsFunc(o.listing.Raw, rewritten) {
			f.expired = true
		}
		wantVisible := len(f.maskedBy) == 0
		if visible[s] == wantVisible || f.expired {
			continue
		}
		if !o.check(expires || deduplicates, "%v is visible: %t, masked by %v", s, visible[s], f.maskedBy) {
			continue
		}
		switch {
		// Retention or deduplication explains the difference. The first version that hides the sample starts its undo
		// window (the second case), which must have ended by the time the sample is no longer stored.
		case !stored[s]:
			final := (f.hidden && o.now >= f.removable) || (deduplicates && o.isDeduplicated(s))
			o.check(final, "%v was removed without an undo window", s)
			o.count("removed " + s.Metric)
			delete(o.samples, s)
			if deduplicates {
				// The deduplicated sample joins the model only at the end. Otherwise isDeduplicated would excuse the
				// removal of other samples by the same commit.
				defer func() { o.samples[merged] = &fate{} }()
			}
		case !f.hidden:
			f.hidden = true
			f.removable = o.now + simWindow
		}
	}
	for s := range visible {
		// A deduplicated sample is visible before it joins the model, but only in place of its replicas.
		merged := s.Metric == "ha" && s.Replica == "" && !visible[sample{Metric: s.Metric, Replica: "a", T: s.T}]
		o.check(o.samples[s] != nil || merged, "%v has appeared", s)
	}
}

// isDeduplicated reports whether the deduplication of a sample's day is final.
// The model has "ha" samples without a replica only from then on. Late samples of such a day get no undo window.
func (o *oracle) isDeduplicated(late sample) bool {
	return slices.ContainsFunc(slices.Collect(maps.Keys(o.samples)), func(s sample) bool {
		return s.Metric == "ha" && s.Replica == "" && s.in(o.format.ranges().Day(late.T))
	})
}

// visible returns what a query without deduplication sees.
func (o *oracle) visible(bkt objstore.Bucket, l catalog.Listing) (map[sample]bool, error) {
	return o.format.read(o.ctx, bkt, l.WithoutDroppedReplicas().Periods(catalog.PeriodOptions{}).Visible(nil).Raw())
}

// unfinished describes work that is left for a compactor, or returns "": something pending in the catalog, an orphaned
// object, or a block that has not been merged into its day.
func (o *oracle) unfinished() string {
	v := o.listing.Version
	if len(v.Waiting())+len(v.Garbage)+len(v.Active(catalog.KindDeletion)) > 0 {
		return fmt.Sprintf("%+v", v)
	}
	live := o.liveObjects()
	for name := range o.Objects() {
		if v.Number > 0 && uploadOf(tenant, name) != "" && !live[name] {
			return name
		}
	}
	for _, m := range slices.Concat(o.listing.Raw, o.listing.Disposable) {
		if day := o.format.ranges().Day(m.From); m.TimeRange() != day && !o.hasLateSamples(day) {
			return m.Name()
		}
	}
	return ""
}

// hasLateSamples reports whether a day has samples of a metric of which only aggregates remain, which stop its merge.
func (o *oracle) hasLateSamples(day block.TimeRange) bool {
	raw := block.Overlapping(o.listing.Raw, day.From, day.To)
	return anyOverlaps(o.listing.Downsampled, day.From, day.To) &&
		slices.ContainsFunc(raw, func(m *block.Manifest) bool { return !m.FullyRetained() }) &&
		slices.ContainsFunc(raw, func(m *block.Manifest) bool { return m.FullyRetained() && m.HasMetric("debug") })
}

// format stores the samples of TestSimulation.
type format interface {
	ranges() block.Ranges
	install(*Compactor)
	// write uploads the files of a block with the range, sources and replacements of header.
	write(ctx context.Context, bkt objstore.Bucket, header *block.Manifest, samples []sample) (*block.Manifest, error)
	read(ctx context.Context, bkt objstore.Bucket, blocks []*block.Manifest) (map[sample]bool, error)
}

// parquetFormat is the real block format.
type parquetFormat struct{ t *testing.T }

func (parquetFormat) ranges() block.Ranges { return block.UTCDays }
func (parquetFormat) install(*Compactor)   {}

func (f parquetFormat) write(
	ctx context.Context, bkt objstore.Bucket, header *block.Manifest, samples []sample,
) (*block.Manifest, error) {
	b, err := tsdb.OpenBlock(nil, blocktest.Write(f.t, func(app storage.AppenderV2) {
		for _, s := range samples {
			_, err := app.Append(0, s.labels(), 0, s.T, 1, nil, nil, storage.AppendV2Options{})
			require.NoError(f.t, err)
		}
	}), nil, nil)
	require.NoError(f.t, err)
	defer b.Close()
	in := build.Input{From: header.From, To: header.To, Sources: header.Sources, TSDBBlocks: []tsdb.BlockReader{b}}
	if len(header.Replacements) > 0 {
		in.Replacement = header.Replacements[0]
	}
	out := build.Output{Dir: f.t.TempDir()}
	out.OnFile = func(file block.File) error { return catalog.UploadFile(ctx, bkt, tenant, out.Dir, file) }
	return build.Write(ctx, out, in)
}

func (parquetFormat) read(ctx context.Context, bkt objstore.Bucket, blocks []*block.Manifest) (map[sample]bool, error) {
	reader := scan.NewReader(rangecache.Uncached(&bucket.Client{Bucket: bkt}), 1<<20, nil)
	src := scan.Blocks{Reader: reader, Ranges: scan.FullRanges(blocks)}
	set, err := scantest.Select(ctx, src, scantest.Request(tenant, minTime, maxTime))
	samples := map[sample]bool{}
	for _, s := range set {
		it := s.Iterator(nil)
		for it.Next() != chunkenc.ValNone {
			samples[sample{Metric: s.Labels().Get("__name__"), Replica: s.Labels().Get("replica"), T: it.AtT()}] = true
		}
		err = cmp.Or(err, it.Err())
	}
	return samples, err
}

// cheapFormat keeps a block's samples in one JSON file. Its days are too short to be downsampled.
type cheapFormat struct{}

// ranges makes a base range 7 seconds long. No resolution divides a day of those, so planDownsampling skips it.
func (cheapFormat) ranges() block.Ranges { return 7000 }

func (f cheapFormat) install(c *Compactor) {
	c.hasMatchingSeries = func(
		_ context.Context, _ *scan.Reader, _ string, m *block.Manifest, t block.Tombstone,
	) (bool, error) {
		return m.HasMetric(t.Series[0][0].Value), nil
	}
	c.writeShard = func(
		w *workspace, ctx context.Context, p *build.Plan, _ int, _ []*block.Manifest,
	) (*block.Manifest, error) {
		m, replicaLabels := p.Header()
		inputs := block.Overlapping(sorted(w.blocks), m.From, m.To)
		found, err := f.read(ctx, c.opts.Bucket, inputs)
		if err != nil {
			return nil, err
		}
		samples := slices.Collect(maps.Keys(found))
		for i, s := range samples {
			if s.Metric == "ha" && (len(replicaLabels) > 0 || s.Replica == "") {
				samples[i].Replica = ""
				m.RemovedReplicaLabels = []string{"replica"}
			}
		}
		return f.write(ctx, c.opts.Bucket, m, samples)
	}
}

func (cheapFormat) write(
	ctx context.Context, bkt objstore.Bucket, m *block.Manifest, samples []sample,
) (*block.Manifest, error) {
	data, _ := json.Marshal(samples)
	hash := sha256.Sum256(data)
	file := block.File{Name: fmt.Sprintf("resolution=raw/%x.%s.parquet", hash[:16], block.NewUploadID())}
	var metrics []string
	for _, s := range samples {
		metrics = append(metrics, s.Metric)
		if s.Replica != "" {
			m.Labels = []string{"replica"}
		}
	}
	file.Metrics = block.NewMetricSet(metrics...)
	file.Bytes = int64(len(data))
	m.Version = block.Version
	m.SeriesTable = file
	m.Data = []block.File{file}
	return m, bucket.WriteObject(ctx, bkt, path.Join(block.TenantPrefix(tenant), file.Name), data)
}

func (cheapFormat) read(ctx context.Context, bkt objstore.Bucket, blocks []*block.Manifest) (map[sample]bool, error) {
	found := map[sample]bool{}
	for _, m := range blocks {
		var samples []sample
		data, err := bucket.ReadObject(ctx, bkt, m.Objects(tenant)[0], 1<<20)
		if err != nil {
			return nil, err
		}
		if err := json.Unmarshal(data, &samples); err != nil {
			return nil, err
		}
		for _, s := range samples {
			expired := s.Metric == "debug" && len(m.Expired) > 0
			if !s.isMaskedIn(m) && !expired {
				found[s] = true
			}
		}
	}
	return found, nil
}
