package e2e

import (
	"encoding/json"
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

// TestFinishedDaysAreReadAsColumns sends three days of the past and the present. When the days are there as columns, all
// answers are the same as before, also after late samples, and with a bucket elsewhere.
func TestFinishedDaysAreReadAsColumns(t *testing.T) {
	t.Parallel()
	t.Run("a folder", func(t *testing.T) { testColumns(t) })
	t.Run("S3", func(t *testing.T) {
		config := filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, blocktest.NewS3(t).Config, 0o600))
		testColumns(t, "--objstore.config-file="+config)
	})
	t.Run("an S3 that fails", func(t *testing.T) {
		s3, config := blocktest.NewS3(t), filepath.Join(t.TempDir(), "bucket.yml")
		require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
		done := misbehave(t, s3)
		testColumns(t, "--objstore.config-file="+config)
		done()
	})
}

// misbehave lets a server fail at one of four reads of queriers, which read by ranges: with an error, without an answer, with a part of it, or
// with another bit in it. What is returned tells whether each of these has happened.
func misbehave(t *testing.T, s3 *blocktest.S3) (done func()) {
	const again = "X-Again"
	var reads, errors, stalls, flips atomic.Int64
	s3.TruncateResponses(".parquet", 5)
	s3.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Header.Get("Range") == "" || !strings.HasSuffix(r.URL.Path, ".parquet") || r.Header.Get(again) != "" {
			return false
		}
		switch reads.Add(1) % 12 {
		case 2:
			errors.Add(1)
			http.Error(w, "Slow Down", http.StatusServiceUnavailable)
		case 5:
			stalls.Add(1)
			<-r.Context().Done() // nobody waits for it any more
		case 8:
			flips.Add(1)
			whole := httptest.NewRecorder()
			r = r.Clone(r.Context())
			r.Header.Set(again, "yes")
			s3.ServeHTTP(whole, r)
			maps.Copy(w.Header(), whole.Header())
			w.WriteHeader(whole.Code)
			body := whole.Body.Bytes()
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
		t.Logf("%d reads, %d errors, %d stalls, %d flipped bits", reads.Load(), errors.Load(), stalls.Load(), flips.Load())
		require.Positive(t, errors.Load()*stalls.Load()*flips.Load())
		require.Zero(t, s3.PendingTruncations(".parquet"))
	}
}

func testColumns(t *testing.T, args ...string) {
	const (
		days   = 3
		step   = 5 * time.Minute
		series = 7
	)
	dir := t.TempDir()
	args = append(args, "--ingester.maintenance-interval=200ms", "--ingester.visible-after=2s", "--bucket-store.sync-interval=500ms",
		"--compactor.interval=500ms", "--compactor.wait-period=1s")
	varve := startVarve(t, dir, args...)
	now := time.Now()
	begin := now.UTC().Truncate(24*time.Hour).AddDate(0, 0, -days)
	steps := int(now.Sub(begin) / step)
	for from := 0; from < steps; from += 72 {
		varve.takes(remotewrite.Protocol1, history(series, begin, step, from, min(from+72, steps)))
	}
	queries := []url.Values{}
	for _, query := range []string{
		`sum(sum_over_time(history[1h]))`, `history{g="3"}`, `count by (g) (history)`, `avg_over_time(history{g=~"1|2"}[6h])`, `sum without (g) (increase(history[1d]))`,
		`max(max_over_time(history[1d]) - min_over_time(history[1d]))`, `quantile_over_time(0.5, history{g="0"}[5h])`, `history offset 1d - history`,
	} {
		queries = append(queries, url.Values{"query": {query}, "start": {fmt.Sprint(begin.Unix())}, "end": {fmt.Sprint(now.Unix())}, "step": {"3600"}})
	}
	ask := func() (answers []string) {
		for _, q := range queries {
			a := varve.get("/api/v1/query_range", q)
			require.Equal(t, "success", a.Status, "%s: %s", q, a.Error)
			require.Empty(t, a.Warnings)
			var data json.RawMessage
			mustUnmarshal(t, a.Data, &data)
			answers = append(answers, string(data))
		}
		return answers
	}
	want := ask()
	fromColumns := func() float64 { return metric(t, varve, `varve_query_pushdowns_total{source="raw"}`) }
	waitFor(t, "queries read columns", func() bool {
		before := fromColumns()
		require.Equal(t, want, ask())
		return fromColumns()-before >= float64(len(queries))
	})

	varve.interrupt()
	varve = startVarve(t, dir, args...)
	require.Equal(t, want, ask())
	waitFor(t, "queries read columns after a restart", func() bool {
		require.Equal(t, want, ask())
		return fromColumns() > 0
	})
	q := queries[0]
	q.Set("stats", "all")
	var data struct {
		Stats struct {
			Samples map[string]any
			Blocks  struct{ BucketRequests, BucketBytes, CacheBytes int64 }
		}
	}
	mustUnmarshal(t, varve.get("/api/v1/query_range", q).Data, &data)
	read := data.Stats.Blocks
	require.NotEmpty(t, data.Stats.Samples)
	require.Positive(t, read.BucketBytes+read.CacheBytes, "%+v", read)
	varve.interrupt()
}
