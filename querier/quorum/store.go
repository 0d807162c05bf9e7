package quorum

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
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
	Keys slots.Keys // the labels that determine a series' slot
	// timeout is how long to wait for a slow ingester if the others can form a quorum without it. Otherwise only the
	// query deadline applies.
	timeout time.Duration
}

// hedgeDelay returns how long to wait for a slow ingester before querying more ingesters than a quorum needs.
func (c *Config) hedgeDelay() time.Duration { return c.timeout / 4 }

// DefaultConfig returns the default configuration.
func DefaultConfig() Config { return Config{Keys: slots.DefaultKeys(), timeout: 2 * time.Second} }

// Store performs quorum reads across a cluster's ingesters. It is safe for concurrent use.
type Store struct {
	cfg      Config
	view     func() *View
	metrics  *metrics
	timeouts *timeouts
}

// New returns a Store that calls view at the start of each query.
func New(cfg Config, view func() *View, reg prometheus.Registerer) *Store {
	return &Store{cfg: cfg, view: view, metrics: newMetrics(reg), timeouts: newTimeouts(cfg.timeout)}
}

// Querier implements querier.Store. No ingester is contacted until the matchers are known, so it cannot report which
// blocks the ingesters cover. Use SkipBlocks to avoid reading those from both the ingesters and the bucket.
func (s *Store) Querier(
	_ context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, err := s.open(tenant, mint, maxt)
	if err != nil {
		return nil, nil, err
	}
	return &sampleQuerier{q}, nil, nil
}

// ChunkQuerier implements querier.Store.
func (s *Store) ChunkQuerier(
	_ context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	q, err := s.open(tenant, mint, maxt)
	if err != nil {
		return nil, nil, err
	}
	return &chunkQuerier{q}, nil, nil
}

func (s *Store) open(tenant string, mint, maxt int64) (*querier, error) {
	v := s.view()
	if err := v.validate(); err != nil {
		return nil, err
	}
	lifetime, stop := context.WithCancel(context.Background())
	return &querier{
		s: s, view: v, tenant: tenant, mint: mint, maxt: maxt,
		lifetime: lifetime, stop: stop, inBucket: map[string]func() bool{},
	}, nil
}

// querier reads from the ingesters of a single View.
type querier struct {
	s          *Store
	view       *View
	tenant     string
	mint, maxt int64
	skip       series.BlockSet

	lifetime context.Context // canceled by Close
	stop     context.CancelFunc
	wg       sync.WaitGroup // reader goroutines

	mu       sync.Mutex             // guards inBucket
	inBucket map[string]func() bool // by ingester name; caches isUploaded
}

// SkipBlocks makes the ingesters omit local blocks that the caller reads from the bucket. It must precede any Select.
func (q *querier) SkipBlocks(blocks series.BlockSet) { q.skip = blocks }

func (q *querier) newTracker(ctx context.Context, wanted slots.Set) *failureTracker {
	return newFailureTracker(q.view, wanted, q.mint, func(member string) bool { return q.isUploaded(ctx, member) })
}

// isUploaded reports whether all of an ingester's data for this query is in the bucket. The answer is cached for the
// whole query. Only a later write could invalidate it, and a query need not see writes acknowledged after it started.
func (q *querier) isUploaded(ctx context.Context, member string) bool {
	if q.view.InBucket == nil {
		return false
	}
	q.mu.Lock()
	lookup := q.inBucket[member]
	if lookup == nil {
		lookup = sync.OnceValue(func() bool { return q.view.InBucket(ctx, member, q.maxt) })
		q.inBucket[member] = lookup
	}
	q.mu.Unlock()
	return lookup()
}

// choose splits the ingesters that hold the wanted slots into a quorum to query and standbys to query only if needed.
// Every querier makes the same choice for the same matchers and view, so an unacknowledged sample held by one ingester
// does not appear and disappear between queries.
func (q *querier) choose(wanted slots.Set, matchers []*labels.Matcher) (queried, standby []int) {
	hash := xxhash.New()
	_, _ = hash.WriteString(q.tenant)
	for _, m := range matchers {
		_, _ = hash.WriteString(m.String())
	}
	return q.view.minimalReadSet(wanted, newFailureTracker(q.view, wanted, q.mint, nil), hash.Sum64(), func(i int) bool {
		return !q.view.Members[i].Suspect && !q.s.timeouts.isSlow(q.view.Members[i].Name)
	})
}

// Close implements storage.Querier. It invalidates all results.
func (q *querier) Close() error {
	q.stop()
	q.wg.Wait()
	return nil
}

// bindContext derives a context that is also canceled by Close.
func (q *querier) bindContext(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	unwatch := context.AfterFunc(q.lifetime, cancel)
	return ctx, func() { unwatch(); cancel() }
}

// gather calls fetch on the given ingesters concurrently and passes the responses to merge sequentially. It returns an
// error if the result may be incomplete.
func gather[T any](
	ctx context.Context, q *querier, wanted slots.Set, members, standby []int,
	fetch func(context.Context, Ingester) (T, error), merge func(T),
) error {
	ctx, cancel := q.bindContext(ctx)
	defer cancel()
	stream := func(ctx context.Context, ing Ingester, yield func(T) bool) (annotations.Annotations, error) {
		resp, err := fetch(ctx, ing)
		if err == nil {
			yield(resp)
		}
		return nil, err
	}
	r := &round[T]{q: q, ctx: ctx, allowPartial: true, fetch: stream}
	r.start(wanted, members, standby)
	r.fill()
	for _, m := range r.readers {
		if m.ready {
			merge(m.value)
		}
	}
	if r.quorumErr != nil {
		return cmp.Or(r.err, r.ctxErr(), r.quorumErr)
	}
	return r.err
}

func (q *querier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	fetch := func(ctx context.Context, ing storage.LabelQuerier) ([]string, annotations.Annotations, error) {
		return ing.LabelValues(ctx, name, hints, matchers...)
	}
	return q.labels(ctx, hints, matchers, fetch)
}

func (q *querier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	fetch := func(ctx context.Context, ing storage.LabelQuerier) ([]string, annotations.Annotations, error) {
		return ing.LabelNames(ctx, hints, matchers...)
	}
	return q.labels(ctx, hints, matchers, fetch)
}

// labels returns the sorted union of the label names or values that fetch reads from a quorum.
func (q *querier) labels(
	ctx context.Context, hints *storage.LabelHints, matchers []*labels.Matcher,
	fetch func(context.Context, storage.LabelQuerier) ([]string, annotations.Annotations, error),
) ([]string, annotations.Annotations, error) {
	type response struct {
		values   []string
		warnings annotations.Annotations
	}
	all := map[string]struct{}{}
	var annos annotations.Annotations
	wanted := q.s.cfg.Keys.Matching(q.tenant, matchers)
	members, standby := q.choose(wanted, matchers)
	err := gather(ctx, q, wanted, members, standby, func(ctx context.Context, ing Ingester) (resp response, err error) {
		iq, _, err := ing.ChunkQuerier(ctx, q.tenant, q.mint, q.maxt, nil)
		if err != nil {
			return resp, err
		}
		defer iq.Close()
		resp.values, resp.warnings, err = fetch(ctx, iq)
		resp.values = slices.Clone(resp.values)
		return resp, err
	}, func(resp response) {
		annos.Merge(resp.warnings)
		for _, v := range resp.values {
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
	annos.Merge(warnings)
	return values, annos, nil
}

// ExemplarQuerier implements querier.IngesterStore.
func (s *Store) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	return exemplarQuerier{s, ctx, tenant}, nil
}

type exemplarQuerier struct {
	s      *Store
	ctx    context.Context
	tenant string
}

// Select implements storage.ExemplarQuerier. The interface has no warnings, so a partial result is an error.
func (e exemplarQuerier) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	q, err := e.s.open(e.tenant, start, math.MaxInt64) // exemplars are never uploaded, so isUploaded must be false
	if err != nil {
		return nil, err
	}
	defer q.Close()
	var wanted slots.Set
	for _, set := range matchers {
		wanted = wanted.Union(e.s.cfg.Keys.Matching(e.tenant, set))
	}
	bySeries := map[string]*exemplar.QueryResult{}
	fetch := func(ctx context.Context, ing Ingester) ([]exemplar.QueryResult, error) {
		iq, err := ing.ExemplarQuerier(ctx, e.tenant)
		if err != nil {
			return nil, err
		}
		return iq.Select(start, end, matchers...)
	}
	err = gather(e.ctx, q, wanted, q.view.readSet(wanted), nil, fetch, func(results []exemplar.QueryResult) {
		for _, r := range results {
			key := string(r.SeriesLabels.Bytes(nil))
			if labels.ImplementationName == "dedupelabels" {
				key = r.SeriesLabels.String() // Bytes depends on the symbol table
			}
			if old := bySeries[key]; old != nil {
				old.Exemplars = append(old.Exemplars, r.Exemplars...)
			} else {
				bySeries[key] = &r
			}
		}
	})
	if err != nil {
		return nil, err
	}
	all := make([]exemplar.QueryResult, 0, len(bySeries)) // non-nil, to encode as [] in JSON
	for _, r := range bySeries {
		r.Exemplars = exemplars.Merge(r.Exemplars)
		all = append(all, *r)
	}
	slices.SortFunc(all, func(a, b exemplar.QueryResult) int { return labels.Compare(a.SeriesLabels, b.SeriesLabels) })
	return all, nil
}

// Metadata implements querier.IngesterStore. It returns the union of all ingesters' metadata. On a quorum error it also
// returns the partial result.
func (s *Store) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	q, err := s.open(tenant, 0, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	defer q.Close()
	all := map[string][]metadata.Metadata{}
	fetch := func(ctx context.Context, ing Ingester) (map[string][]metadata.Metadata, error) {
		return ing.Metadata(ctx, tenant, family)
	}
	err = gather(ctx, q, slots.All(), q.view.readSet(slots.All()), nil, fetch, func(resp map[string][]metadata.Metadata) {
		for name, meta := range resp {
			for _, f := range meta {
				if !slices.Contains(all[name], f) {
					all[name] = append(all[name], f)
				}
			}
		}
	})
	for _, meta := range all { // make the order deterministic
		slices.SortFunc(meta, func(a, b metadata.Metadata) int {
			return strings.Compare(string(a.Type)+a.Unit+a.Help, string(b.Type)+b.Unit+b.Help)
		})
	}
	return all, err
}

// HeadStats implements querier.IngesterStore. It divides the sum over all ingesters by the replication factor, so the
// result is an estimate if replicas are missing.
func (s *Store) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	type response struct {
		stats  *tsdb.Stats
		chunks int64
	}
	q, err := s.open(tenant, 0, math.MaxInt64)
	if err != nil {
		return nil, 0, err
	}
	defer q.Close()
	var all []response
	fetch := func(ctx context.Context, ing Ingester) (resp response, err error) {
		resp.stats, resp.chunks, err = ing.HeadStats(ctx, tenant, label, limit)
		return resp, err
	}
	err = gather(ctx, q, slots.All(), q.view.readSet(slots.All()), nil, fetch, func(resp response) {
		if resp.stats != nil {
			all = append(all, resp)
		}
	})
	if err != nil || len(all) == 0 {
		return nil, 0, err
	}
	numReplicas := uint64(min(q.view.ReplicationFactor, len(q.view.Members)))
	p := &index.PostingsStats{}
	sum := &tsdb.Stats{MinTime: all[0].stats.MinTime, MaxTime: all[0].stats.MaxTime, IndexPostingStats: p}
	chunks := int64(0)
	var postings []*index.PostingsStats
	for _, resp := range all {
		sum.NumSeries += resp.stats.NumSeries
		sum.MinTime, sum.MaxTime = min(sum.MinTime, resp.stats.MinTime), max(sum.MaxTime, resp.stats.MaxTime)
		chunks += resp.chunks
		if stats := resp.stats.IndexPostingStats; stats != nil {
			postings = append(postings, stats)
			p.NumLabelPairs = max(p.NumLabelPairs, stats.NumLabelPairs)
		}
	}
	sum.NumSeries /= numReplicas
	mergeStats := func(field func(*index.PostingsStats) []index.Stat) []index.Stat {
		counts := map[string]uint64{}
		for _, p := range postings {
			for _, s := range field(p) {
				counts[s.Name] += s.Count
			}
		}
		var stats []index.Stat
		for name, n := range counts {
			stats = append(stats, index.Stat{Name: name, Count: max(1, n/numReplicas)})
		}
		slices.SortFunc(stats, func(a, b index.Stat) int {
			return cmp.Or(cmp.Compare(b.Count, a.Count), strings.Compare(a.Name, b.Name))
		})
		return stats[:min(len(stats), limit)]
	}
	p.CardinalityMetricsStats = mergeStats(func(p *index.PostingsStats) []index.Stat { return p.CardinalityMetricsStats })
	p.CardinalityLabelStats = mergeStats(func(p *index.PostingsStats) []index.Stat { return p.CardinalityLabelStats })
	p.LabelValueStats = mergeStats(func(p *index.PostingsStats) []index.Stat { return p.LabelValueStats })
	p.LabelValuePairsStats = mergeStats(func(p *index.PostingsStats) []index.Stat { return p.LabelValuePairsStats })
	return sum, chunks / int64(numReplicas), nil
}

type metrics struct {
	queried  prometheus.Histogram
	failures *prometheus.CounterVec
	hedged   *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg)
	m := &metrics{
		queried: factory.NewHistogram(prometheus.HistogramOpts{
			Name:    "varve_querier_ingesters_queried",
			Help:    "Number of ingesters initially queried per read.",
			Buckets: []float64{1, 2, 3, 4, 6, 9, 12, 24, 48, 96, 300},
		}),
		failures: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_querier_ingester_failures_total",
			Help: "Total number of ingester reads that failed or timed out.",
		}, []string{"ingester"}),
		hedged: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_querier_hedged_reads_total",
			Help: "Total number of reads sent to additional ingesters, by reason: failure, slow or conflict.",
		}, []string{"reason"}),
	}
	for _, reason := range []string{hedgeFailure, hedgeSlow, hedgeConflict} {
		m.hedged.WithLabelValues(reason)
	}
	return m
}

// DescribeSlots says how many slots the selectors can match, and how many ingesters hold them.
func (s *Store) DescribeSlots(tenant string, selectors [][]*labels.Matcher) string {
	var wanted slots.Set
	for _, matchers := range selectors {
		wanted = wanted.Union(s.cfg.Keys.Matching(tenant, matchers))
	}
	view := s.view()
	return fmt.Sprintf("%d of %d slots, on %d of %d ingesters",
		wanted.Len(), slots.Count, len(view.readSet(wanted)), len(view.Members))
}
