package head

import (
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/pkg/series"
)

// These tests check that the work of an append depends neither on the order of the samples nor on what is stored.

// workHead is a head that counts the steps of its searches for duplicates.
type workHead struct {
	*Head
	t     *testing.T
	dir   string
	steps int
}

func newWorkHead(t *testing.T) *workHead {
	h := &workHead{t: t, dir: t.TempDir()}
	h.open()
	t.Cleanup(func() { require.NoError(t, h.Close()) })
	return h
}

func (h *workHead) open() {
	var err error
	h.Head, err = Open(h.t.Context(), h.dir, Options{ChunkRange: 900_000, SegmentSize: 4 << 20})
	require.NoError(h.t, err)
}

func (h *workHead) restart() {
	require.NoError(h.t, h.Close())
	h.open()
}

func (h *workHead) checkpoint() { require.NoError(h.t, h.Checkpoint(h.t.Context(), math.MaxInt64)) }

func (h *workHead) cut() {
	opts := CutOptions{Before: math.MaxInt64, KeepSince: math.MaxInt64, BlockWidth: func(int64) int64 { return 1 << 40 }}
	require.NoError(h.t, h.Cut(h.t.Context(), opts))
}

// send appends samples in one request, and returns the result for the last one or the first that fails.
func (h *workHead) send(name string, samples ...Sample) (outcome Outcome, err error) {
	var app Appender
	app.Begin(h.t.Context(), h.Head)
	s := app.GetOrCreate(series.FromStrings("__name__", name))
	for i := 0; i < len(samples) && err == nil; i++ {
		outcome, err = app.Append(s, &samples[i])
	}
	h.steps += app.finder.steps
	require.NoError(h.t, app.Commit())
	return outcome, err
}

func (h *workHead) mustSend(want Outcome, name string, samples ...Sample) {
	h.t.Helper()
	got, err := h.send(name, samples...)
	require.NoError(h.t, err)
	require.Equal(h.t, want, got)
}

// withChunks calls f with all chunks of a series in the head.
func (h *workHead) withChunks(name string, f func([]replicas.Chunk)) {
	view := h.View(AllTime())
	defer view.Close()
	stored := h.index.lookup(series.FromStrings("__name__", name))
	chunks, err := view.AppendChunks(nil, stored, math.MinInt64, math.MaxInt64)
	require.NoError(h.t, err)
	f(chunks)
}

// histogramOf returns a sample with the given count in each bucket.
func histogramOf(t int64, buckets int, count int64) Sample {
	h := &histogram.Histogram{
		Count:           uint64(count) * uint64(buckets),
		PositiveSpans:   []histogram.Span{{Length: uint32(buckets)}},
		PositiveBuckets: make([]int64, buckets),
		Schema:          8,
	}
	h.PositiveBuckets[0] = count
	return Sample{T: t, H: h}
}

const numResets = 20_000

// reset returns the i-th of numResets histograms, each of which starts a chunk, because it is a counter reset. They
// have even timestamps.
func reset(i int) Sample { return histogramOf(2*int64(i), 1, numResets-int64(i)) }

func allResets() (samples []Sample) {
	for i := range numResets {
		samples = append(samples, reset(i))
	}
	return samples
}

func allocatedBytes() uint64 {
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return stats.TotalAlloc
}

func TestSearchAmongManyChunks(t *testing.T) { // Not parallel, because it counts allocations.
	for place, move := range map[string]func(*workHead){
		"memory":     func(*workHead) {},
		"replayed":   (*workHead).restart,
		"chunk file": (*workHead).checkpoint,
		"block":      (*workHead).cut,
	} {
		t.Run(place, func(t *testing.T) {
			h := newWorkHead(t)
			names := []string{"a", "b"}
			for _, name := range names {
				h.mustSend(InOrder, name, allResets()...)
			}
			move(h)

			// Each search is a request of its own, and the series alternate.
			const rounds = 500
			const searches = 4 * rounds
			h.steps = 0
			before := allocatedBytes()
			for k, i := range rand.New(rand.NewPCG(1, 2)).Perm(numResets)[:rounds] {
				name := names[k%2]
				h.mustSend(Duplicate, name, reset(i))
				_, err := h.send(name, Sample{T: reset(i).T, V: 1})
				require.ErrorAs(t, err, new(*ConflictError))

				between := Sample{T: reset(i).T + 1, V: 1}
				outcome, err := h.send(name, between)
				require.NoError(t, err)
				require.NotEqual(t, Duplicate, outcome)
				h.mustSend(Duplicate, name, between)
			}
			require.Less(t, h.steps/searches, 100)
			require.Less(t, (allocatedBytes()-before)/searches, uint64(64<<10))
		})
	}
}

// Once a long page is indexed, a search reads and verifies only the part that it needs.
func TestSearchInDamagedPage(t *testing.T) {
	t.Parallel()
	h := newWorkHead(t)
	h.mustSend(InOrder, "a", allResets()...)
	h.checkpoint()
	h.mustSend(InOrder, "absent", Sample{T: 2 * numResets})
	h.mustSend(Duplicate, "a", reset(0))

	file, err := os.OpenFile(h.fs.path(h.files[0].number, kindChunks), os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = file.WriteAt([]byte("junk"), int64(len(h.files[0].data)-4))
	require.NoError(t, err)
	require.NoError(t, file.Close())

	h.mustSend(Duplicate, "a", reset(1))
	h.mustSend(Late, "absent", reset(numResets-1))
	_, err = h.send("a", reset(numResets-1))
	require.Equal(t, series.Corrupt, series.KindOf(err))
	require.True(t, h.Stats().NeedsRepair)
}

func TestLateSamplesInAnyOrder(t *testing.T) {
	t.Parallel()
	const n = 50_000
	shuffled := rand.New(rand.NewPCG(1, 2)).Perm(n)
	for name, timeOf := range map[string]func(i int) int{
		"forward":          func(i int) int { return i },
		"backward":         func(i int) int { return n - 1 - i },
		"random":           func(i int) int { return shuffled[i] },
		"sweeps":           func(i int) int { return i%2000*(n/2000) + i/2000 },
		"batches backward": func(i int) int { return n - 2000*(1+i/2000) + i%2000 },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newWorkHead(t)
			h.mustSend(InOrder, "a", Sample{T: n, V: n})
			samples := make([]Sample, n)
			for i := range samples {
				samples[i] = Sample{T: int64(timeOf(i)), V: float64(timeOf(i))}
			}
			for request := range slices.Chunk(samples, 500) {
				h.mustSend(Late, "a", request...)
				h.mustSend(Duplicate, "a", request[0], request[len(request)/2])
			}
			require.Less(t, h.steps/n, 20)

			check := func(chunks []replicas.Chunk) {
				var covered int64
				for _, c := range chunks {
					covered += c.MaxTime - c.MinTime + 1
				}
				require.Less(t, covered, int64(3*n), "reads and cuts must merge only a few overlapping chunks")

				it := replicas.Merge(chunks, 0, n).Iterator(nil)
				for want := range int64(n + 1) {
					require.NotZero(t, it.Next())
					if at, v := it.At(); at != want || v != float64(want) {
						t.Fatalf("got %v at %d, want the sample at %d", v, at, want)
					}
				}
			}
			h.withChunks("a", check)
			h.restart()
			h.withChunks("a", check)
			h.checkpoint()
			h.withChunks("a", check)
		})
	}
}

// A backlog that arrives in order is encoded without waiting for a checkpoint.
func TestOrderedBacklogIsEncoded(t *testing.T) {
	t.Parallel()
	h := newWorkHead(t)
	h.mustSend(InOrder, "a", Sample{T: 1 << 20})
	var backlog []Sample
	for at := range int64(10 * lateBatchSize) {
		backlog = append(backlog, Sample{T: at})
	}
	h.mustSend(Late, "a", backlog...)
	require.LessOrEqual(t, len(h.index.series.get(1).late().within(AllTime())), lateBatchSize)
}

func TestMetricsOfOneLabelSetInReverse(t *testing.T) {
	t.Parallel()
	const n = 8000
	labelsOf := func(metric int, set string) series.LabelBytes {
		return series.FromStrings("__name__", fmt.Sprint("m", metric), "set", set)
	}
	h := newWorkHead(t)
	var app Appender
	app.Begin(t.Context(), h.Head)
	for i := range n { // This assigns the IDs of the metrics.
		app.GetOrCreate(labelsOf(i, "forward"))
	}
	moved := 0
	for i := n - 1; i >= 0; i-- {
		s := app.GetOrCreate(labelsOf(i, "reverse"))
		moved += len(s.set.series) - 1 - slices.Index(s.set.series, s)
		if i%2 == 0 {
			_, err := app.Append(s, &Sample{T: 1})
			require.NoError(t, err)
		}
	}
	require.NoError(t, app.Commit())
	require.Less(t, moved, 100*n)

	h.restart() // It removes the series without samples.
	for i := range n {
		s := h.index.lookup(labelsOf(i, "reverse"))
		require.Equal(t, i%2 == 0, s != nil)
		if s != nil {
			require.Equal(t, fmt.Sprint("m", i), s.Name().Metric)
		}
	}
}

// A chunk pads each histogram to the buckets of all, which must not multiply the cost of one wide histogram.
func TestWideHistogramPadsFewOthers(t *testing.T) {
	t.Parallel()
	const wide = 10_000
	for name, position := range map[string]int64{"first": 0, "last": 99} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newWorkHead(t)
			for at := range int64(100) {
				sample := histogramOf(at, 1, 1)
				if at == position {
					sample = histogramOf(at, wide, 1)
				}
				sample.H.CounterResetHint = histogram.GaugeType
				h.mustSend(InOrder, "a", sample)
			}
			h.withChunks("a", func(chunks []replicas.Chunk) {
				buckets := 0
				for it := replicas.Merge(chunks, 0, 100).Iterator(nil); it.Next() != 0; {
					_, decoded := it.AtHistogram(nil)
					buckets += len(decoded.PositiveBuckets)
				}
				require.Less(t, buckets, 4*wide)
			})
		})
	}
}

// A sample that has been lost with its block must be stored again when it is resent.
func TestResendAfterBlockIsDeleted(t *testing.T) {
	t.Parallel()
	h := newWorkHead(t)
	h.mustSend(InOrder, "a", histogramOf(0, 1000, 0))
	h.cut()
	resend := histogramOf(0, 1, 0)
	h.mustSend(Duplicate, "a", resend)
	h.mustSend(InOrder, "a", Sample{T: 1})
	require.NoError(t, h.DeleteBlock(h.Blocks()[0]))
	h.mustSend(Late, "a", resend)
}

// A histogram with a new bucket makes the encoder rewrite its chunk.
func TestNewBucketInEveryHistogram(t *testing.T) {
	h := newWorkHead(t)
	samples := make([]Sample, 2400)
	for i := range samples {
		samples[i] = Sample{T: int64(i), H: &histogram.Histogram{
			CounterResetHint: histogram.GaugeType, Schema: 8, Count: 1, PositiveBuckets: []int64{1},
			PositiveSpans: []histogram.Span{{Offset: int32(2 * i), Length: 1}},
		}}
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	h.mustSend(InOrder, "x", samples...)
	runtime.ReadMemStats(&after)
	bytesPerSample := int(after.TotalAlloc-before.TotalAlloc) / len(samples)
	require.Less(t, bytesPerSample, 48<<10)
}
