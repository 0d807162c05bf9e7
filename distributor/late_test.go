package distributor

import (
	"fmt"
	"testing"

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
