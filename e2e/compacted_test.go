package e2e

import (
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// TestScansOfCompactedBlocks writes samples from three days ago until now, and checks that query results do not
// change when compaction lets scans read the blocks directly, or after a restart.
func TestScansOfCompactedBlocks(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	t.Run("filesystem", func(t *testing.T) { testCompactedScans(t) })
	t.Run("S3", func(t *testing.T) {
		config := filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, blocktest.NewS3(t).Config, 0o600))
		testCompactedScans(t, "--objstore.config-file="+config)
	})
	t.Run("unreliable S3", func(t *testing.T) {
		s3 := blocktest.NewS3(t)
		config := filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
		verify := injectReadFaults(t, s3)
		testCompactedScans(t, "--objstore.config-file="+config)
		verify()
	})
}

// injectReadFaults makes one in four Parquet range reads fail with an error, a stall or a flipped bit, and truncates
// some responses. The returned function checks that every kind of fault was injected.
func injectReadFaults(t *testing.T, s3 *blocktest.S3) (verify func()) {
	const bypass = "X-Bypass-Faults"
	var reads, errors, stalls, flips atomic.Int64
	s3.TruncateResponses(".parquet", 5)
	s3.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Header.Get("Range") == "" || !strings.HasSuffix(r.URL.Path, ".parquet") || r.Header.Get(bypass) != "" {
			return false
		}
		switch reads.Add(1) % 12 {
		case 2:
			errors.Add(1)
			http.Error(w, "Slow Down", http.StatusServiceUnavailable)
		case 5:
			stalls.Add(1)
			<-r.Context().Done() // Stall until the client gives up.
		case 8:
			flips.Add(1)
			rec := httptest.NewRecorder()
			r = r.Clone(r.Context())
			r.Header.Set(bypass, "yes")
			s3.ServeHTTP(rec, r)
			maps.Copy(w.Header(), rec.Header())
			w.WriteHeader(rec.Code)
			body := rec.Body.Bytes()
			if len(body) > 0 {
				body[len(body)/2] ^= 4
			}
			_, _ = w.Write(body)
		default:
			return false
		}
		return true
	})
	return func() {
		t.Logf("%d reads, %d errors, %d stalls, %d bit flips", reads.Load(), errors.Load(), stalls.Load(), flips.Load())
		require.Positive(t, errors.Load())
		require.Positive(t, stalls.Load())
		require.Positive(t, flips.Load())
		require.Zero(t, s3.PendingTruncations())
	}
}

func testCompactedScans(t *testing.T, args ...string) {
	const (
		days   = 3
		step   = 5 * time.Minute
		series = 7
	)
	dir := t.TempDir()
	args = append(args, "--ingester.maintenance-interval=200ms", "--ingester.visible-after=2s",
		"--bucket-store.sync-interval=500ms", "--compactor.interval=500ms", "--compactor.wait-period=1s")
	varve := startVarve(t, dir, args...)
	now := time.Now()
	start := now.UTC().Truncate(24*time.Hour).AddDate(0, 0, -days)
	steps := int(now.Sub(start) / step)
	for from := 0; from < steps; from += 72 {
		varve.writeWithRetry(remotewrite.Protocol1, historyRequest(series, start, step, from, min(from+72, steps)))
	}
	queries := []url.Values{}
	for _, query := range []string{
		`sum(sum_over_time(history[1h]))`,
		`history{g="3"}`,
		`count by (g) (history)`,
		`avg_over_time(history{g=~"1|2"}[6h])`,
		`sum without (g) (increase(history[1d]))`,
		`max(max_over_time(history[1d]) - min_over_time(history[1d]))`,
		`quantile_over_time(0.5, history{g="0"}[5h])`,
		`history offset 1d - history`,
	} {
		queries = append(queries, url.Values{
			"query": {query}, "start": {fmt.Sprint(start.Unix())}, "end": {fmt.Sprint(now.Unix())}, "step": {"3600"},
		})
	}
	runQueries := func() (results []string) {
		for _, q := range queries {
			resp := varve.get("/api/v1/query_range", q)
			require.Equal(t, "success", resp.Status, "%s: %s", q, resp.Error)
			require.Empty(t, resp.Warnings)
			results = append(results, string(resp.Data))
		}
		return results
	}
	want := runQueries()
	// A scan counts under the most compact data that it reads: "raw" for raw blocks, as opposed to "recent".
	scans := func() float64 { return metricValue(t, varve, `varve_query_scans_total{source="raw"}`) }
	waitFor(t, "scans read compacted blocks", func() bool {
		before := scans()
		require.Equal(t, want, runQueries())
		return scans()-before >= float64(len(queries))
	})

	varve.interrupt()
	varve = startVarve(t, dir, args...)
	require.Equal(t, want, runQueries())
	waitFor(t, "scans read compacted blocks after a restart", func() bool {
		require.Equal(t, want, runQueries())
		return scans() > 0
	})

	// Pages that are cached in memory do not count as read, so restart again.
	varve.interrupt()
	varve = startVarve(t, dir, args...)
	q := queries[0]
	q.Set("stats", "all")
	var data struct {
		Stats struct {
			Samples map[string]any
			Blocks  struct{ BucketRequests, BucketBytes, CacheBytes int64 }
		}
	}
	waitFor(t, "the statistics show bytes read from blocks", func() bool {
		mustUnmarshal(t, varve.get("/api/v1/query_range", q).Data, &data)
		return data.Stats.Blocks.BucketBytes+data.Stats.Blocks.CacheBytes > 0
	})
	require.NotEmpty(t, data.Stats.Samples)
	varve.interrupt()
}
