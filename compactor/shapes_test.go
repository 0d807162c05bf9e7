package compactor

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// Shipping, compacting, downsampling and reading a day must allocate memory in proportion to the labels present,
// however they are distributed. A cost per series and label name, or per series and metric, would exceed the limits.
func TestShapes(t *testing.T) {
	for _, tc := range []struct {
		name   string
		series int
		labels func(i, hour int) []string
	}{
		{"distinct label names", 1700, func(i, _ int) []string {
			ls := []string{"__name__", "x"}
			for k := range 20 {
				ls = append(ls, fmt.Sprintf("l%d_%d", i, k), "v")
			}
			return ls
		}},
		{"many metrics", 15_000, func(i, _ int) []string {
			return []string{"__name__", fmt.Sprint("m", i), "id", fmt.Sprint(i)}
		}},
		{"long values", 500, func(i, _ int) []string {
			return []string{"__name__", "x", "id", strings.Repeat("v", 8000) + fmt.Sprint(i)}
		}},
		{"one metric with churn", 5000, func(i, hour int) []string {
			return []string{"__name__", "x", "id", fmt.Sprint(i, "-", hour)}
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			bkt, err := bucket.OpenDir(t.TempDir())
			require.NoError(t, err)
			env := &testEnv{t: t, bucket: bkt}
			want := map[string]int{}
			wantNames := map[string]bool{}
			var dirs []string
			b := labels.NewScratchBuilder(0)
			for _, hour := range []int{1, 3} {
				dirs = append(dirs, blocktest.Write(t, func(app storage.AppenderV2) {
					for i := range tc.series {
						b.Reset()
						for pair := range slices.Chunk(tc.labels(i, hour), 2) {
							b.Add(pair[0], pair[1])
						}
						b.Sort()
						ls := b.Labels()
						ts := testDay.Add(time.Duration(hour) * time.Hour)
						_, err := app.Append(0, ls, 0, ts.UnixMilli(), float64(i), nil, nil, storage.AppendV2Options{})
						require.NoError(t, err)
						want[ls.String()]++
						ls.Range(func(l labels.Label) { wantNames[l.Name] = true })
					}
				}))
			}

			start := allocatedMiB()
			for _, dir := range dirs {
				buildtest.Upload(t, bkt, tenant, dir)
			}
			env.compactAt(env.newCompactor(afterWait), afterWait)
			require.Len(t, env.downsampledBlocks(), 2) // 5m and 1h.
			compacted := allocatedMiB()
			got, names := readWithMasks(t, env)
			writing := compacted - start
			reading := allocatedMiB() - compacted
			t.Logf("allocated %d MiB to write and %d MiB to read", writing, reading)

			require.Equal(t, want, got)
			require.Len(t, names, len(wantNames))
			if os.Getenv("VARVE_RACE") == "" { // The race detector makes sync.Pool drop items.
				// These are rough ceilings, not derived ones. For scale, 8 bytes per series and metric would take 1,700
				// MiB with "many metrics", and 8 per series and name 440 MiB with "distinct label names".
				require.Less(t, writing, 1200)
				require.Less(t, reading, 150)
			}
		})
	}
}

func allocatedMiB() int {
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int(stats.TotalAlloc >> 20)
}

// readWithMasks returns the sample count of each series in the daily block, and its label names. It applies a retention
// filter and a tombstone that match nothing.
func readWithMasks(t *testing.T, env *testEnv) (samples map[string]int, names []string) {
	all := labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+")
	nothing := block.Selector{all, labels.MustNewMatcher(labels.MatchEqual, "id", "none")}
	tombstone := &block.Tombstone{
		From: minTime, To: maxTime, Series: []block.Selector{nothing}, State: block.TombstonePending,
	}
	day := env.dailyBlock().Without(block.Filter{{Series: nothing, Hidden: true}})
	objects, err := rangecache.New(rangecache.Config{}, env.bucket, nil, nil)
	require.NoError(t, err)
	defer objects.Close()
	blocks := block.AttachTombstones([]*block.Manifest{day}, []*block.Tombstone{tombstone})
	require.NotEmpty(t, blocks[0].Tombstones())
	src := scan.Blocks{Reader: scan.NewReader(objects, 256<<20, nil), Ranges: scan.FullRanges(blocks)}
	names, _, err = src.Labels(t.Context(), scantest.Request(tenant, minTime, maxTime), "")
	require.NoError(t, err)
	samples = map[string]int{}
	set, err := scantest.Select(t.Context(), src, scantest.Request(tenant, minTime, maxTime, all))
	require.NoError(t, err)
	for _, s := range set {
		for it := s.Iterator(nil); it.Next() != chunkenc.ValNone; {
			samples[s.Labels().String()]++
		}
	}
	return samples, names
}
