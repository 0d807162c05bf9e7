package thanos

import (
	"flag"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
)

var yearDir = flag.String("year-dir", "", "write a year of 1h blocks to this directory")

// TestWriteYear writes the input of a measurement in benchmarks/results/head.md: the 1h blocks of an HA pair with 25
// metrics of 400 GPUs. Thanos would need 21 billion samples to make them.
func TestWriteYear(t *testing.T) {
	if *yearDir == "" {
		t.Skip("pass -year-dir")
	}
	var all []labels.Labels
	for gpu := range 400 {
		for metric := range 25 {
			all = append(all, labels.FromStrings("__name__", fmt.Sprintf("metric_%02d", metric),
				"UUID", fmt.Sprintf("GPU-%036d", gpu), "gpu", fmt.Sprint(gpu%8), "node", fmt.Sprint("node-", gpu/8)))
		}
	}
	start := time.Date(2025, 11, 6, 0, 0, 0, 0, time.UTC)
	for day := 0; day < 364; day += 14 {
		for _, replica := range []string{"a", "b"} {
			meta := &bucket.Meta{}
			meta.Version = 1
			meta.ULID = ulid.Make()
			meta.MinTime = start.AddDate(0, 0, day).UnixMilli()
			meta.MaxTime = start.AddDate(0, 0, day+14).UnixMilli()
			meta.Thanos.Labels = map[string]string{"cluster": "eu", "prometheus_replica": replica}
			meta.Thanos.Downsample.Resolution = hour
			writeHourlyBlock(t, filepath.Join(*yearDir, meta.ULID.String()), meta, all)
		}
	}
}

const hour = 60 * minute

// storedChunk lets a chunks.Writer write aggregates.
type storedChunk struct {
	chunkenc.Chunk
	data []byte
}

func (c storedChunk) Bytes() []byte             { return c.data }
func (storedChunk) Encoding() chunkenc.Encoding { return aggregateEncoding }

func writeHourlyBlock(t *testing.T, dir string, meta *bucket.Meta, all []labels.Labels) {
	data, err := chunks.NewWriter(filepath.Join(dir, bucket.ChunksDir))
	require.NoError(t, err)
	ix, err := index.NewWriter(t.Context(), filepath.Join(dir, bucket.IndexFile))
	require.NoError(t, err)
	symbols := map[string]bool{}
	for _, ls := range all {
		ls.Range(func(l labels.Label) { symbols[l.Name], symbols[l.Value] = true, true })
	}
	for _, s := range slices.Sorted(maps.Keys(symbols)) {
		require.NoError(t, ix.AddSymbol(s))
	}
	for i, ls := range all {
		var metas []chunks.Meta
		for from := meta.MinTime; from < meta.MaxTime; from += windowsPerChunk * hour {
			c := storedChunk{data: encode(hourlyColumns(i, from))}
			metas = append(metas, chunks.Meta{MinTime: from + hour - 1, MaxTime: from + windowsPerChunk*hour - 1, Chunk: c})
		}
		require.NoError(t, data.WriteChunks(metas...))
		require.NoError(t, ix.AddSeries(storage.SeriesRef(i), ls, metas...))
	}
	require.NoError(t, data.Close())
	require.NoError(t, ix.Close())
	require.NoError(t, bucket.WriteMeta(meta, dir))
}

const windowsPerChunk = 112

// hourlyColumns returns a chunk of series i. Of the 25 metrics, 3 are counters, 10 are constant and 12 are gauges.
func hourlyColumns(i int, from int64) (columns [numAggregates][]promql.FPoint) {
	const count = 120
	metric := i % 25
	rng := rand.New(rand.NewPCG(uint64(i), uint64(from)))
	var total float64
	for w := range int64(windowsPerChunk) {
		start := from + w*hour
		least, most, sum := 1593., 1593., 1593.*count
		switch {
		case metric < 3:
			least = float64(start/hour*1000 + 1)
			most = least + float64(rng.IntN(990))
			sum = math.Round((least + most) / 2 * count)
			total = most
		case metric < 13:
			total = most
		default:
			least, most = float64(rng.IntN(40)), float64(60+rng.IntN(40))
			sum = float64(40*count + rng.IntN(20*count))
			total += float64(2000 + rng.IntN(2000))
		}
		if w == 0 {
			columns[counterAggregate] = []promql.FPoint{{T: start + 4000, F: least}}
		}
		for c, v := range []float64{count, sum, least, most, total} {
			columns[c] = append(columns[c], promql.FPoint{T: start + hour - 1, F: v})
		}
	}
	last := columns[maxAggregate][windowsPerChunk-1]
	columns[counterAggregate] = append(columns[counterAggregate], last)
	return columns
}
