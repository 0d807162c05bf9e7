package querier_test

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// TestResultsDoNotDependOnArrival delivers the samples of an HA pair in random order, with compaction and deletions in
// between. A seam is where two periods meet, each of which is deduplicated on its own. Every plan must give the same
// result as a server that has all visible samples in one head, and so has no seams.
func TestResultsDoNotDependOnArrival(t *testing.T) {
	t.Parallel()
	first := testSeed(t)
	for seed := first; seed < first+size[uint64](2, 30); seed++ {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			h := newSeamHistory(t, seed)
			for _, batch := range seamBatches(h.rng) {
				h.deliver(batch)
				h.maybeCompact()
				if h.rng.IntN(2) == 0 {
					h.changeDeletion()
					h.maybeCompact()
				}
			}
			if h.pending != nil {
				h.changeDeletion()
			}
			h.compact()
			require.NotEmpty(t, h.listing().Disposable)
			h.corruptCopy()
			h.compact()

			t.Log("the last day ends")
			h.now = h.now.Add(24 * time.Hour)
			h.compact()
			require.Empty(t, h.listing().Disposable)
			require.Len(t, h.compacted(querier.DefaultConfig().ReplicaLabels, 0), 3) // One for each day of seamRanges.
			require.Positive(t, counterValue(t, h.Registry, "varve_query_scans_total", "projection"))
			require.Positive(t, counterValue(t, h.Registry, "varve_query_scans_total", "downsampled"))
			require.Positive(t, counterValue(t, h.cached.Registry, "varve_query_cache_requests_total", "hit"))
		})
	}
}

const (
	seamToday = midnight + day // The start of the open day.
	seamEnd   = seamToday + 6*hour
	seamNodes = 12
)

// seamRanges are the starts of the two-hour ranges that have samples, by day.
var seamRanges = [][]int64{
	{midnight - 2*hour},
	{midnight, seamToday - 2*hour},
	{seamToday, seamToday + 2*hour, seamToday + 4*hour},
}

type seamSample struct {
	node    int
	replica string
	at      int64
}

func (s seamSample) labels() labels.Labels {
	return labelSet("__name__", "c_total", "node", fmt.Sprint("n", s.node), "prometheus_replica", s.replica)
}

// value counts seconds. The readings of one replica are old, so a careless switch to it looks like a counter reset.
func (s seamSample) value() float64 {
	lagging := "b"
	if s.node%3 == 2 {
		lagging = "a"
	}
	readAt := s.at
	if s.replica == lagging {
		readAt -= 3 * second
	}
	return float64(1_000_000 + (readAt-base)/second)
}

// seamScrapes returns the samples of a series in the range at from. They often have a gap near one of its ends.
func seamScrapes(rng *rand.Rand, node int, replica string, from int64) (onTime, missed []seamSample) {
	// With some of these phases, a seam falls between the two replicas' scrapes.
	phase := []int64{0, minute - second, 20 * second, minute - 2*second}[node%4]
	if replica == "b" {
		phase = (phase + second) % minute
	}
	var gap block.TimeRange
	if rng.IntN(3) > 0 {
		gap.From = from + pick[int64](rng, 0, 1, 10, 10, 55, 100, 115, 119)*minute
		gap.To = gap.From + pick[int64](rng, 1, 5, 5)*minute
	}
	for at := from + phase; at < from+2*hour; at += minute {
		if at >= gap.From && at < gap.To {
			missed = append(missed, seamSample{node, replica, at})
		} else {
			onTime = append(onTime, seamSample{node, replica, at})
		}
	}
	return onTime, missed
}

// seamBatches returns all samples, in the batches and the order in which they arrive.
func seamBatches(rng *rand.Rand) (batches [][]seamSample) {
	for _, ranges := range seamRanges {
		replicas := pick(rng, []string{"a"}, []string{"b"}, []string{"a", "b"}, []string{"a", "b"}, []string{"a", "b"})
		for i, from := range ranges {
			var batch, late []seamSample
			lateReplica := pick(rng, "a", "b", "", "", "", "")
			fillsGaps := rng.IntN(3) == 0
			for _, replica := range replicas {
				for node := range seamNodes {
					onTime, missed := seamScrapes(rng, node, replica, from)
					if replica == lateReplica {
						late = append(late, onTime...)
					} else {
						batch = append(batch, onTime...)
					}
					if fillsGaps && rng.IntN(2) == 0 {
						late = append(late, missed...)
					}
				}
			}
			if i > 0 && rng.IntN(5) == 0 { // Two ranges make a block that spans the day, as an import does.
				previous := len(batches) - 1
				batch = append(batch, batches[previous]...)
				batches = batches[:previous]
			}
			batches = append(batches, late, batch)
		}
	}
	rng.Shuffle(len(batches), func(i, j int) { batches[i], batches[j] = batches[j], batches[i] })
	return slices.DeleteFunc(batches, func(batch []seamSample) bool { return len(batch) == 0 })
}

// seamHistory is a server, and the samples that it should have.
type seamHistory struct {
	*server
	cached    *server // Another querier, with a results cache.
	rng       *rand.Rand
	recent    replaceableIngester
	compactor *compactor.Compactor
	now       time.Time // The compactor's clock, which stands still while its uptime advances.
	uptime    time.Duration
	errorLog  strings.Builder

	arrived []seamSample
	pending *block.Tombstone
	erased  []*block.Tombstone

	reference     *server
	referenceHead replaceableIngester
	want          []apiResponse // By seamQueries.
}

type replaceableIngester struct{ source.Recent }

func newSeamHistory(t *testing.T, seed uint64) *seamHistory {
	h := &seamHistory{rng: rand.New(rand.NewPCG(seed, 29)), now: time.UnixMilli(seamToday + 12*hour)}
	h.server = newServer(t, func(cfg *querier.Config, opts *querier.Options) {
		cfg.CacheBytes = 0
		opts.Ingesters = &h.recent
	})
	h.cached = &server{Server: &queriertest.Server{T: t, Store: h.Store, Registry: prometheus.NewRegistry()}}
	h.cached.Listen(func(cfg *querier.Config, opts *querier.Options) {
		cfg.CacheBytes = 64 << 20
		opts.Ingesters = &h.recent
	})
	h.reference = newServer(t, func(_ *querier.Config, opts *querier.Options) { opts.Ingesters = &h.referenceHead })

	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = t.TempDir()
	cfg.MinFreeDisk = 1
	// Sharding gives even this little data copies and projections.
	cfg.MinShards = 2
	var err error
	h.compactor, err = compactor.New(cfg, compactor.Options{
		Bucket:        h.Bucket,
		Now:           func() time.Time { return h.now },
		Uptime:        func() time.Duration { return h.uptime },
		ReplicaLabels: func(string) []string { return querier.DefaultConfig().ReplicaLabels },
		Logger:        slog.New(slog.NewTextHandler(&h.errorLog, &slog.HandlerOptions{Level: slog.LevelError})),
	})
	require.NoError(t, err)
	return h
}

func (h *seamHistory) appender(samples []seamSample) func(storage.AppenderV2) {
	sorted := slices.SortedFunc(slices.Values(samples), func(a, b seamSample) int { return int(a.at - b.at) })
	return func(app storage.AppenderV2) {
		for _, s := range sorted {
			mustAppend(h.T, app, s.labels(), s.at, s.value())
		}
	}
}

// newIngester returns an ingester that has the samples. Queries that ask it are not cached.
func (h *seamHistory) newIngester(samples []seamSample) *queriertest.Ingester {
	db := queriertest.OpenDB(h.T, chunkenc.EncXOR2)
	queriertest.Fill(h.T, db, h.appender(samples))
	return queriertest.NewIngester(h.T, db)
}

func withoutDeleted(samples []seamSample, tombstones ...*block.Tombstone) []seamSample {
	return slices.DeleteFunc(slices.Clone(samples), func(s seamSample) bool {
		return slices.ContainsFunc(tombstones, func(t *block.Tombstone) bool {
			return t != nil && s.at >= t.From && s.at < t.To && t.Matches(s.labels().Get)
		})
	})
}

// deliver puts a batch into the ingester, and then moves it to the bucket.
func (h *seamHistory) deliver(batch []seamSample) {
	batch = withoutDeleted(batch, h.erased...) // Their fate would depend on whether the erasure has completed.
	if len(batch) == 0 {
		return
	}
	first := batch[0]
	last := batch[len(batch)-1]
	h.T.Logf("ingest %d samples, from %s at %s to %s at %s",
		len(batch), first.replica, formatTime(first.at), last.replica, formatTime(last.at))
	h.arrived = append(h.arrived, batch...)
	h.updateReference()
	h.recent.Recent = h.newIngester(batch)
	h.check()

	h.T.Log("upload")
	h.Upload(h.appender(batch))
	h.recent.Recent = unchangingIngester{h.Ingester}
	h.check()
}

// changeDeletion undoes or erases the pending deletion. If there is none, it deletes samples just after a seam.
func (h *seamHistory) changeDeletion() {
	var edit catalog.Edit
	switch {
	case h.pending == nil:
		h.pending = h.randomTombstone()
		h.T.Logf("delete %s from %s to %s", h.pending.Series, formatTime(h.pending.From), formatTime(h.pending.To))
		edit = catalog.Delete(h.pending)
	case h.rng.IntN(3) == 0:
		h.T.Log("undo")
		edit = catalog.Undo(h.pending.ID.String())
		h.pending = nil
	default:
		h.T.Log("erase")
		edit = catalog.Erase(h.pending.ID.String())
		h.arrived = withoutDeleted(h.arrived, h.pending)
		h.erased = append(h.erased, h.pending)
		h.pending = nil
	}
	require.NoError(h.T, catalogtest.Update(h.T.Context(), h.Bucket, testTenant, edit))
	h.updateReference()
	h.check()
}

func (h *seamHistory) randomTombstone() *block.Tombstone {
	seam := pick(h.rng, midnight, midnight, seamToday, seamToday+2*hour, seamToday+4*hour)
	from := seam + pick(h.rng, 0, 0, minute, 8*minute)
	to := from + pick(h.rng, minute, 10*minute, hour, 2*hour)
	nodes := labels.MustNewMatcher(labels.MatchRegexp, "node", pick(h.rng, "n.+", "n[0-5]", "n1"))
	tombstone, err := block.NewTombstone(from, to-1, time.Now(), block.Selector{nodes})
	require.NoError(h.T, err)
	return tombstone
}

// corruptCopy deletes the files of a disposable copy.
// Such a copy is a deduplicated or downsampled block of the open day. The originals remain, so no result may change.
func (h *seamHistory) corruptCopy() {
	m := pick(h.rng, h.listing().Disposable...)
	h.T.Log("corrupt", m.Name())
	for _, name := range m.Objects(testTenant) {
		if strings.Contains(name, "disposable_") {
			require.NoError(h.T, h.Bucket.Delete(h.T.Context(), name))
		}
	}
	h.check()
}

func (h *seamHistory) maybeCompact() {
	if h.rng.IntN(4) > 0 {
		h.compact()
	}
}

// compact runs the compactor to a fixed point.
func (h *seamHistory) compact() {
	h.T.Log("compact")
	h.uptime += 3 * time.Hour // Retired blocks are deleted, but no undo window ends.
	for pass := 0; ; pass++ {
		require.Less(h.T, pass, 20, "the compactor does not reach a fixed point")
		before := h.listing().Version.Number
		isBusy := h.compactor.RunOnce(h.T.Context())
		if !isBusy && h.listing().Version.Number == before {
			break
		}
	}
	for line := range strings.Lines(h.errorLog.String()) {
		require.Contains(h.T, line, "disposable_", "only corruptCopy may cause an error")
	}
	h.check()
}

// seamQueries cover the raw samples, the aggregates and the projections. Some end just before a seam.
var seamQueries = []oracleQuery{
	{text: `c_total[2d]`, start: seamEnd},
	{text: `c_total[10m]`, start: midnight - 1},
	{`c_total`, base, seamEnd, time.Hour},
	{`increase(c_total[2h])`, base, seamEnd, time.Hour},
	{`count_over_time(c_total[1h])`, base, seamEnd, time.Hour},
	{`count_over_time(c_total[1h])`, base + hour - 1, seamToday - 1, time.Hour},
	{`sum by (node) (c_total)`, base, seamEnd, 20 * time.Minute},
}

func (s *server) executeWith(q oracleQuery, params ...string) apiResponse {
	var resp queriertest.Response
	if q.step == 0 {
		resp = s.Query(q.text, q.start, params...)
	} else {
		resp = s.QueryRange(q.text, q.start, q.end, fmt.Sprint(q.step.Seconds()), params...)
	}
	require.Equal(s.T, http.StatusOK, resp.Code, "%s: %s", q, resp.Body)
	return apiResponse{Status: resp.Status, Data: resp.Data}
}

func (h *seamHistory) updateReference() {
	h.referenceHead.Recent = h.newIngester(withoutDeleted(h.arrived, h.pending))
	h.want = nil
	for _, q := range seamQueries {
		h.want = append(h.want, h.reference.executeWith(q))
	}
}

func (h *seamHistory) check() {
	require.NoError(h.T, h.Store.Sync(h.T.Context(), testTenant))
	for i, q := range seamQueries {
		requireSame := func(plan string, got apiResponse) {
			if diff := diffResponses(h.want[i], got); diff != "" {
				h.T.Fatalf("%s, %s: %s", q, plan, diff)
			}
		}
		requireSame("default", h.executeWith(q))
		if q.step > 0 {
			requireSame("raw", h.executeWith(q, "max_source_resolution", "0s"))
			requireSame("cached", h.cached.executeWith(q))
		}
	}
}
