package compactor

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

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
	return newBudgetedEnv(t, series)
}

// newBudgetedEnv uploads series as daily blocks.
// Unlike in most tests, the compactor may omit metrics from aggregates to stay within a size budget. Such a block is
// Partial.
func newBudgetedEnv(t *testing.T, series []realdata.Series) *testEnv {
	dir, err := realdata.WriteBlock(t.Context(), t.TempDir(), series)
	require.NoError(t, err)
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	env := &testEnv{t: t, bucket: newMemBucket(), budgeted: true}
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

func TestDownsamplingBudget(t *testing.T) {
	for _, dataset := range []string{"dcgm-10m", "hpc", "node-10m"} {
		for _, seconds := range []time.Duration{15, 30, 60, 300, 600} {
			interval := seconds * time.Second
			t.Run(fmt.Sprint(dataset, "/", interval), func(t *testing.T) {
				inFastSuite := dataset == "dcgm-10m" && (seconds == 15 || seconds == 300)
				if testing.Short() && !inFastSuite {
					t.Skip("the fast suite has one dataset, with and without 5m aggregates")
				}
				env := newRealEnv(t, dataset, interval)
				env.compactAt(env.newCompactor(afterWait), afterWait)
				day := env.liveBlocks()[0]
				fine := env.downsampledAt(hour / 12)
				coarse := env.downsampledAt(hour)
				raw := float64(env.storedBytes(day))
				ratio := 1 + float64(env.storedBytes(fine, coarse))/raw
				t.Logf("raw %.2f B/sample, all resolutions %.2f times that; of %d metrics, 5m has %d and 1h has %d (%.2f)",
					raw/float64(day.Samples), ratio, len(day.MetricNames()), len(fine.MetricNames()),
					len(coarse.MetricNames()), float64(env.storedBytes(coarse))/raw)
				env.requireNoOrphans()
				// Aggregates may add half the raw size if samples are less than 25 seconds apart, and otherwise all of
				// it.
				if interval == 15*time.Second {
					require.LessOrEqual(t, ratio, 1.5)
				}
				require.LessOrEqual(t, ratio, 2.)
				// At 1h, build.PlanWithinBudget keeps a metric whatever it costs if it has 40 samples per row and
				// 250,000 a day. That any smaller metrics of these datasets fit too is an empirical result.
				if interval <= time.Minute && dataset != "node-10m" { // A single node is fast to scan anyway.
					require.False(t, coarse.Partial(), "long queries need the 1h resolution")
				}
				if interval >= 5*time.Minute {
					require.Empty(t, fine.Data, "5m aggregates would save no rows")
				}
			})
		}
	}
}

// Raw samples expire only if the resolutions that replace them take less space, and the preview says the same.
func TestRetentionOfOmittedMetrics(t *testing.T) {
	for _, c := range []struct {
		interval time.Duration
		rule     string
		expires  bool
	}{
		{15 * time.Second, `{} raw 1d, downsampled 1y`, true},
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
