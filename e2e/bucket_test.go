package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestBlockUpload backfills two days so that the ingester cuts and uploads blocks, and queries across the head, local
// TSDB blocks and the bucket. It then checks that an object deleted from the bucket is uploaded again, and that the
// uploaded data is still queryable after the ingester's disk is wiped.
func TestBlockUpload(t *testing.T) {
	t.Parallel()
	t.Run("filesystem", func(t *testing.T) {
		skipIfShort(t)
		dir := t.TempDir()
		bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
		require.NoError(t, err)
		testBlockUpload(t, dir, bkt)
	})
	t.Run("S3", func(t *testing.T) {
		s3 := blocktest.NewS3(t)
		config := filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
		s3.TruncateResponses(".parquet", 3) // Readers must retry truncated responses.
		testBlockUpload(t, t.TempDir(), s3.Client, "--objstore.config-file="+config)
		require.Zero(t, s3.PendingTruncations())
	})
}

func testBlockUpload(t *testing.T, dir string, bkt *bucket.Client, args ...string) {
	args = append(args, "--ingester.maintenance-interval=200ms")
	varve := startVarve(t, dir, args...)
	const (
		step   = time.Minute
		steps  = 2 * 24 * 60
		series = 5
	)
	start := time.Now().Add(-steps * step).Truncate(time.Minute)
	for from := 0; from < steps; from += 120 {
		varve.writeWithRetry(remotewrite.Protocol1, historyRequest(series, start, step, from, from+120))
	}
	check := func(when string, from, to time.Duration) {
		t.Helper()
		n := int((to - from) / step)
		got := varve.instant(fmt.Sprintf(`count_over_time(history[%ds])`, int((to-from).Seconds())), start.Add(to))
		require.Len(t, got, series, when)
		for _, p := range got {
			require.Equal(t, fmt.Sprintf(`"%d"`, n), string(p.Value[1]), "%s: %v", when, p.Metric)
		}
		got = varve.instant(fmt.Sprintf(`sum_over_time(history[%ds])`, int((to-from).Seconds())), start.Add(to))
		for _, p := range got {
			require.Equal(t, fmt.Sprintf(`"%d"`, sumBetween(from, to, step)), string(p.Value[1]), "%s: %v", when, p.Metric)
		}
	}
	const total = (steps - 1) * step
	check("after writing", 0, total)
	// The head keeps the newest few of the 48 hours, so the test expects only the first 42 in the bucket.
	waitFor(t, "blocks are uploaded", func() bool {
		minTime := metricValue(t, varve, "varve_ingester_head_min_timestamp_seconds")
		cut := minTime >= float64(start.Add(42*time.Hour).Unix())
		return cut && metricValue(t, varve, "varve_ingester_blocks_pending_upload") == 0
	})
	for at := time.Hour; at < 47*time.Hour; at += 5 * time.Hour {
		check("across block boundaries", at-30*time.Minute, at+90*time.Minute)
	}
	check("after uploading", 0, total)
	varve.interrupt()

	written, err := catalogtest.Raw(t.Context(), bkt, "anonymous")
	require.NoError(t, err)
	// Delete a file of an arbitrary block. The ingester still has the block on its disk, and can upload it again.
	// Objects lists the series table first, so index 1 is a data file.
	require.NoError(t, bkt.Delete(t.Context(), written[3].Objects("anonymous")[1]))
	varve = startVarve(t, dir, args...)
	waitFor(t, "the deleted object is uploaded again", func() bool {
		detected := metricValue(t, varve, "varve_ingester_shipper_missing_blocks_total") > 0
		return detected && metricValue(t, varve, "varve_ingester_blocks_pending_upload") == 0
	})
	varve.interrupt()

	require.NoError(t, os.RemoveAll(filepath.Join(dir, "ingester")))
	varve = startVarve(t, dir, args...)
	check("from the bucket only", 0, 42*time.Hour)
	require.Zero(t, metricValue(t, varve, "varve_bucket_store_corruptions_total"))
	varve.interrupt()
}

// historyRequest encodes a remote write 1.0 request for n series named "history". For each k in [from, to), every
// series has the value k at start+k*step.
func historyRequest(n int, start time.Time, step time.Duration, from, to int) []byte {
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for g := range n {
		e.Series(series.FromStrings("__name__", "history", "g", fmt.Sprint(g), "node", fmt.Sprint("n", g)))
		for k := from; k < to; k++ {
			e.Sample(0, start.Add(time.Duration(k)*step).UnixMilli(), float64(k))
		}
	}
	return e.Snappy()
}

// countHistory queries the total number of samples that historyRequest wrote for steps [0, steps).
func (s *server) countHistory(start time.Time, step time.Duration, steps int) apiResponse {
	s.t.Helper()
	span := time.Duration(steps) * step
	return s.query(fmt.Sprintf("sum(count_over_time(history[%ds]))", int(span.Seconds())), start.Add(span-step))
}

// sumBetween returns the sum of the values that historyRequest writes to one series in (start+from, start+to].
func sumBetween(from, to, step time.Duration) int {
	sum := 0
	for k := int(from/step) + 1; k <= int(to/step); k++ {
		sum += k
	}
	return sum
}
