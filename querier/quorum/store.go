package holders

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/querier/internal/exemplars"
)

// Config configures a Store.
type Config struct {
	Keys slots.Keys
	// Patience is how long an answer waits for a member without which it is sure to be
	// complete: one that hangs must not hang the queries.
	Patience time.Duration
}

// hedge is how long it lets the others wait before those are called in who were spared.
func (c *Config) hedge() time.Duration { return c.Patience / 4 }

// DefaultConfig returns the defaults.
func DefaultConfig() Config { return Config{Keys: slots.DefaultKeys(), Patience: 2 * time.Second} }

// Store answers for the ingesters of a cluster. It is safe for concurrent use.
type Store struct {
	cfg     Config
	view    func() *View
	metrics *metrics
	// patience is had with members that an answer can do without.
	patience *patience
}

// New returns a store that asks whom view names at the moment of each query.
func New(cfg Config, view func() *View, reg prometheus.Registerer) *Store {
	return &Store{cfg: cfg, view: view, metrics: newMetrics(reg), patience: newPatience(cfg.Patience)}
}

// Querier implements querier.Store. Nobody is asked before the matchers are known. covered is
// empty: what the bucket has is read there as well.
func (s *Store) Querier(_ context.Context, tenant string, mint, maxt int64, _ series.BlockSet) (storage.Querier, series.BlockSet, error) {
	q, err := s.open(tenant, mint, maxt)
	if err != nil {
		return nil, nil, err
	}
	return &sampleQuerier{q}, nil, nil
}

// SeeksByChunk says that iterators pass over chunks without decoding them.
func (s *Store) SeeksByChunk() {}

// ChunkQuerier implements querier.Store.
func (s *Store) ChunkQuerier(_ context.Context, tenant string, mint, maxt int64, _ series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error) {
	q, err := s.open(tenant, mint, maxt)
	if err != nil {
		return nil, nil, err
	}
	return &chunkQuerier{q}, nil, nil
}

func (s *Store) open(tenant string, mint, maxt int64) (*querier, error) {
	v := s.view()
	if err := v.known(); err != nil {
		return nil, err
	}
	life, stop := context.WithCancel(context.Background())
	return &querier{s: s, view: v, tenant: tenant, mint: mint, maxt: maxt, life: life, stop: stop, inBucket: map[string]func() bool{}}, nil
}

// querier asks the members of one view.
type querier struct {
	s          *Store
	view       *View
	tenant     string
	mint, maxt int64

	life context.Context // ends with Close
	stop context.CancelFunc
	done sync.WaitGroup // readers of members

	mu       sync.Mutex // guards inBucket
	inBucket map[string]func() bool
}

// silence begins an account of who is silent about the wanted slots.
func (q *querier) silence(ctx context.Context, wanted slots.Set) *silence {
	return newSilence(q.view, wanted, q.mint, func(member string) bool { return q.spared(ctx, member) })
}

// spared tells whether all that a member has for this query is in the bucket. What was acknowledged after the query began it need not have, so each
// member is looked up once.
func (q *querier) spared(ctx context.Context, member string) bool {
	if q.view.InBucket == nil {
		return false
	}
	q.mu.Lock()
	is := q.inBucket[member]
	if is == nil {
		is = sync.OnceValue(func() bool { return q.view.InBucket(ctx, member, q.maxt) })
		q.inBucket[member] = is
	}
	q.mu.Unlock()
	return is()
}

// choose returns whom to ask about the wanted slots, and who is spared that as long as the others answer. The same matchers spare the same ones as long as nothing changes,
// in every querier: what only one ingester has, for it was never acknowledged, does not come and go with each query.
func (q *querier) choose(wanted slots.Set, matchers []*labels.Matcher) (asked, spare []int) {
	hash := xxhash.New()
	_, _ = hash.WriteString(q.tenant)
	for _, m := range matchers {
		_, _ = hash.WriteString(m.String())
	}
	return q.view.fewest(wanted, newSilence(q.view, wanted, q.mint, nil), hash.Sum64(), func(i int) bool {
		return !q.view.Members[i].Doubted && !q.s.patience.isLate(q.view.Members[i].Name)
	})
}

// Close implements storage.Querier. What was answered is valid until then.
func (q *querier) Close() error {
	q.stop()
	q.done.Wait()
	return nil
}

// bound is ctx that ends with the querier, too.
func (q *querier) bound(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	unwatch := context.AfterFunc(q.life, cancel)
	return ctx, func() { unwatch(); cancel() }
}

// gather asks members for something and calls take with what each of them has, one after the other. It returns an error if that may not be all there is.
func gather[T any](ctx context.Context, q *querier, wanted slots.Set, members, spare []int, ask func(context.Context, Ingester) (T, error), take func(T)) error {
	ctx, cancel := q.bound(ctx)
	defer cancel()
	r := &round[T]{q: q, ctx: ctx, goesOn: true, ask: func(ctx context.Context, from Ingester, give func(T) bool) (annotations.Annotations, error) {
		got, err := ask(ctx, from)
		if err == nil {
			give(got)
		}
		return nil, err
	}}
	r.begin(wanted, members, spare)
	r.fill()
	for _, m := range r.readers {
		if m.have {
			take(m.part)
		}
	}
	if r.lacks != nil {
		return cmp.Or(r.err, r.over(), r.lacks)
	}
	return r.err
}

// LabelValues implements storage.LabelQuerier.
func (q *querier) LabelValues(ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	return q.labels(ctx, matchers, func(ctx context.Context, from storage.LabelQuerier) ([]string, annotations.Annotations, error) {
		return from.LabelValues(ctx, name, hints, matchers...)
	}, hints)
}

// LabelNames implements storage.LabelQuerier.
func (q *querier) LabelNames(ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	return q.labels(ctx, matchers, func(ctx context.Context, from storage.LabelQuerier) ([]string, annotations.Annotations, error) {
		return from.LabelNames(ctx, hints, matchers...)
	}, hints)
}

func (q *querier) labels(ctx context.Context, matchers []*labels.Matcher, ask func(context.Context, storage.LabelQuerier) ([]string, annotations.Annotations, error), hints *storage.LabelHints) ([]string, annotations.Annotations, error) {
	type answer struct {
		values   []string
		warnings annotations.Annotations
	}
	all := map[string]struct{}{}
	var told annotations.Annotations
	wanted := q.s.cfg.Keys.Matching(q.tenant, matchers)
	members, spare := q.choose(wanted, matchers)
	err := gather(ctx, q, wanted, members, spare, func(ctx context.Context, from Ingester) (a answer, err error) {
		opened, _, err := from.ChunkQuerier(ctx, q.tenant, q.mint, q.maxt, nil)
		if err != nil {
			return a, err
		}
		defer opened.Close()
		a.values, a.warnings, err = ask(ctx, opened)
		a.values = slices.Clone(a.values)
		return a, err
	}, func(a answer) {
		told.Merge(a.warnings)
		for _, v := range a.values {
			all[v] = struct{}{}
		}
	})
	warnings, err := orWarning(ctx, err)
	if err != nil {
		return nil, nil, err
	}
	values := slices.Sorted(maps.Keys(all))
	if hints != nil && hints.Limit > 0 && len(values) > hints.Limit {
		values = values[:hints.Limit]
	}
	told.Merge(warnings)
	return values, told, nil
}

// ExemplarQuerier implements querier.Recent.
func (s *Store) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	return exemplarQuerier{s, ctx, tenant}, nil
}

type exemplarQuerier struct {
	s      *Store
	ctx    context.Context
	tenant string
}

// Select implements storage.ExemplarQuerier. There is no room for warnings: what may lack something is an error.
func (e exemplarQuerier) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	q, err := e.s.open(e.tenant, start, math.MaxInt64) // they are in no bucket, whatever their time
	if err != nil {
		return nil, err
	}
	defer q.Close()
	var wanted slots.Set
	for _, set := range matchers {
		wanted = wanted.Union(e.s.cfg.Keys.Matching(e.tenant, set))
	}
	found := map[string]*exemplar.QueryResult{}
	err = gather(e.ctx, q, wanted, q.view.asked(wanted), nil, func(ctx context.Context, from Ingester) ([]exemplar.QueryResult, error) {
		opened, err := from.ExemplarQuerier(ctx, e.tenant)
		if err != nil {
			return nil, err
		}
		return opened.Select(start, end, matchers...)
	}, func(results []exemplar.QueryResult) {
		for _, r := range results {
			key := string(r.SeriesLabels.Bytes(nil))
			if labels.ImplementationName == "dedupelabels" {
				key = r.SeriesLabels.String() // bytes differ from table to table
			}
			if old := found[key]; old != nil {
				old.Exemplars = append(old.Exemplars, r.Exemplars...)
			} else {
				found[key] = &r
			}
		}
	})
	if err != nil {
		return nil, err
	}
	all := make([]exemplar.QueryResult, 0, len(found)) // none are [] in JSON, not null
	for _, r := range found {
		r.Exemplars = exemplars.Merge(r.Exemplars)
		all = append(all, *r)
	}
	slices.SortFunc(all, func(a, b exemplar.QueryResult) int { return labels.Compare(a.SeriesLabels, b.SeriesLabels) })
	return all, nil
}

// Metadata implements querier.Recent: what any member was told. With an error comes what those said who have answered.
func (s *Store) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	q, err := s.open(tenant, 0, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	defer q.Close()
	all := map[string][]metadata.Metadata{}
	err = gather(ctx, q, slots.All(), q.view.asked(slots.All()), nil, func(ctx context.Context, from Ingester) (map[string][]metadata.Metadata, error) {
		return from.Metadata(ctx, tenant, family)
	}, func(got map[string][]metadata.Metadata) {
		for name, facts := range got {
			for _, f := range facts {
				if !slices.Contains(all[name], f) {
					all[name] = append(all[name], f)
				}
			}
		}
	})
	for _, facts := range all { // the order of the answers is chance
		slices.SortFunc(facts, func(a, b metadata.Metadata) int {
			return strings.Compare(string(a.Type)+a.Unit+a.Help, string(b.Type)+b.Unit+b.Help)
		})
	}
	return all, err
}

// HeadStats implements querier.Recent: the sum over all members, divided by the number of copies that
// there are of each series. That is an estimate where copies are missing.
func (s *Store) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	type answer struct {
		stats  *tsdb.Stats
		chunks int64
	}
	q, err := s.open(tenant, 0, math.MaxInt64)
	if err != nil {
		return nil, 0, err
	}
	defer q.Close()
	var all []answer
	err = gather(ctx, q, slots.All(), q.view.asked(slots.All()), nil, func(ctx context.Context, from Ingester) (a answer, err error) {
		a.stats, a.chunks, err = from.HeadStats(ctx, tenant, label, limit)
		return a, err
	}, func(a answer) {
		if a.stats != nil {
			all = append(all, a)
		}
	})
	if err != nil || len(all) == 0 {
		return nil, 0, err
	}
	copies := uint64(min(q.view.ReplicationFactor, len(q.view.Members)))
	sum := &tsdb.Stats{MinTime: all[0].stats.MinTime, MaxTime: all[0].stats.MaxTime, IndexPostingStats: &index.PostingsStats{}}
	chunks := int64(0)
	var postings []*index.PostingsStats
	for _, a := range all {
		sum.NumSeries += a.stats.NumSeries
		sum.MinTime, sum.MaxTime = min(sum.MinTime, a.stats.MinTime), max(sum.MaxTime, a.stats.MaxTime)
		chunks += a.chunks
		if p := a.stats.IndexPostingStats; p != nil {
			postings = append(postings, p)
			sum.IndexPostingStats.NumLabelPairs = max(sum.IndexPostingStats.NumLabelPairs, p.NumLabelPairs)
		}
	}
	sum.NumSeries /= copies
	table := func(of func(*index.PostingsStats) []index.Stat, copies uint64) []index.Stat {
		counts := map[string]uint64{}
		for _, p := range postings {
			for _, s := range of(p) {
				counts[s.Name] += s.Count
			}
		}
		var stats []index.Stat
		for name, n := range counts {
			stats = append(stats, index.Stat{Name: name, Count: max(1, n/copies)})
		}
		slices.SortFunc(stats, func(a, b index.Stat) int {
			return cmp.Or(cmp.Compare(b.Count, a.Count), strings.Compare(a.Name, b.Name))
		})
		return stats[:min(len(stats), limit)]
	}
	p := sum.IndexPostingStats
	p.CardinalityMetricsStats = table(func(p *index.PostingsStats) []index.Stat { return p.CardinalityMetricsStats }, copies)
	p.CardinalityLabelStats = table(func(p *index.PostingsStats) []index.Stat { return p.CardinalityLabelStats }, copies)
	p.LabelValueStats = table(func(p *index.PostingsStats) []index.Stat { return p.LabelValueStats }, copies)
	p.LabelValuePairsStats = table(func(p *index.PostingsStats) []index.Stat { return p.LabelValuePairsStats }, copies)
	return sum, chunks / int64(copies), nil
}

type metrics struct {
	asked    prometheus.Histogram
	silent   *prometheus.CounterVec
	calledIn *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	m := &metrics{
		asked: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "varve_querier_ingesters_asked",
			Help:    "Ingesters asked by one selection.",
			Buckets: []float64{1, 2, 3, 4, 6, 9, 12, 24, 48, 96, 300},
		}),
		silent: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_querier_ingester_silences_total",
			Help: "Times that an ingester did not answer, answered with an error, or too late.",
		}, []string{"ingester"}),
		calledIn: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_querier_ingesters_called_in_total",
			Help: "Times that more ingesters were asked than it takes to be sure: another was silent, or late, or two had different values.",
		}, []string{"reason"}),
	}
	for _, reason := range []string{calledSilent, calledLate, calledDisputed} {
		m.calledIn.WithLabelValues(reason)
	}
	if reg != nil {
		reg.MustRegister(m.asked, m.silent, m.calledIn)
	}
	return m
}
