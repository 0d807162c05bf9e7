package source

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Input holds what the sources say at some steps.
type Input struct {
	Steps   rules.Steps
	tables  [][]Row // One for each read. The tables of presence come first, because they add GPUs to the GPU inventory.
	HasGPUs bool    // Some row shows a GPU, or counts those of a node.
	Signals []*Row
}

// Rows yields the rows of all tables.
func (in *Input) Rows(yield func(*Row) bool) {
	for _, table := range in.tables {
		for i := range table {
			if !yield(&table[i]) {
				return
			}
		}
	}
}

// Scanner reads the inputs of one model. It looks at the labels of a series only when its ID is new, and reuses the
// memory of its rows, so each run invalidates the previous input.
type Scanner struct {
	cfg      Config
	readers  []Reader
	maxBytes int64 // See NewScanner.
	AsStored bool  // Renamed labels keep the names that the exporters sent.
	// Concurrency is how many queries may run at once, if it is above 1. It does not affect the results.
	Concurrency int

	// mu guards what concurrent reads share: the fields below, and the label sets. A read holds it except during its
	// query, which is the costly part.
	mu          sync.Mutex
	run         int     // Counts the calls of ReadFields. Cached values note the last run that used them.
	customBytes int64   // What the tenant's own reads have returned in this run.
	thinned     []*Read // Those of this run that have left out series.
	caches      map[*Schema]*labelCache
	tables      map[*Read]*table
	samples     map[*Read]sample
	hasSignals  map[int]bool // The readers that had any signals in the last run.
}

// NewScanner returns a scanner. maxBytes limits the memory of what the tenant's own sources read, unless it is zero.
func NewScanner(cfg Config, readers []Reader, maxBytes int64) *Scanner {
	return &Scanner{
		cfg: cfg, readers: readers, maxBytes: cmp.Or(maxBytes, math.MaxInt64),
		caches: map[*Schema]*labelCache{}, tables: map[*Read]*table{}, samples: map[*Read]sample{},
	}
}

// ReadFields starts a run, and reads the fields that have any of the wanted traits. The fields of schedulers are read
// only if the tenant has GPUs.
func (s *Scanner) ReadFields(
	ctx context.Context, query rules.QueryFunc, wanted Trait, steps rules.Steps, hasInventory bool,
) (*Input, error) {
	s.startRun()
	in := &Input{Steps: steps}
	var ofSchedulers []*Read
	var ofFields [][]Row // Held back, because all GPUs must be in the GPU inventory before their fields are applied.
	readAll := func(reads []*Read) error {
		tables, err := s.readEach(ctx, reads, func(ctx context.Context, r *Read) ([]Row, error) {
			if wanted != AnyTrait && r.Traits&wanted == 0 {
				return nil, nil
			}
			return s.readField(ctx, query, r, steps)
		})
		if err != nil {
			return err
		}
		for i, r := range reads {
			rows := tables[i]
			ofFields = append(ofFields, rows)
			if r.Then == nil || !r.needsMore(rows) {
				continue
			}
			rows, err = s.read(ctx, query, r.Then, steps, nil)
			if err != nil {
				return err
			}
			ofFields = append(ofFields, rows)
		}
		return nil
	}

	for _, reader := range s.readers {
		isScheduler := reader.Presence == nil // Only exporters have a metric that shows which GPUs exist.
		if isScheduler {
			ofSchedulers = append(ofSchedulers, reader.Reads...)
			continue
		}
		presence, err := s.read(ctx, query, reader.Presence, steps, nil)
		if err != nil {
			return nil, err
		}
		in.tables = append(in.tables, presence)
		reads := reader.Reads
		switch {
		case slices.ContainsFunc(presence, func(r Row) bool { return r.ShowsGPU() }):
			in.HasGPUs = true
		case hasInventory: // The exporter's last GPUs may have fallen silent since the previous step.
			reads = slices.DeleteFunc(slices.Clone(reads), func(r *Read) bool { return !r.hasEvidence() })
		default:
			continue
		}
		if err := readAll(reads); err != nil {
			return nil, err
		}
	}

	for _, r := range ofSchedulers {
		if !in.HasGPUs && !hasInventory && r.countsGPUs() {
			rows, err := s.read(ctx, query, r, steps, nil)
			if err != nil {
				return nil, err
			}
			in.HasGPUs = len(rows) > 0
		}
	}
	if in.HasGPUs || hasInventory {
		if err := readAll(ofSchedulers); err != nil {
			return nil, err
		}
	}
	in.tables = append(in.tables, ofFields...)
	return in, s.readScrapes(ctx, query, in, ofSchedulers)
}

// readScrapes adds the times of the targets' successful scrapes, if the input says how any GPU is shared.
func (s *Scanner) readScrapes(ctx context.Context, query rules.QueryFunc, in *Input, reads []*Read) error {
	isOfSharing := func(rows []Row) bool { return len(rows) > 0 && rows[0].Traits&ofSharing != 0 }
	for _, r := range reads {
		if r.Field != FieldTargetInfo || !slices.ContainsFunc(in.tables, isOfSharing) {
			continue
		}
		times := r.sampleTimes(Lookback)
		times.Scan.function = successTime
		rows, err := s.read(ctx, query, times, in.Steps, nil)
		if err != nil {
			return err
		}
		in.tables = append(in.tables, rows)
	}
	return nil
}

// ReadSightings adds rows for the GPUs that have had a sample since the previous step, even if its series has ended.
// To be cheap, it reads only the last presence metric of each source.
func (s *Scanner) ReadSightings(ctx context.Context, query rules.QueryFunc, in *Input) error {
	for _, reader := range s.readers {
		if reader.Presence == nil {
			continue
		}
		r := *reader.Presence
		r.Field = FieldSighting
		r.Scan = Scan{Inputs: r.Scan.Inputs[len(r.Scan.Inputs)-1:], function: sinceLastStep}
		rows, err := s.read(ctx, query, &r, in.Steps, nil)
		if err != nil {
			return err
		}
		// This also drops the row of a failed read, which must not be recorded: not every step reads sightings.
		in.tables = append(in.tables, slices.DeleteFunc(rows, func(r Row) bool { return !r.namesGPU() }))
	}
	return nil
}

// readEach calls read for each of the reads, and returns the results in the same order.
func (s *Scanner) readEach(
	ctx context.Context, reads []*Read, read func(context.Context, *Read) ([]Row, error),
) (_ [][]Row, err error) {
	tables := make([][]Row, len(reads))
	var serial []int
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(s.Concurrency)
	for i, r := range reads {
		// The tenant's own reads share a limit, so their order decides which of them fail.
		if s.Concurrency <= 1 || r.Custom {
			serial = append(serial, i)
			continue
		}
		group.Go(func() (err error) {
			defer func() {
				if p := recover(); p != nil { // The caller could not recover from a panic in this goroutine.
					err = series.Errorf(series.Unavailable, "read of %s panicked: %v\n%s", r.Field, p, debug.Stack())
				}
			}()
			tables[i], err = read(groupCtx, r)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	for _, i := range serial {
		if tables[i], err = read(ctx, reads[i]); err != nil {
			return nil, err
		}
	}
	return tables, nil
}

// IsFlooded reports whether a read of the current run has left out series, because it had too many.
func (s *Scanner) IsFlooded() bool { return len(s.thinned) > 0 }

// countsGPUs reports whether a scheduler's rows say that a node has GPUs, or that a workload has some of them.
func (r *Read) countsGPUs() bool {
	return r.Field == FieldNodeCapacity || r.Field == FieldRequest || r.Field == fieldClaimDevice
}

func (r *Read) isOptional() bool { return r.Custom || r.Traits&isSignal != 0 }

// startRun forgets what the last run has not used.
func (s *Scanner) startRun() {
	maps.DeleteFunc(s.tables, func(_ *Read, t *table) bool { return t.run != s.run })
	for _, r := range s.thinned { // Each run must learn by itself that it lacks series.
		delete(s.samples, r)
	}
	// Of the sampled reads, keep only the results of one step, which the next steps can share.
	maps.DeleteFunc(s.samples, func(_ *Read, last sample) bool { return last.steps.Len() > 1 })
	for _, c := range s.caches {
		c.sweep(s.run)
	}
	s.run++
	s.customBytes = 0
	s.thinned = nil
}

// readSteps is like read, but queries every step. The caller must hold s.mu.
func (s *Scanner) readSteps(
	ctx context.Context, query rules.QueryFunc, r *Read, steps rules.Steps, only *labels.Matcher,
) ([]Row, error) {
	sc := r.Scan.narrow(only)
	if !s.AsStored {
		sc = sc.acrossRenames(r.Schema)
	}
	// Whether 1 is a ratio or a percentage shows only in the other values of its metric, as they were sent.
	q := rules.Query{Expr: sc.Expr(steps.Interval), Steps: steps, Lookback: Lookback, PlainAliases: true}
	q.EveryReplica = sc.function == stepMaximum || sc.function == stepMinimum || sc.function == stepChanges
	// Descriptions are read ahead of the steps; table.finish moves the points back.
	q.Steps.Start += r.Scan.ahead.Milliseconds()
	q.Steps.End += r.Scan.ahead.Milliseconds()
	// Facts, totals, replaced descriptions and the signals of workloads must end soon even without a stale marker.
	if r.Traits&(OfWorkload|isFact|isTotal|isDescription) != 0 {
		q.Lookback = MinSilence
	}
	if r.Field == fieldSampleTime { // Only a stale marker may end a series beyond the step.
		stride, distance := s.cfg.lookAhead()
		q.Steps.Interval, q.Steps.End = stride, q.Steps.End+distance
		q.Lookback = r.Scan.window + time.Duration(distance)*time.Millisecond
	}
	isThinned := false
	if s.cfg.MaxReadBytes > 0 {
		subjects := slices.Concat(r.Labels.ID, r.Labels.Pod, r.Labels.Job, s.cfg.NodeLabels)
		q.Bound = &rules.Bound{Subjects: subjects, Bytes: s.cfg.MaxReadBytes}
		q.OnAnnotations = func(annos annotations.Annotations) {
			isThinned = isThinned || slices.Contains(annos.AsErrors(), rules.ErrThinned)
		}
	}

	t, err := s.fillTable(ctx, query, r, q)
	if err != nil {
		if r.isOptional() && ctx.Err() == nil && !rules.Retryable(err) {
			return r.failure(err, steps), nil
		}
		return nil, fmt.Errorf("read %s of source %s: %w", r.Field, r.Name, err)
	}
	maps.Copy(t.cache.byID, t.newIDs)
	t.newIDs = nil
	if r.Custom {
		s.customBytes += t.bytes
	}
	// Keep the table, so that the next run reuses its memory. Runs of more steps are rare, and their tables large.
	if len(t.rows) > 0 && steps.Len() <= 2 {
		s.tables[r] = t
	}
	if isThinned {
		s.thinned = append(s.thinned, r)
		for i := range t.rows {
			t.rows[i].IsThinned = true
		}
		return append(t.finish(), r.failure(rules.ErrThinned, steps)...), nil
	}
	return t.finish(), nil
}

// fillTable runs the query of a read, and collects its series. It releases s.mu meanwhile.
func (s *Scanner) fillTable(ctx context.Context, query rules.QueryFunc, r *Read, q rules.Query) (*table, error) {
	t := s.emptyTable(r)
	s.mu.Unlock()
	defer s.mu.Lock()
	if err := q.Into(ctx, query, t); err != nil {
		return nil, err
	}
	if t.bytes > t.maxBytes {
		return nil, fmt.Errorf("the series of the tenant's own sources take too much memory: the limit is %d bytes",
			s.maxBytes)
	}
	return t, nil
}

// failure returns the row that stands in for a failed read. It is for reads that a retry would not help, and that the
// model can do without.
func (r *Read) failure(err error, steps rules.Steps) []Row {
	reason := labels.Label{Name: "error", Value: fmt.Sprintf("%s: %.200s", r.Field, err)}
	set := &LabelSet{labels: []labels.Label{reason}}
	failed := Row{LabelSet: set, Read: &Read{Source: r.Source, Field: FieldFailedRead}}
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		failed.Points = append(failed.Points, promql.FPoint{T: at, F: 1})
	}
	return []Row{failed}
}

// labelCache holds the label sets of a schema.
type labelCache struct {
	byID  map[uint64]*LabelSet // Several series have the same set if they differ only in labels that the schema lacks.
	byKey map[string]*LabelSet
	added int // The series of the current run, counted once for each read.
	key   []byte
}

// sweep drops the label sets that a run did not have.
func (c *labelCache) sweep(run int) {
	if len(c.byID) > 2*c.added { // Most IDs are of ended series, which the loops below keep if their set is in use.
		clear(c.byID)
	}
	c.added = 0
	maps.DeleteFunc(c.byID, func(_ uint64, s *LabelSet) bool { return s.run != run })
	maps.DeleteFunc(c.byKey, func(_ string, s *LabelSet) bool { return s.run != run })
}

// table collects the rows of a read. It implements rules.Sink.
type table struct {
	cfg   *Config
	read  *Read
	cache *labelCache
	mu    *sync.Mutex // Guards cache.
	run   int
	// newIDs joins cache.byID once the query has succeeded. Until then, its labels may be incomplete; see Retract.
	newIDs map[uint64]*LabelSet

	rows            []Row
	points          []promql.FPoint // Backs the points of the rows.
	bytes, maxBytes int64
}

func (s *Scanner) emptyTable(r *Read) *table {
	if s.caches[r.Schema] == nil {
		s.caches[r.Schema] = &labelCache{byID: map[uint64]*LabelSet{}, byKey: map[string]*LabelSet{}}
	}
	t := &table{cfg: &s.cfg, read: r, cache: s.caches[r.Schema], mu: &s.mu, run: s.run, maxBytes: math.MaxInt64}
	t.newIDs = map[uint64]*LabelSet{}
	if r.Custom {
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
	t.mu.Lock()
	defer t.mu.Unlock()
	set := t.labelSet(id, ls)
	set.run = t.run
	t.bytes += rowSize(set, points)
	if len(t.points)+len(points) > cap(t.points) { // The earlier rows keep the old array.
		t.points = make([]promql.FPoint, 0, max(len(points), min(2*cap(t.points), maxTablePoints)))
	}
	start := len(t.points)
	t.points = append(t.points, points...)
	t.rows = append(t.rows, Row{LabelSet: set, Read: t.read, Points: slices.Clip(t.points[start:])})
}

func rowSize(set *LabelSet, points []promql.FPoint) int64 {
	return int64(rowBytes + len(set.key) + pointBytes*len(points))
}

// maxTablePoints limits the unused room of a table.
const maxTablePoints = 1 << 18

func (t *table) labelSet(id uint64, ls rules.LabelReader) *LabelSet {
	c := t.cache
	c.added++
	if set := c.byID[id]; set != nil {
		return set
	}
	c.key = t.read.Schema.appendKey(c.key[:0], ls)
	set, exists := c.byKey[string(c.key)]
	if !exists {
		set = newLabelSet(c.key)
		// The row is temporary: identify stores the GPU and partition in the label set.
		r := Row{LabelSet: set, Read: t.read}
		r.identify(t.cfg)
		c.byKey[set.key] = set
	}
	mayHaveSite := len(t.read.Presence) > 0 || t.read.Traits&isSignal != 0
	if mayHaveSite && set.First(t.cfg.ClusterLabels) == "" {
		set.keepCommon(ls, t.read.Schema, !exists)
	}
	t.newIDs[id] = set
	return set
}

// Retract implements rules.Sink. It drops the rows that begin at or after from, where the query is starting over.
func (t *table) Retract(from int64) {
	n := len(t.rows)
	for _, r := range t.rows {
		if r.Points[0].T >= from {
			t.bytes -= rowSize(r.LabelSet, r.Points)
		}
	}
	t.rows = slices.DeleteFunc(t.rows, func(r Row) bool { return r.Points[0].T >= from })
	if len(t.rows) < n {
		// Retracted series may have had incomplete labels, so their IDs may map to the wrong sets.
		clear(t.newIDs)
	}
}

// finish converts the rows to the steps and the unit of their field, and merges those that have the same label set.
// Evidence stays apart, because the larger of two XIDs need not be the worse.
func (t *table) finish() []Row {
	merged := t.rows[:0]
	for _, r := range t.rows {
		ahead := r.Scan.ahead.Milliseconds()
		factor := cmp.Or(r.Factor, 1)
		for i, p := range r.Points {
			r.Points[i] = promql.FPoint{T: p.T - ahead, F: alias.Multiply(p.F, factor)}
		}
		// rowIndex is a field of the shared label set, and finds its earlier row without a map. It may be left over
		// from another table, so it counts only if the row there does have this set.
		if i := r.rowIndex; i < len(merged) && merged[i].LabelSet == r.LabelSet && !r.IsEvidence() {
			merged[i].Points = maxPoints(merged[i].Points, r.Points)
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

// FirstFailure returns the error of the first read that has failed, if any.
func (in *Input) FirstFailure() error {
	for r := range in.Rows {
		if r.Field == FieldFailedRead {
			return fmt.Errorf("source %s: %s", r.Name, r.Get("error"))
		}
	}
	return nil
}
