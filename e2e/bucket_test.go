package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestBlocksInTheBucket sends two days of the past, so that blocks are cut and shipped,
// and reads across head, local blocks and bucket. An object that disappears from the bucket is
// uploaded again. Then the test throws the ingester's disk away
// and reads what was shipped from the bucket alone. Once with a folder as the bucket, once
// with an S3 server, of which some answers lack a part.
func TestBlocksInTheBucket(t *testing.T) {
	t.Parallel()
	t.Run("a folder", func(t *testing.T) {
		dir := t.TempDir()
		bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
		require.NoError(t, err)
		testBucket(t, dir, bkt)
	})
	t.Run("S3", func(t *testing.T) {
		s3 := blocktest.NewS3(t)
		config := filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
		s3.TruncateResponses(".parquet", 3) // a reader asks again for what it lacks
		testBucket(t, t.TempDir(), s3.Client, "--objstore.config-file="+config)
		require.Zero(t, s3.PendingTruncations(".parquet"))
	})
}

func testBucket(t *testing.T, dir string, bkt *bucket.Client, args ...string) {
	args = append(args, "--ingester.maintenance-interval=200ms")
	varve := startVarve(t, dir, args...)
	const (
		step   = time.Minute
		steps  = 2 * 24 * 60
		series = 5
	)
	begin := time.Now().Add(-steps * step).Truncate(time.Minute)
	for from := 0; from < steps; from += 120 {
		varve.takes(remotewrite.Protocol1, history(series, begin, step, from, from+120))
	}
	check := func(when string, from, to time.Duration) {
		t.Helper()
		n := int((to - from) / step)
		got := varve.instant(fmt.Sprintf(`count_over_time(history[%ds])`, int((to-from).Seconds())), begin.Add(to))
		require.Len(t, got, series, when)
		for _, p := range got {
			require.Equal(t, fmt.Sprintf(`"%d"`, n), string(p.Value[1]), "%s: %v", when, p.Metric)
		}
		got = varve.instant(fmt.Sprintf(`sum_over_time(history[%ds])`, int((to-from).Seconds())), begin.Add(to))
		for _, p := range got {
			require.Equal(t, fmt.Sprintf(`"%d"`, sumBetween(from, to, step)), string(p.Value[1]), "%s: %v", when, p.Metric)
		}
	}
	const all = (steps - 1) * step
	check("just written", 0, all)
	waitFor(t, "blocks are uploaded", func() bool {
		cut := metric(t, varve, "prometheus_tsdb_head_min_time") >= float64(begin.Add(42*time.Hour).UnixMilli())
		return cut && metric(t, varve, "varve_ingester_blocks_pending_upload") == 0
	})
	for hours := 1; hours < 47; hours += 5 { // across every seam
		check("across seams", time.Duration(hours)*time.Hour-30*time.Minute, time.Duration(hours)*time.Hour+90*time.Minute)
	}
	check("with blocks", 0, all)
	varve.interrupt()

	written, err := catalog.List(t.Context(), bkt, "anonymous", nil)
	require.NoError(t, err)
	require.NoError(t, bkt.Delete(t.Context(), written[3].Objects("anonymous")[1]))
	varve = startVarve(t, dir, args...)
	waitFor(t, "what has disappeared is uploaded again", func() bool {
		vanished := metric(t, varve, "varve_ingester_shipper_missing_blocks_total") > 0
		return vanished && metric(t, varve, "varve_ingester_blocks_pending_upload") == 0
	})
	varve.interrupt()

	require.NoError(t, os.RemoveAll(filepath.Join(dir, "ingester")))
	varve = startVarve(t, dir, args...)
	check("from the bucket alone", 0, 42*time.Hour)
	require.Zero(t, metric(t, varve, "varve_bucket_store_corruptions_total"))
	varve.interrupt()
}

// history is a request with the values from..to-1 of n series, a value a step.
func history(n int, begin time.Time, step time.Duration, from, to int) []byte {
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for g := range n {
		e.Series(series.FromStrings("__name__", "history", "g", fmt.Sprint(g)))
		for k := from; k < to; k++ {
			e.Sample(0, begin.Add(time.Duration(k)*step).UnixMilli(), float64(k))
		}
	}
	return e.Snappy()
}

// sumBetween is the sum of the values in (from, to], value k standing at k*step.
func sumBetween(from, to, step time.Duration) int {
	sum := 0
	for k := int(from/step) + 1; k <= int(to/step); k++ {
		sum += k
	}
	return sum
}
