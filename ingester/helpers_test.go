package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// The names on disk that tests tamper with.
const (
	lockFile             = "lock~"
	inventoryPrefix      = "inventory-"
	quarantineDir        = "quarantine"
	trashDir             = "trash"
	tenantGenerationFile = "generation.json"
)

func inventoryFile(dir string) string {
	return filepath.Join(filepath.Dir(dir), inventoryPrefix+filepath.Base(dir)+".json")
}

// fakeClock is a manually advanced clock.
type fakeClock struct {
	mu sync.Mutex
	t  time.Time
}

func (c *fakeClock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.t
}

func (c *fakeClock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.t = c.t.Add(d)
}

// testIngester is an Ingester with a fake clock, bucket, disk and heap.
type testIngester struct {
	t              *testing.T
	cfg            Config
	clock          *fakeClock
	bkt            objstore.Bucket
	freeDisk       func(string) (int64, error)
	heap           atomic.Pointer[budget.HeapStats]
	heapMu         sync.Mutex                         // Holds up the memory monitor of newWithRoomFor.
	lossReports    atomic.Int64                       // Number of calls to OnDataLoss.
	shutdowns      atomic.Int64                       // Number of calls to Shutdown.
	lossErr        error                              // Returned by OnDataLoss.
	lost           atomic.Pointer[[]series.LostRange] // Passed to OnDataLoss since the last start.
	lowerWatermark func(context.Context, int64) error
	fault          atomic.Pointer[func(op, path string) error] // See onFileOperation.
	*Ingester
}

// base is the origin of most sample timestamps. It is recent and aligned to a block boundary.
var base = time.Now().Truncate(2 * time.Hour).Add(-2 * time.Hour)

func at(offset time.Duration) int64 { return base.Add(offset).UnixMilli() }

var staleNaN = math.Float64frombits(value.StaleNaN)

// scale returns short in the fast suite, and long otherwise.
func scale(short, long int) int {
	if testing.Short() {
		return short
	}
	return long
}

func newTestIngester(t *testing.T, change func(*Config)) *testIngester {
	t.Helper()
	cfg := DefaultConfig()
	cfg.Dir = filepath.Join(t.TempDir(), "ingester")
	cfg.MaintenanceInterval = time.Hour // Tests call runMaintenance directly.
	cfg.MinFreeDisk = 1 << 20           // Shrinks the files that each block preallocates.
	if change != nil {
		change(&cfg)
	}
	ti := &testIngester{t: t, cfg: cfg, clock: &fakeClock{t: base.Add(3 * time.Hour)}, bkt: objstore.NewInMemBucket()}
	ti.freeDisk = func(string) (int64, error) { return 1 << 40, nil }
	ti.heap.Store(&budget.HeapStats{})
	ti.start()
	t.Cleanup(func() {
		if ti.Ingester != nil {
			require.NoError(t, ti.Close())
		}
	})
	return ti
}

func (ti *testIngester) start() {
	ti.t.Helper()
	opts := Options{
		Catalog:        catalog.New(ti.bkt),
		Registerer:     prometheus.NewRegistry(),
		Shutdown:       func() { ti.shutdowns.Add(1) },
		freeDisk:       func(dir string) (int64, error) { return ti.freeDisk(dir) },
		readHeap:       func() budget.HeapStats { return *ti.heap.Load() },
		collectGarbage: func() {},
		diskInterval:   time.Hour, // Tests call checkDisk and checkFiles directly.
	}
	if ti.lowerWatermark != nil { // Tests may replace it later.
		opts.LowerWatermark = func(ctx context.Context, oldest int64) error { return ti.lowerWatermark(ctx, oldest) }
	}
	ti.startWith(opts)
}

// startWith starts a new Ingester with opts and the fake clock.
func (ti *testIngester) startWith(opts Options) {
	ti.t.Helper()
	opts.Logger = cmp.Or(opts.Logger, slog.New(slog.DiscardHandler))
	opts.Now = ti.clock.now
	ti.lost.Store(new([]series.LostRange))
	opts.OnDataLoss = func(r series.LostRange) error {
		if r.Tenant == "" && r.MinTime != 0 { // Without the inventory, neither is known.
			ti.t.Errorf("lost range %s names no tenant", r)
		}
		r.Tenant = "" // Tests compare only the times.
		ti.lossReports.Add(1)
		ti.lost.Store(new(append(*ti.lost.Load(), r)))
		return ti.lossErr
	}
	opts.intercept = ti.intercept
	i, err := New(ti.cfg, opts)
	require.NoError(ti.t, err)
	require.NoError(ti.t, i.Start(context.Background()))
	ti.Ingester = i
}

// runMaintenance does at once what the maintenance loops of all tenants and of the ingester do.
func (ti *testIngester) runMaintenance(ctx context.Context) {
	for _, t := range ti.sortedTenants() {
		t.runMaintenance(ctx)
	}
	_ = ti.refreshHeldSlots() // Its loop only logs errors too.
}

// runEviction does at once what the eviction loops of all tenants do.
func (ti *testIngester) runEviction(ctx context.Context) {
	for _, t := range ti.sortedTenants() {
		t.evictIfNeeded(ctx)
	}
}

// pauseEviction waits for the evictions of the existing tenants, and keeps further ones from starting.
func (ti *testIngester) pauseEviction() (resume func()) {
	tenants := ti.sortedTenants()
	for _, t := range tenants {
		t.evictMu.Lock()
	}
	return func() {
		for _, t := range tenants {
			t.evictMu.Unlock()
		}
	}
}

func (ti *testIngester) restart() {
	ti.t.Helper()
	require.NoError(ti.t, ti.Close())
	ti.start()
}

// batch is a builder for write requests.
type batch struct{ series.Batch }

func lbls(pairs ...string) series.LabelBytes {
	return series.FromStrings(pairs...)
}

// metric returns the labels of a series with the given metric name and additional label pairs.
func metric(name string, pairs ...string) series.LabelBytes {
	return series.FromStrings(append([]string{model.MetricNameLabel, name}, pairs...)...)
}

func (b *batch) floats(lb series.LabelBytes, samples ...series.Sample) *batch {
	from := uint32(len(b.Samples))
	b.Samples = append(b.Samples, samples...)
	r := series.Range{From: from, To: uint32(len(b.Samples))}
	b.Entries = append(b.Entries, series.Entry{Labels: lb, Samples: r})
	return b
}

func (b *batch) exemplars(lb series.LabelBytes, xs ...series.Exemplar) *batch {
	from := uint32(len(b.Exemplars))
	b.Exemplars = append(b.Exemplars, xs...)
	e := &b.Entries[len(b.Entries)-1]
	if string(e.Labels) != string(lb) {
		b.floats(lb)
		e = &b.Entries[len(b.Entries)-1]
	}
	e.Exemplars = series.Range{From: from, To: uint32(len(b.Exemplars))}
	return b
}

func (b *batch) histogram(lb series.LabelBytes, hs ...series.Histogram) *batch {
	from := uint32(len(b.Histograms))
	b.Histograms = append(b.Histograms, hs...)
	r := series.Range{From: from, To: uint32(len(b.Histograms))}
	b.Entries = append(b.Entries, series.Entry{Labels: lb, Histograms: r})
	return b
}

// testHistogram returns a native histogram with count observations in one bucket.
func testHistogram(count uint64) *histogram.Histogram {
	return &histogram.Histogram{
		Count: count, Sum: 1, Schema: 3,
		PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{int64(count)},
	}
}

func traceExemplar(traceID string, offset time.Duration) series.Exemplar {
	return series.Exemplar{Labels: lbls("trace_id", traceID), T: at(offset), V: 1}
}

func (ti *testIngester) tryAppend(tenant string, b *batch) (res series.AppendResult, err error) {
	err = ti.Append(context.Background(), tenant, &b.Batch, &res)
	return res, err
}

func (ti *testIngester) append(tenant string, b *batch) series.AppendResult {
	ti.t.Helper()
	res, err := ti.tryAppend(tenant, b)
	require.NoError(ti.t, err)
	return res
}

func sampleAt(offset time.Duration, v float64) series.Sample {
	return series.Sample{T: at(offset), V: v}
}

// setHeap sets the fake heap's size in bytes. Memory becomes full if live exceeds 70% of Config.MemoryLimit.
func (ti *testIngester) setHeap(live, used int64) {
	ti.heap.Store(&budget.HeapStats{Live: live, Used: used})
	ti.memory.Check()
}

// read returns the matching samples by series, formatted as "t:value" with t in seconds since base.
func (ti *testIngester) read(tenant string, matchers ...*labels.Matcher) map[string][]string {
	ti.t.Helper()
	return ti.selectAll(ti, tenant, matchers...)
}

// readSeries returns the samples of the series that has the given metric name and no other labels.
func (ti *testIngester) readSeries(tenant, name string) []string {
	ti.t.Helper()
	return ti.read(tenant, byName(name))[labels.FromStrings(model.MetricNameLabel, name).String()]
}

// selectAll is like read, but uses the given source.
func (ti *testIngester) selectAll(src source.Source, tenant string, matchers ...*labels.Matcher) map[string][]string {
	ti.t.Helper()
	got := map[string][]string{}
	req := scantest.Request(tenant, math.MinInt64, math.MaxInt64, matchers...)
	set, err := scantest.Select(context.Background(), src, req)
	require.NoError(ti.t, err)
	for _, s := range set {
		it := s.Iterator(nil)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			var text string
			var ts int64
			switch typ {
			case chunkenc.ValFloat:
				var v float64
				ts, v = it.At()
				text = fmt.Sprint(v)
				if value.IsStaleNaN(v) {
					text = "stale"
				}
			case chunkenc.ValHistogram:
				var h *histogram.Histogram
				ts, h = it.AtHistogram(nil)
				text = fmt.Sprintf("h%d", h.Count)
			case chunkenc.ValFloatHistogram:
				var fh *histogram.FloatHistogram
				ts, fh = it.AtFloatHistogram(nil)
				text = fmt.Sprintf("fh%v", fh.Count)
			}
			key := s.Labels().String()
			got[key] = append(got[key], fmt.Sprintf("%d:%s", (ts-base.UnixMilli())/1000, text))
		}
		require.NoError(ti.t, it.Err())
	}
	return got
}

func byName(name string) *labels.Matcher {
	return labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, name)
}

func countByReason(r *series.Rejections) map[series.Reason]int {
	m := map[series.Reason]int{}
	r.Each(func(reason series.Reason, n int) { m[reason] = n })
	return m
}

// counter returns the value of a counter. label is the value of its only label, if it has one.
func (ti *testIngester) counter(name, label string) float64 {
	families, err := ti.opts.Registerer.(prometheus.Gatherer).Gather()
	require.NoError(ti.t, err)
	for _, f := range families {
		for _, m := range f.Metric {
			if f.GetName() == name && (len(m.Label) == 0 || m.Label[0].GetValue() == label) {
				return m.GetCounter().GetValue()
			}
		}
	}
	ti.t.Fatalf("no counter %s", name)
	return 0
}

func (ti *testIngester) samplesInBucket() (n int64) {
	for _, m := range ti.manifests() {
		n += m.Samples
	}
	return n
}

// breakTenant makes the tenant's next open fail, and returns a function that undoes this.
func (ti *testIngester) breakTenant(name string) (repair func()) {
	ti.t.Helper()
	dir := filepath.Join(ti.cfg.Dir, name, head.Dir)
	require.NoError(ti.t, os.Rename(dir, dir+".away"))
	require.NoError(ti.t, os.WriteFile(dir, []byte("not a directory"), 0o666))
	return func() {
		ti.t.Helper()
		require.NoError(ti.t, os.Remove(dir))
		require.NoError(ti.t, os.Rename(dir+".away", dir))
	}
}

// startInCluster starts the closed ingester with slot tracking enabled.
func (ti *testIngester) startInCluster(onSlotAdded func()) {
	ti.t.Helper()
	keys := slots.DefaultKeys()
	ti.startWith(Options{Catalog: catalog.New(ti.bkt), SlotKeys: &keys, OnSlotAdded: onSlotAdded})
}

// head returns the head of a tenant, or nil if it is closed. It takes no reference, so it does not keep the head open.
func (i *Ingester) head(name string) *tenantHead {
	t, _ := i.tenant(name, false)
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.head
}

// minLocalOnlyTime returns the oldest timestamp of any tenant that is not yet visible in the bucket.
func (ti *testIngester) minLocalOnlyTime() int64 {
	oldest := int64(math.MaxInt64)
	ti.forEachOpen(func(h *tenantHead) { oldest = min(oldest, h.oldestLocalOnly()) })
	return oldest
}

// onFileOperation calls f before each file operation of a head, which fails if f does.
func (ti *testIngester) onFileOperation(f func(op, path string) error) (undo func()) {
	ti.fault.Store(&f)
	return func() { ti.fault.Store(nil) }
}

func (ti *testIngester) intercept(op, path string, do func() error) error {
	if fault := ti.fault.Load(); fault != nil {
		if err := (*fault)(op, path); err != nil {
			return err
		}
	}
	return do()
}

// breakpoint holds up the goroutines that reach it, until resume is called or the test ends.
type breakpoint struct {
	reach, resume func()
	reached       <-chan struct{}
}

func newBreakpoint(t *testing.T) breakpoint {
	reached := make(chan struct{})
	stopped, resume := context.WithCancel(t.Context())
	reach := sync.OnceFunc(func() {
		close(reached)
		<-stopped.Done()
	})
	return breakpoint{reach: reach, resume: resume, reached: reached}
}

// stallCut stops the next cut of tenant a when it is about to write a block.
func (ti *testIngester) stallCut() breakpoint {
	stalled := newBreakpoint(ti.t)
	ti.onFileOperation(func(op, path string) error {
		if op == "write block" && filepath.Base(path) == "a" {
			stalled.reach()
		}
		return nil
	})
	return stalled
}

// stall stops the request after the entries that it has so far, before its commit.
// It adds an entry without labels, for which the ingester has to call LabelsOf.
func (b *batch) stall(t *testing.T) breakpoint {
	stalled := newBreakpoint(t)
	b.Entries = append(b.Entries, series.Entry{})
	b.LabelsOf = func(int) series.LabelBytes {
		stalled.reach()
		return metric("unused")
	}
	return stalled
}

// pauseWork waits for the tenant's background checkpoint and cut, and keeps further ones from starting.
// It claims the flags by which startWork sees that they are running. Direct calls, such as Flush, still work.
func (ti *testIngester) pauseWork(tenant string) (resume func()) {
	ti.t.Helper()
	h := ti.head(tenant)
	if h == nil {
		return func() {}
	}
	for _, running := range []*atomic.Bool{&h.scheduler.checkpointing, &h.scheduler.cutting} {
		require.Eventually(ti.t, func() bool { return running.CompareAndSwap(false, true) }, time.Minute, time.Millisecond)
	}
	return func() {
		h.scheduler.checkpointing.Store(false)
		h.scheduler.cutting.Store(false)
	}
}

func (ti *testIngester) waitForWork(tenant string) {
	ti.t.Helper()
	resume := ti.pauseWork(tenant)
	resume()
}

// checkpoint moves tenant a's closed chunks and late samples to a chunk file.
func (ti *testIngester) checkpoint() {
	ti.t.Helper()
	require.NoError(ti.t, ti.head("a").scheduler.checkpoint(ti.t.Context()))
}

// emptyHead moves tenant a's samples to blocks, and removes its series.
func (ti *testIngester) emptyHead() {
	ti.t.Helper()
	require.NoError(ti.t, ti.head("a").scheduler.cutAll(ti.t.Context()))
}

// headFiles returns the files of tenant a's head that match a pattern, relative to the tenant's directory.
func (ti *testIngester) headFiles(pattern string) []string {
	ti.t.Helper()
	files, err := fs.Glob(os.DirFS(filepath.Join(ti.cfg.Dir, "a")), head.Dir+"/"+pattern)
	require.NoError(ti.t, err)
	require.NotEmpty(ti.t, files, pattern)
	return files
}

// liveHeap is only meaningful in a test that is not parallel.
func liveHeap() int64 {
	runtime.GC()
	runtime.GC() // Pools survive one cycle.
	return budget.ReadHeapStats().Live
}

// closeHead leaves a tenant as a failure to close it would, so that it can be reopened.
func (ti *testIngester) closeHead(name string) {
	ti.t.Helper()
	t := ti.tenants[name]
	t.mu.Lock()
	defer t.mu.Unlock()
	for t.refs > 0 {
		t.changed.Wait()
	}
	require.NoError(ti.t, t.closeLocked(stateClosing))
	t.endTransition(stateClosed, "close", errors.New("injected failure"))
}

// localBlocks returns the names of tenant a's block directories.
func (ti *testIngester) localBlocks() []string {
	ti.t.Helper()
	names, err := ti.dataDir.Tenant("a").Blocks()
	require.NoError(ti.t, err)
	return names
}
