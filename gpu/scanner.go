package gpu

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
)

// A source is an exporter or a scheduler. A read is the query that supplies one field of the model, such as
// utilization, from one metric of a source; see source.go. It yields a row for each label set, reduced to the labels
// that the read's schema lists. A presence read tells which GPUs exist. Signals describe ports, cooling loops,
// workloads and hosts rather than GPUs. Lanes divide the GPUs among rulers; see lane.go.

// input holds what the sources say at some steps.
type input struct {
	steps   rules.Steps
	tables  [][]row // One for each read. Those of presence come first, because they add GPUs to the inventory.
	hasGPUs bool    // Some row shows a GPU.
	signals []*row
	actions promql.Matrix
}

// rows yields the rows of all tables.
func (in *input) rows(yield func(*row) bool) {
	for _, table := range in.tables {
		for i := range table {
			if !yield(&table[i]) {
				return
			}
		}
	}
}

// scanner reads the inputs of one tracker. It looks at the labels of a series only when its ID is new, and reuses the
// memory of its rows, so each run invalidates the previous input.
type scanner struct {
	cfg      Config
	readers  []reader
	lanes    laneSet
	maxBytes int64 // See Options.
	asStored bool  // Renamed labels keep the names that the exporters sent.

	run         int   // Counts the calls of readFields. Cached values note the last run that used them.
	customBytes int64 // What the tenant's own reads have returned in this run.
	caches      map[*schema]*labelCache
	tables      map[*read]*table
	samples     map[*read]sample
	hasSignals  map[int]bool // The readers that had any in the last run.
}

func newScanner(spec *Spec, opts Options) *scanner {
	return &scanner{
		cfg: spec.cfg, readers: spec.readers, lanes: lanesOf(opts.Rank), maxBytes: cmp.Or(opts.MaxBytes, math.MaxInt64),
		caches: map[*schema]*labelCache{}, tables: map[*read]*table{}, samples: map[*read]sample{},
	}
}

// readFields starts a run, and reads the fields that have any of the wanted traits. The fields of schedulers are read
// only if a GPU is reporting or in the inventory.
func (s *scanner) readFields(
	ctx context.Context, query rules.QueryFunc, wanted trait, steps rules.Steps, hasInventory bool,
) (*input, error) {
	s.startRun()
	in := &input{steps: steps}
	var ofSchedulers []*read
	var ofFields [][]row // Held back, because all GPUs must be in the inventory before their fields are applied.
	readAll := func(reads []*read, only *labels.Matcher) error {
		for _, r := range reads {
			if wanted != anyTrait && r.traits&wanted == 0 {
				continue
			}
			rows, err := s.read(ctx, query, r, steps, only)
			if err != nil {
				return err
			}
			ofFields = append(ofFields, rows)
			// r.then is a follow-up query, such as for the earlier values of error counters that are not zero.
			if r.then == nil || !r.needsMore(rows) {
				continue
			}
			rows, err = s.read(ctx, query, r.then, steps, only)
			if err != nil {
				return err
			}
			ofFields = append(ofFields, rows)
		}
		return nil
	}

	for _, reader := range s.readers {
		isScheduler := reader.presence == nil // Only exporters have a metric that shows which GPUs exist.
		if isScheduler {
			ofSchedulers = append(ofSchedulers, reader.reads...)
			continue
		}
		presence, err := s.read(ctx, query, reader.presence, steps, nil)
		if err != nil {
			return nil, err
		}
		in.tables = append(in.tables, presence)
		if !slices.ContainsFunc(presence, func(r row) bool { return r.showsGPU() }) {
			continue
		}
		in.hasGPUs = true
		// Presence was read for all GPUs. The other fields are needed only for this ruler's lanes.
		if err := readAll(reader.reads, s.lanes.matcher(presence)); err != nil {
			return nil, err
		}
	}

	if in.hasGPUs || hasInventory {
		if err := readAll(ofSchedulers, nil); err != nil {
			return nil, err
		}
	}
	in.tables = append(in.tables, ofFields...)
	return in, nil
}

// startRun forgets what the last run has not used.
func (s *scanner) startRun() {
	maps.DeleteFunc(s.tables, func(_ *read, t *table) bool { return t.run != s.run })
	// Of the sampled reads (see sampled.go), keep only those of one step, which the next steps can share.
	maps.DeleteFunc(s.samples, func(_ *read, last sample) bool { return last.steps.Len() > 1 })
	for _, c := range s.caches {
		c.sweep(s.run)
	}
	s.run++
	s.customBytes = 0
}

// readSteps is like read, but queries every step.
func (s *scanner) readSteps(
	ctx context.Context, query rules.QueryFunc, r *read, steps rules.Steps, only *labels.Matcher,
) ([]row, error) {
	// Every ruler needs all that schedulers say, whichever lanes it has.
	if r.traits&ofScheduler != 0 {
		only = nil
	}
	sc := r.scan.narrow(only)
	if !s.asStored {
		sc = sc.acrossRenames(r.schema)
	}
	q := rules.Query{Expr: sc.expr(steps.Interval), Steps: steps, Lookback: lookback}
	// A scheduler may describe a workload later than the exporter names it, so that query runs ahead of the model's
	// steps; see descriptionDelay. table.finish moves the points back.
	q.Steps.Start += r.scan.ahead.Milliseconds()
	q.Steps.End += r.scan.ahead.Milliseconds()
	// Series of workloads and of a scheduler's state (facts) must end soon even without a stale marker.
	if r.traits&(ofWorkload|isFact) != 0 {
		q.Lookback = minSilence
	}

	t, err := s.fillTable(ctx, query, r, q)
	if err != nil {
		isOptional := r.custom || r.traits&isSignal != 0
		if isOptional && ctx.Err() == nil && !rules.Retryable(err) {
			return r.failure(err, steps), nil
		}
		return nil, fmt.Errorf("read %s of source %s: %w", r.field, r.Name, err)
	}
	if r.custom {
		s.customBytes += t.bytes
	}
	// Keep the table, so that the next run reuses its memory. Runs of more steps are rare, and their tables large.
	if len(t.rows) > 0 && steps.Len() <= 2 {
		s.tables[r] = t
	}
	return t.finish(), nil
}

// fillTable runs the query of a read, and collects its series.
func (s *scanner) fillTable(ctx context.Context, query rules.QueryFunc, r *read, q rules.Query) (*table, error) {
	t := s.emptyTable(r)
	if err := q.Into(ctx, query, t); err != nil {
		return nil, err
	}
	if t.bytes > t.maxBytes {
		return nil, fmt.Errorf("the series of the tenant's own sources take too much memory: the limit is %d bytes",
			s.maxBytes)
	}
	return t, nil
}

// failure returns the row that stands in for a read that a retry would not help, and that the model can do without.
func (r *read) failure(err error, steps rules.Steps) []row {
	reason := labels.Label{Name: "error", Value: fmt.Sprintf("%s: %.200s", r.field, err)}
	failed := row{labelSet: &labelSet{labels: []labels.Label{reason}}, read: &read{source: r.source, field: fieldFailure}}
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		failed.points = append(failed.points, promql.FPoint{T: at, F: 1})
	}
	return []row{failed}
}

// labelCache holds the label sets of a schema.
type labelCache struct {
	byID  map[uint64]*labelSet // Several series have the same set if they differ only in labels that the schema lacks.
	byKey map[string]*labelSet
	added int // The series of the current run, counted once for each read.
	key   []byte
}

// sweep drops the label sets that a run did not have.
func (c *labelCache) sweep(run int) {
	if len(c.byID) > 2*c.added { // Most IDs are of ended series, which the loops below keep if their set is in use.
		clear(c.byID)
	}
	c.added = 0
	maps.DeleteFunc(c.byID, func(_ uint64, s *labelSet) bool { return s.run != run })
	maps.DeleteFunc(c.byKey, func(_ string, s *labelSet) bool { return s.run != run })
}

// table collects the rows of a read. It implements rules.Sink.
type table struct {
	cfg   *Config
	read  *read
	cache *labelCache
	run   int

	rows            []row
	points          []promql.FPoint // Backs those of the rows.
	bytes, maxBytes int64
}

func (s *scanner) emptyTable(r *read) *table {
	if s.caches[r.schema] == nil {
		s.caches[r.schema] = &labelCache{byID: map[uint64]*labelSet{}, byKey: map[string]*labelSet{}}
	}
	t := &table{cfg: &s.cfg, read: r, cache: s.caches[r.schema], run: s.run, maxBytes: math.MaxInt64}
	if r.custom {
		t.maxBytes = s.maxBytes - s.customBytes
	}
	if old := s.tables[r]; old != nil {
		clear(old.rows)
		t.rows = old.rows[:0]
		t.points = old.points[:0]
	}
	return t
}

// Approximate sizes in memory.
const (
	rowBytes   = 64
	pointBytes = 16
)

// Add implements rules.Sink.
func (t *table) Add(id uint64, ls rules.LabelReader, points []promql.FPoint) {
	if t.bytes > t.maxBytes {
		return
	}
	set := t.labelSet(id, ls)
	set.run = t.run
	t.bytes += rowSize(set, points)
	if len(t.points)+len(points) > cap(t.points) { // The earlier rows keep the old array.
		t.points = make([]promql.FPoint, 0, max(len(points), min(2*cap(t.points), maxTablePoints)))
	}
	start := len(t.points)
	t.points = append(t.points, points...)
	t.rows = append(t.rows, row{labelSet: set, read: t.read, points: slices.Clip(t.points[start:])})
}

func rowSize(set *labelSet, points []promql.FPoint) int64 {
	return int64(rowBytes + len(set.key) + pointBytes*len(points))
}

// maxTablePoints limits the unused room of a table.
const maxTablePoints = 1 << 18

func (t *table) labelSet(id uint64, ls rules.LabelReader) *labelSet {
	c := t.cache
	c.added++
	if set := c.byID[id]; set != nil {
		return set
	}
	c.key = t.read.schema.appendKey(c.key[:0], ls)
	set := c.byKey[string(c.key)]
	if set == nil {
		set = newLabelSet(c.key)
		// The row is temporary: identify stores the GPU and partition in the label set.
		r := row{labelSet: set, read: t.read}
		r.identify(t.cfg)
		c.byKey[set.key] = set
	}
	c.byID[id] = set
	return set
}

// Retract implements rules.Sink. It drops the rows that begin at or after from, where the query is starting over.
func (t *table) Retract(from int64) {
	n := len(t.rows)
	for _, r := range t.rows {
		if r.points[0].T >= from {
			t.bytes -= rowSize(r.labelSet, r.points)
		}
	}
	t.rows = slices.DeleteFunc(t.rows, func(r row) bool { return r.points[0].T >= from })
	if len(t.rows) < n {
		// Retracted series may have had incomplete labels, so their IDs may map to the wrong sets.
		clear(t.cache.byID)
	}
}

// finish converts the rows to the steps and the unit of their field, and merges those that have the same label set.
func (t *table) finish() []row {
	merged := t.rows[:0]
	for _, r := range t.rows {
		ahead := r.scan.ahead.Milliseconds()
		factor := cmp.Or(r.Factor, 1)
		for i, p := range r.points {
			r.points[i] = promql.FPoint{T: p.T - ahead, F: alias.Multiply(p.F, factor)}
		}
		// rowIndex is a field of the shared label set, and finds its earlier row without a map. It may be left over
		// from another table, so it counts only if the row there does have this set.
		if i := r.rowIndex; i < len(merged) && merged[i].labelSet == r.labelSet {
			merged[i].points = maxPoints(merged[i].points, r.points)
			continue
		}
		r.rowIndex = len(merged)
		merged = append(merged, r)
	}
	return merged
}

// maxPoints returns the larger value at each time. Any number is larger than NaN.
func maxPoints(a, b []promql.FPoint) []promql.FPoint {
	all := slices.Concat(a, b)
	slices.SortFunc(all, func(p, q promql.FPoint) int { return cmp.Or(cmp.Compare(p.T, q.T), cmp.Compare(q.F, p.F)) })
	return slices.CompactFunc(all, func(p, q promql.FPoint) bool { return p.T == q.T })
}
