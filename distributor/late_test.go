package distributor

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/remotewrite"
)

func TestReportsOnlyLateSamplesThatWereStored(t *testing.T) {
	const minute = 60_000
	const year = 365 * 24 * 60 * minute
	s := newTestServer(t, func(c *Config) { c.ClusterLabels = []string{"cluster", "site"} })
	bkt := objstore.NewInMemBucket()
	s.SetCatalog(catalog.New(bkt))
	now := ms(testNow)
	s.store.oldest = now - 60*minute

	// The arguments after the metric name are the value, and then the age of each sample. Only "backlog" has samples
	// that are both late and stored: 61 minutes is too old, and the second value at 60 minutes conflicts.
	s.writeBefore(remotewrite.Protocol1, "punctual", 1, 0)
	s.writeBefore(remotewrite.Protocol1, "rejected", 1, year)
	s.writeBefore(remotewrite.Protocol1, "corrected_clock", 1, year, 0)
	s.writeBefore(remotewrite.Protocol1, "backlog", 1, 61*minute, 60*minute, 5*minute, 0)
	s.writeBefore(remotewrite.Protocol2, "backlog", 2, 60*minute, 40*minute)

	// The cluster label takes precedence over the site label, so a and c are in cluster y, and b is in x.
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for _, pairs := range [][]string{{"a", "site", "y"}, {"b", "cluster", "x", "site", "y"}, {"c", "cluster", "y"}} {
		e.Series(rawLabels(append([]string{"__name__"}, pairs...)...))
		e.Sample(0, now-20*minute, 1)
	}
	s.post(remotewrite.Protocol1, e.Snappy())

	// A report that fails must be repeated in full.
	s.catalog.Bucket = unavailableBucket{bkt}
	s.ReportLate(t.Context())
	s.catalog.Bucket = bkt
	s.ReportLate(t.Context())

	names, err := late.List(t.Context(), bkt, "")
	require.NoError(t, err)
	require.Len(t, names["anonymous"], 1)
	entries, err := late.Read(t.Context(), bkt, names["anonymous"][0])
	require.NoError(t, err)
	var got []string
	for _, r := range entries.Samples {
		got = append(got, fmt.Sprint(r.Cluster, r.Metrics, (now-r.MinTime)/minute, (now-r.MaxTime)/minute))
	}
	// Each window is shown as its cluster, its metrics, and the ages of its first and last sample in minutes.
	// Windows are ten minutes wide (lateWindowWidth), so each sample of the backlog has its own.
	want := []string{"[backlog] 60 60", "[backlog] 40 40", "[backlog] 5 5", "x[b] 20 20", "y[a c] 20 20"}
	require.ElementsMatch(t, want, got)
}

// queued returns the objects of the default tenant's queue.
func queued(t *testing.T, bkt objstore.Bucket) (list []late.Entries) {
	names, err := late.List(t.Context(), bkt, "")
	require.NoError(t, err)
	for _, name := range names["anonymous"] {
		e, err := late.Read(t.Context(), bkt, name)
		require.NoError(t, err)
		list = append(list, e)
	}
	return list
}

// requireQueued checks that a ruler would learn of a sample with the given age in milliseconds.
func requireQueued(t *testing.T, bkt objstore.Bucket, metric string, age int64) {
	t.Helper()
	at := ms(testNow) - age
	for _, e := range queued(t, bkt) {
		for _, s := range e.Samples {
			if s.MinTime <= at && at <= s.MaxTime && (len(s.Metrics) == 0 || slices.Contains(s.Metrics, metric)) {
				return
			}
		}
	}
	require.Fail(t, "the sample is not in the queue", "%s, %d ms old", metric, age)
}

// uploadHook calls a function before each upload to the queue.
type uploadHook struct {
	objstore.Bucket
	before func()
}

func (b uploadHook) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if strings.Contains(name, "/late/") {
		b.before()
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

func TestAcknowledgedLateSamplesAreAlwaysInTheQueue(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := objstore.NewInMemBucket()
	var sent []func()
	check := func() {
		for _, f := range sent {
			f()
		}
	}
	rng := rand.New(rand.NewPCG(1, 2))
	write := func() {
		metric, age := fmt.Sprint("m", rng.IntN(8)), (1+rng.Int64N(300))*lateWindowWidth
		require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, metric, 1, age).code)
		sent = append(sent, func() { requireQueued(t, bkt, metric, age) })
		check()
	}
	writeDuringReport := false
	s.SetCatalog(catalog.New(uploadHook{bkt, func() {
		if writeDuringReport {
			writeDuringReport = false
			write()
		}
	}}))
	for range 8 {
		for range 1 + rng.IntN(6) {
			write()
		}
		writeDuringReport = rng.IntN(2) == 0
		s.ReportLate(t.Context())
		check()
	}
	s.ReportLate(t.Context())
	for _, e := range queued(t, bkt) {
		require.False(t, e.Claim, "reports replace all claims")
	}
}

func TestRequestsShareClaims(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := objstore.NewInMemBucket()
	var uploads atomic.Int64
	s.SetCatalog(catalog.New(uploadHook{bkt, func() { uploads.Add(1) }}))
	s.writeBefore(remotewrite.Protocol1, "punctual", 1, 0)
	require.Zero(t, uploads.Load())

	const requests = 500
	for i := range int64(requests) {
		s.writeBefore(remotewrite.Protocol1, fmt.Sprint("m", i%50), 1, (requests-i)*lateWindowWidth)
	}
	require.LessOrEqual(t, uploads.Load(), int64(15))
	require.Len(t, queued(t, bkt), 1, "claims must not pile up while nothing is reported")

	// A ruler may have consumed the claim by now.
	before := uploads.Load()
	s.advance(late.ClaimLife + time.Second)
	s.writeBefore(remotewrite.Protocol1, "m1", 1, requests*lateWindowWidth)
	require.Equal(t, before+1, uploads.Load())
}

// If requests had to wait for a renewal, they would call for the next, and a sender with several shards would never
// find a claim again.
func TestRenewalDoesNotHoldUpClaimedRequests(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := objstore.NewInMemBucket()
	duringUpload := func() {}
	s.SetCatalog(catalog.New(uploadHook{bkt, func() { duringUpload() }}))
	write := func(metric string) int {
		return s.writeBefore(remotewrite.Protocol1, metric, 1, lateWindowWidth).code
	}
	require.Equal(t, http.StatusNoContent, write("x"))

	duringUpload = func() {
		code := make(chan int, 1)
		go func() { code <- write("x") }()
		select {
		case got := <-code:
			require.Equal(t, http.StatusNoContent, got)
			requireQueued(t, bkt, "x", lateWindowWidth)
		case <-time.After(10 * time.Second):
			t.Error("a request that both claims cover waits for the upload")
		}
		duringUpload = func() {}
	}
	require.Equal(t, http.StatusNoContent, write("y"))
}

func TestClaimSurvivesAKillInABucketOutage(t *testing.T) {
	dir := t.TempDir()
	bkt := objstore.NewInMemBucket()
	start := func(dir string, bkt objstore.Bucket) *testServer {
		s := newTestServer(t, func(c *Config) { c.Dir = dir })
		s.SetCatalog(catalog.New(bkt))
		return s
	}
	s := start(dir, unavailableBucket{bkt})
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "x", 1, lateWindowWidth).code)
	s.ReportLate(t.Context())
	require.Empty(t, queued(t, bkt))
	for range 2 {
		start(dir, bkt).ReportLate(t.Context())
		requireQueued(t, bkt, "x", lateWindowWidth)
		require.Len(t, queued(t, bkt), 1)
	}

	// With nowhere to keep a claim, the sender must try again. That repeats samples which have been stored.
	s = start("", unavailableBucket{bkt})
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "y", 1, 0).code)
	require.Equal(t, http.StatusServiceUnavailable, s.writeBefore(remotewrite.Protocol1, "y", 1, lateWindowWidth).code)
	s.catalog.Bucket = bkt
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "y", 1, lateWindowWidth).code)
	requireQueued(t, bkt, "y", lateWindowWidth)
}

func TestCorruptClaimOnDiskCoversEverything(t *testing.T) {
	for _, content := range []string{"", `{"format":1,"samples":[{"me`, "\x00\x00\x00\x00", "garbage"} {
		dir := t.TempDir()
		claims := filepath.Join(dir, "__varve__", "late", "anonymous")
		require.NoError(t, os.MkdirAll(claims, 0o777))
		require.NoError(t, os.WriteFile(filepath.Join(claims, "0.json"), []byte(content), 0o666))
		bkt := objstore.NewInMemBucket()
		for range 2 { // The second start finds nothing more to report.
			s := newTestServer(t, func(c *Config) { c.Dir = dir })
			s.SetCatalog(catalog.New(bkt))
			s.ReportLate(t.Context())
			require.Equal(t, []late.Entries{late.Unknown(testNow)}, queued(t, bkt))
		}
	}
}

func TestLongBacklogKeepsItsClusterAndMetrics(t *testing.T) {
	s := newTestServer(t, func(c *Config) { c.ClusterLabels = []string{"cluster"} })
	bkt := objstore.NewInMemBucket()
	s.SetCatalog(catalog.New(bkt))
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	e.Series(rawLabels("__name__", "m", "cluster", "x"))
	for age := int64(101 * windowsPerDay); age > 0; age-- {
		e.Sample(0, ms(testNow)-age*lateWindowWidth, 1)
	}
	require.Equal(t, http.StatusNoContent, s.post(remotewrite.Protocol1, e.Snappy()).code)
	s.ReportLate(t.Context())
	for _, w := range queued(t, bkt)[0].Samples {
		require.Equal(t, "x[m]", fmt.Sprint(w.Cluster, w.Metrics))
	}
}
