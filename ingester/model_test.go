package ingester_test

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

var modelSeeds = flag.Uint64("model.seeds", 0, "number of histories that TestModel runs, starting at VARVE_SEED")

// TestModel applies random histories to an ingester and to a map, and compares rejections, queries and uploaded blocks.
// VARVE_SEED selects a single history. It fixes the requests, but not how goroutines interleave.
//
// A history consists of phases. During one, calls only record their results, and the ticks of a logical clock at which
// they began and ended. They are judged afterwards, when the winner of every race is known.
func TestModel(t *testing.T) {
	t.Parallel()
	first, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "1"), 10, 64)
	require.NoError(t, err)
	count := uint64(30)
	switch {
	case *modelSeeds > 0:
		count = *modelSeeds
	case os.Getenv("VARVE_SEED") != "":
		count = 1
	case testing.Short():
		count = 2
	}
	for seed := first; seed < first+count; seed++ {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) { newHistory(t, seed).run() })
	}
}

const (
	modelTenant = "a"

	second = int64(1000) // All times are in ms.
	minute = 60 * second
	hour   = 60 * minute
)

// point is a float or histogram sample.
type point struct {
	st, t int64
	v     float64
	h     *histogram.Histogram
	fh    *histogram.FloatHistogram
}

func (p point) isFloat() bool { return p.h == nil && p.fh == nil }
func (p point) isStale() bool { return series.IsStale(p.v, p.h, p.fh) }

// floatHistogram returns a copy of either kind of histogram, without empty buckets.
func (p point) floatHistogram() *histogram.FloatHistogram {
	if p.h != nil {
		return p.h.ToFloat(nil).Compact(0)
	}
	return p.fh.Copy().Compact(0)
}

// sameValue compares bit for bit, except for empty buckets, counter reset hints and the type of stale markers.
func (p point) sameValue(q point) bool {
	switch {
	case p.isStale() || q.isStale():
		return p.isStale() && q.isStale()
	case p.isFloat() || q.isFloat():
		return p.isFloat() && q.isFloat() && math.Float64bits(p.v) == math.Float64bits(q.v)
	}
	sameType := (p.h == nil) == (q.h == nil)
	return sameType && p.floatHistogram().Equals(q.floatHistogram())
}

func (p point) String() string {
	prefix := fmt.Sprintf("t=%d st=%d", p.t, p.st)
	switch {
	case p.h != nil:
		return fmt.Sprintf("%s integer histogram %v", prefix, p.h)
	case p.fh != nil:
		return fmt.Sprintf("%s float histogram %v", prefix, p.fh)
	}
	return fmt.Sprintf("%s %v (%#x)", prefix, p.v, math.Float64bits(p.v))
}

// write is a sample in a request, and its outcome.
type write struct {
	point
	series       *modelSeries
	began, ended int64         // Ticks before the first attempt and after the last.
	position     int           // In the last attempt.
	rejected     series.Reason // Empty if the sample was acknowledged.
}

// precedes reports whether the ingester must have handled w before other.
func (w *write) precedes(other *write) bool {
	sameAttempt := w.ended == other.ended
	return w.ended < other.began || sameAttempt && w.position < other.position
}

func (w *write) String() string {
	return fmt.Sprintf("<%s %s, ticks %d-%d, position %d: %s>",
		w.series.labels, w.point, w.began, w.ended, w.position, cmp.Or(w.rejected, "acknowledged"))
}

// modelSeries is a series, with the state of its sender and of the model.
type modelSeries struct {
	labels series.LabelBytes
	shape  shape
	total  int   // Grows until the next counter reset.
	start  int64 // The start timestamp, or 0.

	refsMu sync.Mutex
	refs   []series.Ref // Every reference that the series has ever had.

	// acked is the model: the acknowledged writes by timestamp, except for those that are certain to be resends.
	// There are several if they raced, in the order in which they ended. Any of their start timestamps may be stored.
	acked map[int64][]*write
}

// shape is the type of a series' samples.
type shape struct {
	kind   chunkenc.ValueType
	schema int32
	hint   histogram.CounterResetHint
}

// entry is an element of a request.
type entry struct {
	writes []*write // Of one series, in any order.
	refAge int      // 0 sends no reference, 1 the latest, 2 the one before, and so on.
	bare   bool     // Labels are omitted if there is a reference.
	// foreign sends a reference from another head, whose ID is likely to be that of a different series here.
	foreign bool
}

type request []entry

// read is a query, and its results.
type read struct {
	req          source.Request
	label        string // The argument of Labels.
	from         string // Names the source.
	began, ended int64
	values       []string
	// merged is what a querier sees. copies has the samples of each chunk, because merging hides a second value.
	merged, copies map[string][]point
}

// history is one run of the test. Only the test's goroutine uses rng and the model.
type history struct {
	t      *testing.T
	rng    *rand.Rand
	cfg    ingester.Config
	bucket objstore.Bucket
	ing    *ingester.Ingester
	now    atomic.Int64
	tick   atomic.Int64
	limits atomic.Pointer[tenant.Limits]

	series map[string]*modelSeries // By encoded labels.
	live   []*modelSeries          // Those that are being scraped.
	sent   []*write
	newest int64 // The newest acknowledged timestamp.
}

func pick[T any](rng *rand.Rand, options ...T) T { return options[rng.IntN(len(options))] }

func (h *history) oneIn(n int) bool { return h.rng.IntN(n) == 0 }

func newHistory(t *testing.T, seed uint64) *history {
	h := &history{
		t:      t,
		rng:    rand.New(rand.NewPCG(seed, 0)),
		cfg:    ingester.DefaultConfig(),
		bucket: objstore.NewInMemBucket(),
		series: map[string]*modelSeries{},
	}
	h.now.Store(time.Date(2026, 6, 1, h.rng.IntN(24), 0, 0, 0, time.UTC).UnixMilli())
	h.limits.Store(&tenant.Limits{})
	h.cfg.Dir = t.TempDir()
	h.cfg.Limits = func(string) *tenant.Limits { return h.limits.Load() }
	h.cfg.OutOfOrderTimeWindow = []time.Duration{2, 30, 7 * 24}[seed%3] * time.Hour
	h.cfg.CutDelay = pick(h.rng, 0, 7*time.Minute)
	h.cfg.LocalRetention = 365 * 24 * time.Hour // Every sample stays readable, and every conflict detectable.
	h.cfg.MaintenanceInterval = 50 * time.Millisecond
	h.cfg.MinFreeDisk = 1 << 20
	h.start()
	t.Cleanup(func() { require.NoError(t, h.ing.Close()) })
	return h
}

func (h *history) start() {
	ing, err := ingester.New(h.cfg, ingester.Options{
		Catalog: catalog.New(h.bucket),
		Logger:  slog.New(slog.NewTextHandler(h.t.Output(), &slog.HandlerOptions{Level: slog.LevelError})),
		Now:     func() time.Time { return time.UnixMilli(h.now.Load()) },
		OnDataLoss: func(lost series.LostRange) error {
			h.t.Errorf("data loss was reported: %s", lost)
			return nil
		},
	})
	require.NoError(h.t, err)
	h.ing = ing
	require.NoError(h.t, ing.Start(h.t.Context()))
}

func (h *history) run() {
	for range 4 {
		h.addTarget()
	}
	h.apply(phase{writers: [][]request{{h.scrape()}}})

	type step struct {
		name  string
		times int
		run   func()
	}
	var steps []step
	for _, s := range []step{
		{"write", 16, func() { h.apply(phase{writers: h.traffic(1)}) }},
		{"write a dense run", 1, h.writeDenseRun},
		{"churn", 5, h.churn},
		{"pause", 4, func() { h.now.Add(pick(h.rng, 20*minute, hour, 2*hour, 4*hour, 26*hour)) }},
		{"reach the series limit", 1, h.reachLimit},
		{"restart", 3, h.restart},
		{"flush", 1, func() { h.apply(phase{upload: h.flush}) }},
		{"race", 4, func() { h.apply(phase{writers: h.traffic(3), readers: 2}) }},
		{"race with a flush", 1, func() { h.apply(phase{writers: h.traffic(3), readers: 2, upload: h.flush}) }},
	} {
		steps = append(steps, slices.Repeat([]step{s}, s.times)...)
	}
	for _, i := range h.rng.Perm(len(steps)) {
		h.t.Logf("tick %d, time %d: %s", h.tick.Load(), h.now.Load(), steps[i].name)
		steps[i].run()
		h.checkQuery(h.randomRead())
		h.checkQuery(h.randomRead())
	}
	h.checkQuery(fullRead())
	h.apply(phase{upload: h.flush})
	h.checkQuery(fullRead())

	outcomes := map[series.Reason]int{}
	for _, w := range h.sent {
		outcomes[cmp.Or(w.rejected, "acknowledged")]++
	}
	h.t.Logf("%d series: %v", len(h.series), outcomes)
}

func (h *history) flush() error { return h.ing.Flush(h.t.Context()) }

func (h *history) restart() {
	require.NoError(h.t, h.ing.Close())
	h.start()
	h.checkQuery(fullRead())
}

// churn ends some series, with or without a stale marker, and starts others. It may revive an old one.
func (h *history) churn() {
	marker := point{t: h.now.Add(second), v: math.Float64frombits(value.StaleNaN)}
	var req request
	ended := len(h.live) / 3
	for _, s := range h.live[:ended] {
		if h.oneIn(2) {
			req = append(req, h.entry(s, marker))
		}
	}
	h.live = h.live[ended:]
	h.addTarget()
	if s := pick(h.rng, h.sent...).series; !slices.Contains(h.live, s) {
		h.live = append(h.live, s)
	}
	h.apply(phase{writers: [][]request{{req, h.scrape()}}})
}

// writeDenseRun overfills a chunk, once in order and once with late samples.
func (h *history) writeDenseRun() {
	s := pick(h.rng, h.live...)
	var inOrder, late []point
	for range 300 {
		now := h.now.Add(100)
		inOrder = append(inOrder, h.nextPoint(s, now))
		late = append(late, h.nextPoint(s, now-10*minute))
	}
	h.apply(phase{writers: [][]request{{{h.entry(s, inOrder...)}, {h.entry(s, late...)}}}})
}

// reachLimit offers more new series than there is room for. Idle series must not count, and active ones must continue.
func (h *history) reachLimit() {
	const room = 2
	now := h.now.Add(20 * minute) // This exceeds seriesIdleTimeout, so all series are idle now.
	var active, mixed request
	for range room + 3 {
		s := h.addSeries("__name__", "extra", "pod", fmt.Sprint(len(h.series)))
		mixed = append(mixed, h.entry(s, point{t: now, v: 1}))
	}
	for _, s := range h.live {
		active = append(active, h.entry(s, point{t: now - second, v: 1}))
		mixed = append(mixed, h.entry(s, point{t: now, v: 2}))
	}
	h.apply(phase{writers: [][]request{{active}}})
	h.limits.Store(&tenant.Limits{MaxSeries: len(active) + room})
	h.apply(phase{writers: [][]request{{mixed}}, overLimit: 3})
	h.limits.Store(&tenant.Limits{})
}

// addTarget starts one or more series that differ only in their name. Upper-case labels sort before __name__.
func (h *history) addTarget() {
	id := fmt.Sprint(len(h.series))
	gpu := fmt.Sprint(h.rng.IntN(3))
	set := pick(h.rng,
		[]string{"Hostname", "node" + gpu, "UUID", id, "gpu", gpu, "pod", id},
		[]string{"UUID", gpu, "pod", id},
		[]string{"UUID", id},
		[]string{"gpu", gpu, "pod", id},
	)
	// The first target's series have no labels but their name.
	if len(h.series) == 0 {
		set = nil
	}
	names := []string{"DCGM_TEMP", "latency", "power", "power_total"}
	for _, i := range h.rng.Perm(len(names))[:pick(h.rng, 1, 3, 4)] {
		h.live = append(h.live, h.addSeries(append([]string{"__name__", names[i]}, set...)...))
	}
}

func (h *history) addSeries(pairs ...string) *modelSeries {
	s := &modelSeries{labels: series.FromStrings(pairs...), shape: h.randomShape(), acked: map[int64][]*write{}}
	h.series[string(s.labels)] = s
	return s
}

func (h *history) randomShape() shape {
	return shape{
		kind:   pick(h.rng, chunkenc.ValFloat, chunkenc.ValFloat, chunkenc.ValHistogram, chunkenc.ValFloatHistogram),
		schema: pick(h.rng, 0, 3, histogram.CustomBucketsSchema),
		hint:   pick(h.rng, histogram.UnknownCounterReset, histogram.UnknownCounterReset, histogram.GaugeType),
	}
}

// nextPoint advances the sender of a series.
func (h *history) nextPoint(s *modelSeries, t int64) point {
	s.total += h.rng.IntN(3)
	if h.oneIn(60) {
		s.shape = h.randomShape()
	}
	if h.oneIn(20) {
		s.total = 0
		s.start = pick(h.rng, 0, t-h.rng.Int64N(minute))
	}
	p := point{st: min(s.start, t), t: t}
	stale := math.Float64frombits(value.StaleNaN)
	switch {
	case h.oneIn(40):
		p.v = stale
	case s.shape.kind == chunkenc.ValFloat && h.oneIn(4):
		otherNaN := math.Float64frombits(0xfff8_0000_0000_0123)
		p.v = pick(h.rng, 0, math.Copysign(0, -1), math.NaN(), otherNaN, math.Inf(-1), h.rng.NormFloat64())
	case s.shape.kind == chunkenc.ValFloat:
		p.v = float64(s.total)
	case h.oneIn(60):
		p.h = &histogram.Histogram{Sum: stale}
	default:
		p.h = h.nextHistogram(s)
	}
	if p.h != nil && s.shape.kind == chunkenc.ValFloatHistogram {
		p.fh = p.h.ToFloat(nil)
		p.h = nil
	}
	return p
}

// nextHistogram fills more buckets as the total grows. It lists empty ones at random, so layouts also shrink.
func (h *history) nextHistogram(s *modelSeries) *histogram.Histogram {
	out := &histogram.Histogram{Schema: s.shape.schema, CounterResetHint: s.shape.hint, Sum: float64(s.total) / 3}
	var previous int64
	var skipped int32
	for _, emptyUntil := range []int{9, 0, 20, 3, 14} {
		count := int64(max(0, s.total-emptyUntil))
		if count == 0 && !h.oneIn(4) {
			skipped++
			continue
		}
		out.PositiveSpans = append(out.PositiveSpans, histogram.Span{Offset: skipped, Length: 1})
		out.PositiveBuckets = append(out.PositiveBuckets, count-previous)
		out.Count += uint64(count)
		previous = count
		skipped = 0
	}
	if out.UsesCustomBuckets() {
		out.CustomValues = []float64{0.5, 1, 2, float64(5 + s.total/25)}
		return out
	}
	out.NegativeSpans = slices.Clone(out.PositiveSpans)
	out.NegativeBuckets = slices.Clone(out.PositiveBuckets)
	out.ZeroThreshold = 0.001
	out.ZeroCount = uint64(s.total)
	out.Count = 2*out.Count + out.ZeroCount
	return out
}

func (h *history) entry(s *modelSeries, points ...point) entry {
	e := entry{refAge: pick(h.rng, 0, 0, 1, 1, 1, 1, 2, 3), bare: h.oneIn(3), foreign: h.oneIn(20)}
	for _, p := range points {
		e.writes = append(e.writes, &write{point: p, series: s})
	}
	return e
}

// scrape advances the clock, often to a round time at which chunks or blocks end, and samples all live series.
func (h *history) scrape() (req request) {
	step := pick(h.rng, 1, 777, 30*second, 30*second, minute, 5*minute, 15*minute)
	now := h.now.Add(step - h.now.Load()%step)
	for _, s := range h.live {
		req = append(req, h.entry(s, h.nextPoint(s, now)))
	}
	return req
}

// repeat returns a resend of w, or a sample for the same timestamp that most likely conflicts with it.
func (h *history) repeat(w *write) entry {
	return h.entry(w.series, pick(h.rng, w.point, h.nextPoint(w.series, w.t)))
}

// late returns unsorted samples of a series that may have ended long ago. They may share a timestamp.
func (h *history) late() entry {
	s := pick(h.rng, pick(h.rng, h.live...), pick(h.rng, h.sent...).series)
	t := h.now.Load() - h.rng.Int64N(pick(h.rng, 10*second, 10*second, 10*minute, 10*minute, 3*hour))
	if h.oneIn(12) { // Rarely, because each costs a block.
		t = h.newest - pick(h.rng, 25*hour, 72*hour, h.cfg.OutOfOrderTimeWindow.Milliseconds()+1)
	}
	var points []point
	for range 1 + h.rng.IntN(4) {
		points = append(points, h.nextPoint(s, t-h.rng.Int64N(4)*second))
	}
	return h.entry(s, points...)
}

// traffic returns the requests of each writer. They divide scrapes among them, and compete for some samples.
func (h *history) traffic(writers int) [][]request {
	all := make([][]request, writers)
	for range 6 {
		entries := h.scrape()
		recent := h.sent[max(0, len(h.sent)-100):]
		entries = append(entries, h.late(), h.repeat(pick(h.rng, h.sent...)), h.repeat(pick(h.rng, recent...)))
		for range 2 * writers {
			entries = append(entries, h.repeat(pick(h.rng, entries...).writes[0]))
		}
		requests := make([]request, writers)
		for n, i := range h.rng.Perm(len(entries)) {
			requests[n%writers] = append(requests[n%writers], entries[i])
		}
		for n, req := range requests {
			all[n] = append(all[n], req)
		}
	}
	// The oldest timestamp that is certain to be accepted.
	s := pick(h.rng, h.live...)
	if edge := h.now.Load() - h.cfg.OutOfOrderTimeWindow.Milliseconds(); h.oneIn(6) {
		all[0] = append(all[0], request{h.entry(s, h.nextPoint(s, edge))})
	}
	return all
}

func fullRead() *read {
	return &read{req: scantest.Request(modelTenant, 0, scan.MaxTime), from: "ingester"}
}

func (h *history) randomRead() *read {
	names := []string{"__name__", "__name__", "Hostname", "UUID", "gpu", "pod", "absent"}
	r := fullRead()
	r.label = pick(h.rng, "", pick(h.rng, names...))
	for range h.rng.IntN(3) {
		name := pick(h.rng, names...)
		text := string(pick(h.rng, h.sent...).series.labels.Get(name))
		kind := pick(h.rng, labels.MatchEqual, labels.MatchNotEqual, labels.MatchRegexp, labels.MatchNotRegexp)
		if kind == labels.MatchRegexp || kind == labels.MatchNotRegexp {
			text = pick(h.rng, ".+", text+".*", text+"|", text+"|1|latency")
		}
		r.req.Selectors[0] = append(r.req.Selectors[0], labels.MustNewMatcher(kind, name, text))
	}
	// One end of the range is at a sample, or misses it by a millisecond.
	edge := pick(h.rng, h.newest, pick(h.rng, h.sent...).t) + pick[int64](h.rng, -1, 0, 0, 1)
	length := pick(h.rng, 0, 5*minute, hour, 240*hour)
	r.req.Start = pick(h.rng, edge, edge-length)
	r.req.End = r.req.Start + length
	return r
}

// phase lists calls that run concurrently.
type phase struct {
	writers   [][]request
	readers   int
	upload    func() error // Must put all acknowledged samples in the bucket.
	overLimit int          // The number of samples that the series limit must reject.
}

// apply runs a phase, and judges it.
func (h *history) apply(p phase) {
	var group errgroup.Group
	var reads []*read
	for range p.readers {
		own := []*read{h.randomRead(), h.randomRead(), fullRead(), h.randomRead(), fullRead()}
		own[2].req.Start = h.newest // Aims at the samples that are being written.
		reads = append(reads, own...)
		group.Go(func() error { return each(own, func(r *read) error { return h.query(h.ing, r) }) })
	}
	var writes []*write
	for _, requests := range p.writers {
		for _, e := range slices.Concat(requests...) {
			writes = append(writes, e.writes...)
		}
		group.Go(func() error { return each(requests, h.send) })
	}
	if p.upload != nil {
		r := fullRead()
		reads = append(reads, r)
		group.Go(func() error { return h.uploadAndQuery(p.upload, r) })
	}
	require.NoError(h.t, group.Wait())
	h.judgeWrites(writes, p.overLimit)
	for _, r := range reads {
		h.judgeRead(r)
	}
}

func each[T any](items []T, f func(T) error) error {
	for _, item := range items {
		if err := f(item); err != nil {
			return err
		}
	}
	return nil
}

// retry calls f while its error is retryable, but not forever.
func retry(f func() error) (err error) {
	for attempt := range 250 {
		err = f()
		if err == nil || series.KindOf(err) != series.Unavailable {
			return err
		}
		time.Sleep(time.Duration(attempt) * time.Millisecond)
	}
	return fmt.Errorf("give up retrying: %w", err)
}

// send repeats a request until each of its samples is acknowledged or rejected.
func (h *history) send(req request) error {
	began := h.tick.Add(1)
	return retry(func() (err error) {
		req, err = h.attempt(req, began)
		return err
	})
}

// attempt calls Append once. With an error, it returns what must be sent again.
func (h *history) attempt(req request, began int64) (again request, err error) {
	// LabelsOf cannot supply omitted labels, so a bare entry with an invalid reference is reported in res.Unknown.
	b := series.Batch{LabelsOf: func(int) series.LabelBytes { return nil }}
	for _, e := range req {
		e.addTo(&b)
	}
	notStored := map[[2]int]series.Reason{}
	res := series.AppendResult{OnNotStored: func(i, pos int, r series.Reason) { notStored[[2]int{i, pos}] = r }}
	if err := h.ing.Append(h.t.Context(), modelTenant, &b, &res); err != nil {
		return req, err
	}
	ended := h.tick.Add(1)
	var position, stored int
	for i, e := range req {
		clear(b.Entries[i].Labels) // The ingester must not retain the batch's memory.
		if slices.Contains(res.Unknown, i) {
			again = append(again, entry{writes: e.writes})
			continue
		}
		e.writes[0].series.rememberRef(b.Entries[i].Ref)
		for pos, w := range slices.SortedStableFunc(slices.Values(e.writes), inReportedOrder) {
			reason, failed := notStored[[2]int{i, pos}]
			position++
			w.began = began
			w.ended = ended
			w.position = position
			w.rejected = reason
			if !failed {
				stored++
			} else if reason == "" {
				// The empty reason marks a sample that was shed. The retry overwrites the outcome recorded above.
				again = append(again, entry{writes: []*write{w}})
			}
		}
	}
	if res.Samples+res.Histograms != stored || res.Rejected.Total()+res.Shed != len(notStored) {
		return nil, fmt.Errorf("result %+v does not count %d stored and %d other samples", res, stored, len(notStored))
	}
	if len(again) > 0 {
		return again, cmp.Or(res.ShedErr, series.Errorf(series.Unavailable, "unknown references"))
	}
	return nil, nil
}

// inReportedOrder is the order of series.AppendResult.OnNotStored.
func inReportedOrder(a, b *write) int {
	switch {
	case a.isFloat() == b.isFloat():
		return cmp.Compare(a.t, b.t)
	case a.isFloat():
		return -1
	}
	return 1
}

func (e entry) addTo(b *series.Batch) {
	s := e.writes[0].series
	out := series.Entry{Ref: s.ref(e.refAge)}
	if e.foreign {
		out.Ref = series.Ref{Epoch: out.Ref.Epoch + 1, ID: out.Ref.ID + 1}
	}
	if !e.bare || out.Ref == (series.Ref{}) {
		out.Labels = slices.Clone(s.labels)
	}
	out.Samples.From = uint32(len(b.Samples))
	out.Histograms.From = uint32(len(b.Histograms))
	for _, w := range e.writes {
		switch {
		case w.h != nil:
			b.Histograms = append(b.Histograms, series.Histogram{ST: w.st, T: w.t, H: w.h.Copy()})
		case w.fh != nil:
			b.Histograms = append(b.Histograms, series.Histogram{ST: w.st, T: w.t, FH: w.fh.Copy()})
		default:
			b.Samples = append(b.Samples, series.Sample{ST: w.st, T: w.t, V: w.v})
		}
	}
	out.Samples.To = uint32(len(b.Samples))
	out.Histograms.To = uint32(len(b.Histograms))
	b.Entries = append(b.Entries, out)
}

func (s *modelSeries) ref(age int) series.Ref {
	s.refsMu.Lock()
	defer s.refsMu.Unlock()
	if age == 0 || age > len(s.refs) {
		return series.Ref{}
	}
	return s.refs[len(s.refs)-age]
}

func (s *modelSeries) rememberRef(ref series.Ref) {
	s.refsMu.Lock()
	defer s.refsMu.Unlock()
	if !slices.Contains(s.refs, ref) {
		s.refs = append(s.refs, ref)
	}
}

func (h *history) checkQuery(r *read) {
	require.NoError(h.t, h.query(h.ing, r))
	h.judgeRead(r)
}

func (h *history) uploadAndQuery(upload func() error, r *read) error {
	began := h.tick.Add(1)
	if err := retry(upload); err != nil {
		return err
	}
	blocks, err := catalogtest.Raw(h.t.Context(), h.bucket, modelTenant)
	if err != nil {
		return err
	}
	reader := scan.NewReader(rangecache.Uncached(&bucket.Client{Bucket: h.bucket}), 16<<20, nil)
	err = h.query(scan.Blocks{Reader: reader, Ranges: scan.FullRanges(blocks)}, r)
	r.from = "bucket"
	r.began = began // Later samples need not be in the bucket.
	return err
}

func (h *history) query(src source.Source, r *read) error {
	return retry(func() (err error) {
		r.began = h.tick.Add(1)
		if err := h.scan(src, r); err != nil {
			return fmt.Errorf("scan: %w", err)
		}
		r.ended = h.tick.Add(1)
		r.values, _, err = src.Labels(h.t.Context(), r.req, r.label)
		return err
	})
}

// scan does not use scantest.Select, which encodes the samples again and thereby corrects their hints.
func (h *history) scan(src source.Source, r *read) error {
	r.merged = map[string][]point{}
	r.copies = map[string][]point{}
	sel, err := src.Scan(h.t.Context(), r.req)
	if err != nil {
		return err
	}
	defer sel.Close()
	join := source.NewJoin(sel.Streams(h.t.Context(), source.IDRange{}))
	for join.Next() {
		pairs := []string{"__name__", join.Metric}
		for _, l := range join.Copies[0].Table.Append(nil, join.Copies[0].Row) {
			pairs = append(pairs, l.Name, l.Value)
		}
		key := string(series.FromStrings(pairs...))
		if _, ok := r.merged[key]; ok {
			return fmt.Errorf("series %q has two IDs, or is out of order", pairs)
		}
		var chunks []replicas.Chunk
		for _, c := range join.Copies {
			if chunks, err = c.Table.AppendChunks(chunks, c.Ref, r.req.Start, r.req.End); err != nil {
				return err
			}
		}
		for _, c := range chunks {
			if r.copies[key], err = appendPoints(r.copies[key], c.Samples); err != nil {
				return err
			}
		}
		if r.merged[key], err = appendPoints(nil, replicas.Merge(chunks, r.req.Start, r.req.End)); err != nil {
			return err
		}
	}
	_, err = sel.Status()
	return errors.Join(err, join.Err())
}

func appendPoints(dst []point, samples chunkenc.Iterable) ([]point, error) {
	previous := int64(math.MinInt64)
	it := samples.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		p := point{st: it.AtST()}
		switch kind {
		case chunkenc.ValHistogram:
			p.t, p.h = it.AtHistogram(new(histogram.Histogram))
		case chunkenc.ValFloatHistogram:
			p.t, p.fh = it.AtFloatHistogram(new(histogram.FloatHistogram))
		default:
			p.t, p.v = it.At()
		}
		if p.t <= previous {
			return nil, fmt.Errorf("sample %s follows t=%d", p, previous)
		}
		previous = p.t
		dst = append(dst, p)
	}
	return dst, it.Err()
}

// judgeWrites adds the acknowledged writes of a phase to the model, and requires a cause for each rejection.
func (h *history) judgeWrites(writes []*write, overLimit int) {
	h.sent = append(h.sent, writes...)
	slices.SortFunc(writes, func(a, b *write) int {
		return cmp.Or(cmp.Compare(a.ended, b.ended), cmp.Compare(a.position, b.position))
	})
	// The window moves during the phase. A sample that it passes may be acknowledged or rejected.
	window := h.cfg.OutOfOrderTimeWindow.Milliseconds()
	tooOldBefore := h.newest - window
	for _, w := range writes {
		if w.rejected != "" {
			continue
		}
		if w.t < tooOldBefore {
			h.t.Fatalf("accepted outside the window, which starts at %d: %s", tooOldBefore, w)
		}
		rivals := w.series.acked[w.t]
		agrees := slices.ContainsFunc(rivals, func(rival *write) bool { return rival.sameValue(w.point) })
		if len(rivals) > 0 && !agrees {
			h.t.Fatalf("two values were acknowledged: %s and %s", w, rivals)
		}
		// rivals[0] ended first. If it precedes w, then w is a resend, whose start timestamp must not be stored.
		if len(rivals) == 0 || !rivals[0].precedes(w) {
			w.series.acked[w.t] = append(rivals, w)
		}
		h.newest = max(h.newest, w.t)
	}

	limited := 0
	for _, w := range writes {
		rivals := w.series.acked[w.t]
		justified := false
		switch w.rejected {
		case "":
			continue
		case series.ReasonTooOld:
			justified = w.t < h.newest-window
		case series.ReasonConflict:
			// Another value was acknowledged, and the ingester may have handled it first.
			justified = slices.ContainsFunc(rivals, func(rival *write) bool {
				return !w.precedes(rival) && !rival.sameValue(w.point)
			})
		case series.ReasonSeriesLimit:
			limited++
			// The limit may reject only new series.
			justified = len(w.series.acked) == 0
		}
		if !justified {
			h.t.Fatalf("rejected without cause: %s; the model has %s, and its newest time is %d", w, rivals, h.newest)
		}
	}
	require.Equal(h.t, overLimit, limited, "samples rejected by the series limit")
}

func (r *read) String() string {
	return fmt.Sprintf("%s query %v in [%d, %d], ticks %d-%d",
		r.from, r.req.Selectors[0], r.req.Start, r.req.End, r.began, r.ended)
}

func (r *read) selects(s *modelSeries) bool {
	for _, m := range r.req.Selectors[0] {
		if !m.Matches(string(s.labels.Get(m.Name))) {
			return false
		}
	}
	return true
}

// judgeRead requires all samples that were acknowledged before r began, and allows those of concurrent writes.
func (h *history) judgeRead(r *read) {
	for key, merged := range r.merged {
		s := h.series[key]
		if s == nil || !r.selects(s) {
			h.t.Fatalf("unexpected series: %s from %s", series.LabelBytes(key), r)
		}
		for _, p := range slices.Concat(merged, r.copies[key]) {
			explains := func(w *write) bool { return w.began < r.ended && w.st == p.st && w.sameValue(p) }
			if !slices.ContainsFunc(s.acked[p.t], explains) {
				h.t.Fatalf("unexpected sample: %s %s from %s; the model has %s", s.labels, p, r, s.acked[p.t])
			}
		}
		if p, found := hiddenReset(merged); found {
			h.t.Fatalf("wrong NotCounterReset hint: %s %s from %s", s.labels, p, r)
		}
	}

	// The keys are the strings that Labels may return. It must return those of series with a visible sample.
	required := map[string]bool{}
	for key, s := range h.series {
		if !r.selects(s) {
			continue
		}
		visible := false
		for t, writes := range s.acked {
			if t < r.req.Start || t > r.req.End || writes[0].ended > r.began {
				continue
			}
			visible = true
			if !slices.ContainsFunc(r.merged[key], func(p point) bool { return p.t == t }) {
				h.t.Fatalf("missing sample: %s from %s", writes, r)
			}
		}
		for name, text, rest, ok := s.labels.Next(); ok; name, text, rest, ok = rest.Next() {
			switch r.label {
			case "":
				required[string(name)] = required[string(name)] || visible
			case string(name):
				required[string(text)] = required[string(text)] || visible
			}
		}
	}
	maps.DeleteFunc(required, func(v string, must bool) bool { return !must && !slices.Contains(r.values, v) })
	if want := slices.Sorted(maps.Keys(required)); !slices.Equal(want, r.values) {
		h.t.Fatalf("wrong labels: got %q for %q from %s, want %q", r.values, r.label, r, want)
	}
}

// hiddenReset returns a histogram that is a counter reset although its hint denies it, which would corrupt a rate.
func hiddenReset(points []point) (_ point, found bool) {
	var previous *histogram.FloatHistogram
	for _, p := range points {
		if p.isFloat() || p.isStale() {
			continue
		}
		current := p.floatHistogram()
		denied := current.CounterResetHint == histogram.NotCounterReset
		current.CounterResetHint = histogram.UnknownCounterReset // DetectReset would believe the hint.
		if denied && previous != nil && current.DetectReset(previous) {
			return p, true
		}
		previous = current
	}
	return point{}, false
}
