package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestClusterDeletesSeries asks one querier to delete samples that are still on the ingesters. By the time it responds,
// the other querier must hide them and the distributor must reject writes into the range, until the deletion is
// canceled. Samples outside the deleted range must remain.
func TestClusterDeletesSeries(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, nonAdmin := c.startDefault()
	querier := c.start("admin", "querier", "--web.enable-admin-api")
	c.waitSettled(3)
	l := newLedger(t, 8) // Write number k adds a sample at l.at(k) to each of 8 series.
	for range 10 {
		require.Equal(t, 204, l.write(distributor))
	}
	var id string // Of the latest deletion.
	remove := func(at *node) int {
		resp, err := http.PostForm(at.url+"/api/v1/admin/tsdb/delete_series", url.Values{
			"match[]": {`m{node="node-0"}`}, "end": {fmt.Sprint(l.at(4).Unix())},
		})
		require.NoError(t, err)
		resp.Body.Close()
		id = resp.Header.Get("X-Varve-Deletion-Id")
		return resp.StatusCode
	}
	count := func(at *node) (counts []string) {
		for _, p := range at.instant("sum by (node) (count_over_time(m[1h]))", l.at(60)) {
			counts = append(counts, string(p.Value[1]))
		}
		return counts
	}
	// Each of the two nodes has 4 series of 10 samples. The deletion covers the first 5 samples of node-0's series.
	before, after := []string{`"40"`, `"40"`}, []string{`"20"`, `"40"`}
	require.Equal(t, http.StatusForbidden, remove(nonAdmin))
	require.Equal(t, before, count(querier))
	require.Equal(t, before, count(nonAdmin))
	require.Equal(t, http.StatusNoContent, remove(querier))
	require.Equal(t, after, count(querier))
	require.Equal(t, after, count(nonAdmin))

	writeDeleted := func() (int, string) {
		l.encoder.Reset()
		l.encoder.Series(series.FromStrings("__name__", "m", "node", "node-0"))
		l.encoder.Sample(0, l.at(1).UnixMilli(), 1)
		return distributor.post(remotewrite.Protocol2, l.encoder.Snappy())
	}
	requireRejected := func() {
		code, text := writeDeleted()
		require.Equal(t, http.StatusBadRequest, code)
		require.Contains(t, text, "deletion "+id)
	}
	requireRejected()
	distributor.kill()
	distributor = c.start(distributor.name, "distributor")
	c.waitSettled(3)
	requireRejected()

	resp, err := http.PostForm(querier.url+"/api/v1/admin/tsdb/cancel_deletion", url.Values{"id": {id}})
	require.NoError(t, err)
	resp.Body.Close()
	require.Equal(t, http.StatusNoContent, resp.StatusCode)
	require.Equal(t, before, count(nonAdmin))
	code, text := writeDeleted()
	require.Equal(t, http.StatusNoContent, code, text)
	// The sample of writeDeleted has no gpu label, so it is a fifth series of node-0.
	require.Equal(t, []string{`"41"`, `"40"`}, count(nonAdmin))

	distributor.kill()
	require.Equal(t, http.StatusOK, remove(querier), "want a warning about the unreachable distributor")
}
