package compactor

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
)

// newRealEnv uploads up to one day of a real dataset, with its values moved to the given scrape interval.
func newRealEnv(t *testing.T, dataset string, interval time.Duration) *testEnv {
	series, err := realdata.Load(dataset)
	require.NoError(t, err)
	for _, s := range series {
		for i := range s.Times {
			s.Times[i] = testDay.UnixMilli() + int64(i)*interval.Milliseconds()
		}
	}
	series = realdata.Between(series, testDay.UnixMilli(), testDay.UnixMilli()+24*hour)
	return newEnvOf(t, series)
}

// newEnvOf uploads series as daily blocks.
func newEnvOf(t *testing.T, series []realdata.Series) *testEnv {
	dir, err := realdata.WriteBlock(t.Context(), t.TempDir(), series)
	require.NoError(t, err)
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	env := &testEnv{t: t, bucket: newMemBucket()}
	shipper := build.Shipper{Ranges: block.Ranges(2 * hour)}
	_, err = shipper.Upload(t.Context(), catalog.New(env.bucket), tenant, t.TempDir(), b)
	require.NoError(t, err)
	return env
}

// storedBytes returns the size of the blocks' objects, including manifests.
func (env *testEnv) storedBytes(blocks ...*block.Manifest) (sum int64) {
	for name := range objectNames(tenant, blocks) {
		attrs, err := env.bucket.Attributes(env.t.Context(), name)
		require.NoError(env.t, err)
		sum += attrs.Size
	}
	return sum
}

// downsampledAt returns the current block of a resolution, in an environment with one day.
func (env *testEnv) downsampledAt(resolution int64) *block.Manifest {
	blocks := retainedDownsampled(env.downsampledBlocks())
	return blocks[slices.IndexFunc(blocks, func(m *block.Manifest) bool { return m.Resolution == resolution })]
}

// requireNoOrphans checks that every Parquet file in the bucket belongs to a block.
func (env *testEnv) requireNoOrphans() {
	l, err := catalogtest.Load(env.t.Context(), env.bucket, tenant)
	require.NoError(env.t, err)
	known := objectNames(tenant, l.All())
	require.NoError(env.t, env.bucket.Iter(env.t.Context(), "", func(name string) error {
		require.True(env.t, known[name] || !strings.HasSuffix(name, ".parquet"), "%s belongs to no block", name)
		return nil
	}, objstore.WithRecursiveIter()))
}

// While raw samples exist, a day has no 5m aggregates, and has 1h aggregates unless those would be larger.
func TestDownsamplingOfRecordedData(t *testing.T) {
	for _, dataset := range []string{"dcgm-10m", "hpc", "node-10m"} {
		for _, seconds := range []time.Duration{15, 30, 60, 300, 600} {
			interval := seconds * time.Second
			t.Run(fmt.Sprint(dataset, "/", interval), func(t *testing.T) {
				inFastSuite := dataset == "dcgm-10m" && (seconds == 15 || seconds == 600)
				if testing.Short() && !inFastSuite {
					t.Skip("the fast suite has one dataset, with and without 1h aggregates")
				}
				env := newRealEnv(t, dataset, interval)
				env.compactAt(env.newCompactor(afterWait), afterWait)
				day := env.liveBlocks()[0]
				fine := env.downsampledAt(hour / 12)
				coarse := env.downsampledAt(hour)
				raw := float64(env.storedBytes(day))
				t.Logf("raw %.2f B/sample, all resolutions %.2f times that",
					raw/float64(day.Samples), 1+float64(env.storedBytes(fine, coarse))/raw)
				env.requireNoOrphans()

				require.True(t, fine.OmitsAll())
				require.Positive(t, fine.OmittedBytes, "only that marks the block as partial")
				require.Zero(t, fine.LabelSets, "no metric has enough series for a projection")
				if interval > 5*time.Minute {
					require.True(t, coarse.OmitsAll())
					return
				}
				require.False(t, coarse.Partial(), "long queries need the 1h resolution")
				require.Equal(t, day.Samples, coarse.Samples)
			})
		}
	}
}

// seriesShape describes a number of series of a metric, which start evenly spread over the day.
type seriesShape struct {
	metric             string
	series             int
	interval, lifetime time.Duration
}

func newEnvOfShapes(t *testing.T, shapes ...seriesShape) *testEnv {
	rng := rand.New(rand.NewPCG(1, 2)) // Noise does not compress, so sizes follow the number of samples.
	var all []realdata.Series
	for _, shape := range shapes {
		for i := range shape.series {
			s := realdata.Series{Labels: labels.FromStrings("__name__", shape.metric, "pod", fmt.Sprint(i))}
			start := (24*time.Hour - shape.lifetime) / time.Duration(shape.series) * time.Duration(i)
			for age := time.Second; age < shape.lifetime; age += shape.interval {
				s.Times = append(s.Times, testDay.Add(start+age).UnixMilli())
				s.Values = append(s.Values, float64(rng.IntN(1<<20)))
			}
			all = append(all, s)
		}
	}
	return newEnvOf(t, all)
}

func TestOnlySparseDaysLackHourlyAggregates(t *testing.T) {
	dense := seriesShape{metric: "dense", series: 8, interval: 30 * time.Second, lifetime: 24 * time.Hour}
	sparse := seriesShape{metric: "sparse", series: 50, interval: 10 * time.Minute, lifetime: 24 * time.Hour}
	few := seriesShape{metric: "few", series: 5, interval: 10 * time.Minute, lifetime: 24 * time.Hour}
	// These have fewer samples each than the sparse ones.
	shortLived := seriesShape{metric: "pods", series: 1100, interval: 30 * time.Second, lifetime: 20 * time.Minute}
	for _, c := range []struct {
		name        string
		shapes      []seriesShape
		wantSkipped bool
	}{
		{name: "sparse series", shapes: []seriesShape{sparse}, wantSkipped: true},
		{name: "a few sparse series", shapes: []seriesShape{few}},
		{name: "short-lived series", shapes: []seriesShape{shortLived}},
		{name: "dense series among sparse ones", shapes: []seriesShape{dense, sparse}},
	} {
		t.Run(c.name, func(t *testing.T) {
			env := newEnvOfShapes(t, c.shapes...)
			env.compactAt(env.newCompactor(afterWait), afterWait)
			require.Equal(t, c.wantSkipped, env.downsampledAt(hour).Partial())
		})
	}
}

// A day's projection has only the large metrics, and loses the series that expire.
func TestDayWithOnlyAProjection(t *testing.T) {
	large := seriesShape{metric: "large", series: 1001, interval: time.Minute, lifetime: 20 * time.Minute}
	small := seriesShape{metric: "small", series: 999, interval: time.Minute, lifetime: 20 * time.Minute}
	env := newEnvOfShapes(t, large, small)
	compactor := env.newCompactor(afterWait)
	env.compactAt(compactor, afterWait)
	fine := env.downsampledAt(hour / 12)
	require.True(t, fine.OmitsAll())
	require.Equal(t, []string{"large"}, fine.Projection.Metrics.Names())

	rules, err := retention.Parse([]string{`{pod="1000"} raw 1d, downsampled 1d`})
	require.NoError(t, err)
	compactor.opts.Retention = retention.Fixed(rules)
	env.compactAt(compactor, afterWait)
	env.compactAt(compactor, afterWait.AddDate(0, 0, 8)) // Pass the undo window.
	require.Equal(t, 1999, env.liveBlocks()[0].Series)
	fine = env.downsampledAt(hour / 12)
	require.True(t, fine.OmitsAll())

	objects, err := rangecache.New(rangecache.Config{}, env.bucket, nil, nil)
	require.NoError(t, err)
	defer objects.Close()
	stored := *fine
	stored.Expired = nil // The filter would hide a series that is still in the file.
	vectors, err := scan.NewReader(objects, 1<<20, nil).Vectors(t.Context(), scan.VectorRequest{
		Tenant: tenant, Metric: "large", Selectors: [][]*labels.Matcher{block.MetricSelector("large")}, Block: &stored,
	})
	require.NoError(t, err)
	defer vectors.Close()
	require.Equal(t, 1000, vectors.Len())
}

// Raw samples expire only if the resolutions that replace them take less space, and the preview says the same.
func TestRetentionOfOmittedMetrics(t *testing.T) {
	for _, c := range []struct {
		interval time.Duration
		rule     string
		expires  bool
	}{
		{15 * time.Second, `{} raw 1d, downsampled 1y`, true},
		{30 * time.Second, `{} raw 1d, downsampled 1y`, true},
		{2 * time.Minute, `{} raw 1d, downsampled 1y`, false},
		// Expiry needs complete aggregates of all metrics, which would add more than the samples of one metric free.
		{15 * time.Second, `{__name__="cpu_load"} raw 1d, downsampled 1y`, false},
		// With at most one sample per 5m interval, aggregates are larger than the samples.
		{5 * time.Minute, `{} raw 1d, downsampled 1y`, false},
		{30 * time.Minute, `{} raw 1d, downsampled 1y`, false},
		// The aggregates have expired too, so nothing has to replace the samples.
		{30 * time.Minute, `{} raw 1d, downsampled 2d`, true},
	} {
		t.Run(fmt.Sprint(c.interval, " ", c.rule), func(t *testing.T) {
			env := newRealEnv(t, "hpc", c.interval)
			compactor := env.newCompactor(afterWait)
			env.compactAt(compactor, afterWait)
			day := env.liveBlocks()[0]
			require.True(t, env.downsampledAt(hour/12).Partial())
			before := env.storedBytes(day, env.downsampledAt(hour/12), env.downsampledAt(hour))

			rules, err := retention.Parse([]string{c.rule})
			require.NoError(t, err)
			compactor.opts.Retention = retention.Fixed(rules)
			require.Equal(t, c.expires, env.previewExpiresRaw(rules, afterWait))
			env.compactAt(compactor, afterWait)
			// Pass the undo window of 7 days, which the previous run has begun.
			env.compactAt(compactor, afterWait.AddDate(0, 0, 8))
			raw := env.liveBlocks()[0]
			fine := env.downsampledAt(hour / 12)
			coarse := env.downsampledAt(hour)
			require.LessOrEqual(t, env.storedBytes(raw, fine, coarse), before+1000, "only manifests may grow")
			if !c.expires {
				require.Equal(t, day.Name(), raw.Name())
				return
			}
			require.Empty(t, raw.Data)
			if strings.HasSuffix(c.rule, "downsampled 1y") {
				require.Equal(t, day.Samples, fine.Samples, "the aggregates must represent every sample")
				require.Equal(t, day.Samples, coarse.Samples, "the aggregates must represent every sample")
			}
		})
	}
}

// The cost of the aggregates is estimated from the series that remain, and not from those that the day once had.
func TestRetentionAfterMostSeriesHaveExpired(t *testing.T) {
	shape := seriesShape{metric: "dropped", series: 600, interval: 30 * time.Second, lifetime: 24 * time.Hour}
	kept := shape
	kept.metric = "kept"
	kept.series = 60
	env := newEnvOfShapes(t, shape, kept)
	compactor := env.newCompactor(afterWait)
	env.compactAt(compactor, afterWait)

	rules, err := retention.Parse([]string{`{__name__="dropped"} raw 1d`, `{} raw 30d, downsampled 2y`})
	require.NoError(t, err)
	compactor.opts.Retention = retention.Fixed(rules)
	for _, days := range []int{0, 8, 31, 39} { // Each rule takes effect, and then its undo window passes.
		env.compactAt(compactor, afterWait.AddDate(0, 0, days))
	}
	require.Empty(t, env.liveBlocks()[0].Data)
	require.EqualValues(t, kept.series*2880, env.downsampledAt(hour/12).Samples)
}

func (env *testEnv) previewExpiresRaw(rules retention.Rules, now time.Time) bool {
	inv, err := inventory.Load(env.t.Context(), catalog.New(env.bucket), tenant, nil)
	require.NoError(env.t, err)
	objects, err := rangecache.New(rangecache.Config{}, env.bucket, nil, nil)
	require.NoError(env.t, err)
	defer objects.Close()
	rows, keptDays, err := inv.Expired(env.t.Context(), scan.NewReader(objects, 1<<20, nil), rules, nil, 0, now)
	require.NoError(env.t, err)
	expires := slices.ContainsFunc(rows, func(e inventory.Expiry) bool { return e.Resolution == inventory.Raw })
	require.Equal(env.t, !expires, keptDays == 1, "the preview must report raw samples that stay past their period")
	return expires
}
