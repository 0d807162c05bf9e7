package quorum

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/cluster/slots"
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
	// Exemplars are never uploaded, so the bucket cannot replace an ingester.
	r, err := e.s.newRead(e.ctx, e.s.matching(e.tenant, matchers), start, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	bySeries := map[string]*exemplar.QueryResult{}
	fetch := func(ctx context.Context, ing Ingester) ([]exemplar.QueryResult, error) {
		iq, err := ing.ExemplarQuerier(ctx, e.tenant)
		if err != nil {
			return nil, err
		}
		return iq.Select(start, end, matchers...)
	}
	responses, err := gather(e.ctx, r, fetch, nil)
	if err != nil {
		return nil, err
	}
	for _, resp := range responses {
		for _, r := range resp.value {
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
	r, err := s.newRead(ctx, slots.All(), 0, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	r.partial = true
	all := map[string][]metadata.Metadata{}
	fetch := func(ctx context.Context, ing Ingester) (map[string][]metadata.Metadata, error) {
		return ing.Metadata(ctx, tenant, family)
	}
	responses, err := gather(ctx, r, fetch, nil)
	for _, resp := range responses {
		for name, meta := range resp.value {
			for _, f := range meta {
				if !slices.Contains(all[name], f) {
					all[name] = append(all[name], f)
				}
			}
		}
	}
	for _, meta := range all { // make the order deterministic
		slices.SortFunc(meta, func(a, b metadata.Metadata) int {
			return strings.Compare(string(a.Type)+a.Unit+a.Help, string(b.Type)+b.Unit+b.Help)
		})
	}
	return all, cmp.Or(err, r.quorumErr)
}

// HeadStats implements querier.IngesterStore. It divides the sum over all ingesters by the replication factor, so the
// result is an estimate if replicas are missing.
func (s *Store) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	type head struct {
		stats  *tsdb.Stats
		chunks int64
	}
	r, err := s.newRead(ctx, slots.All(), 0, math.MaxInt64)
	if err != nil {
		return nil, 0, err
	}
	responses, err := gather(ctx, r, func(ctx context.Context, ing Ingester) (h head, err error) {
		h.stats, h.chunks, err = ing.HeadStats(ctx, tenant, label, limit)
		return h, err
	}, nil)
	var all []head
	for _, resp := range responses {
		if resp.value.stats != nil {
			all = append(all, resp.value)
		}
	}
	if err != nil || len(all) == 0 {
		return nil, 0, err
	}
	numReplicas := uint64(min(r.view.ReplicationFactor, len(r.view.Members)))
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
			Help: "Total number of reads sent to additional ingesters, by reason: failure or slow.",
		}, []string{"reason"}),
	}
	for _, reason := range []string{hedgeFailure, hedgeSlow} {
		m.hedged.WithLabelValues(reason)
	}
	return m
}

// DescribeSlots says how many slots the selectors can match, and how many ingesters hold them.
func (s *Store) DescribeSlots(tenant string, selectors [][]*labels.Matcher) string {
	wanted, view := s.matching(tenant, selectors), s.view()
	return fmt.Sprintf("%d of %d slots, on %d of %d ingesters",
		wanted.Len(), slots.Count, len(view.readSet(wanted)), len(view.Members))
}
