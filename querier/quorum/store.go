package quorum

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/querier/internal/exemplars"
)

// Config configures a Store.
type Config struct {
	Keys slots.Keys // the labels that determine a series' slot
	Zone string     // the querier's own, whose ingesters it prefers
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

// neverInBucket is the maxt of a read of what only ingesters have. No upload reaches that time, so View.InBucket never
// excuses a failed ingester.
const neverInBucket = math.MaxInt64

// Exemplars implements source.Recent. Its API has no warnings, so a partial response is an error.
func (s *Store) Exemplars(
	ctx context.Context, tenant string, start, end int64, selectors ...[]*labels.Matcher,
) ([]exemplar.QueryResult, error) {
	// Exemplars are never uploaded, so the bucket cannot replace an ingester.
	r, err := s.newRead(ctx, s.matching(tenant, selectors), start, neverInBucket)
	if err != nil {
		return nil, err
	}
	fetch := func(ctx context.Context, ing source.Recent) ([]exemplar.QueryResult, error) {
		return ing.Exemplars(ctx, tenant, start, end, selectors...)
	}
	responses, err := gather(ctx, r, fetch, nil)
	if err != nil {
		return nil, err
	}
	return exemplars.Merge(concat(responses)), nil
}

// Metadata implements source.Recent. It returns the union of all ingesters' metadata. On a quorum error it also
// returns the partial response.
func (s *Store) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	r, err := s.newRead(ctx, slots.All(), 0, neverInBucket)
	if err != nil {
		return nil, err
	}
	// Keep gathering after the quorum is lost. r.quorumErr reports that below.
	r.partialResponse = true
	all := map[string][]metadata.Metadata{}
	fetch := func(ctx context.Context, ing source.Recent) (map[string][]metadata.Metadata, error) {
		return ing.Metadata(ctx, tenant, family)
	}
	responses, err := gather(ctx, r, fetch, nil)
	for _, resp := range responses {
		for name, meta := range resp.value {
			all[name] = append(all[name], meta...)
		}
	}
	for name, meta := range all {
		slices.SortFunc(meta, func(a, b metadata.Metadata) int {
			return cmp.Or(cmp.Compare(a.Type, b.Type), cmp.Compare(a.Unit, b.Unit), cmp.Compare(a.Help, b.Help))
		})
		all[name] = slices.Compact(meta)
	}
	if err != nil {
		return all, err
	}
	return all, r.quorumErr
}

// HeadStats implements source.Recent. It assumes that each series has all of its replicas, and that the ingesters that
// do not respond are of average size.
func (s *Store) HeadStats(
	ctx context.Context, tenant string, selectors ...[]*labels.Matcher,
) (*source.HeadStats, error) {
	r, err := s.newRead(ctx, slots.All(), 0, neverInBucket)
	if err != nil {
		return nil, err
	}
	fetch := func(ctx context.Context, ing source.Recent) (*source.HeadStats, error) {
		return ing.HeadStats(ctx, tenant, selectors...)
	}
	responses, err := gather(ctx, r, fetch, nil)
	if err != nil {
		return nil, err
	}
	var heads []*source.HeadStats
	for _, resp := range responses {
		if resp.value != nil {
			heads = append(heads, resp.value)
		}
	}
	if len(heads) == 0 {
		return nil, nil
	}

	// With 3 replicas and responses from 5 of 6 ingesters, the average series has been counted 2.5 times.
	members := len(r.view.Members)
	replicas := min(r.view.ReplicationFactor, members)
	timesCounted := float64(replicas*len(responses)) / float64(members)
	stats := source.MergeHeadStats(heads, timesCounted)
	if len(responses) < members || len(r.tracker.failures) > 0 {
		stats.Estimated = true
	}
	return stats, nil
}

type metrics struct {
	queried  prometheus.Histogram
	failures *prometheus.CounterVec
	hedged   *prometheus.CounterVec

	matched, refetched prometheus.Counter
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
	digested := factory.NewCounterVec(prometheus.CounterOpts{
		Name: "varve_querier_digest_series_total",
		Help: "Total number of stored series in digest reads, by result: matched if one ingester sent them, or refetched " +
			"if several had to, because their checksums differed or were unknown.",
	}, []string{"result"})
	m.matched = digested.WithLabelValues("matched")
	m.refetched = digested.WithLabelValues("refetched")
	// Export both counters from the start.
	m.hedged.WithLabelValues(hedgeFailure)
	m.hedged.WithLabelValues(hedgeSlow)
	return m
}

// DescribeSlots says how many slots the selectors can match, and how many ingesters hold them.
func (s *Store) DescribeSlots(tenant string, selectors [][]*labels.Matcher) string {
	wanted := s.matching(tenant, selectors)
	view := s.view()
	return fmt.Sprintf("%d of %d slots, on %d of %d ingesters",
		wanted.Len(), slots.Count, len(view.readSet(wanted)), len(view.Members))
}
