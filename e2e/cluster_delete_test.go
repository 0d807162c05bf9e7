package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestClusterDeletesSeries asks one querier to delete samples that are still on the ingesters, and checks that another
// querier soon stops returning them too. Samples outside the deleted range must remain.
func TestClusterDeletesSeries(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, nonAdmin := c.startDefault()
	querier := c.start("admin", "querier", "--web.enable-admin-api")
	c.waitSettled(3)
	l := newLedger(t, 8)
	for range 10 {
		l.write(distributor)
	}
	remove := func(at *node) int {
		resp, err := http.PostForm(at.url+"/api/v1/admin/tsdb/delete_series", url.Values{
			"match[]": {`m{node="node-0"}`}, "end": {fmt.Sprint(l.at(4).Unix())},
		})
		require.NoError(t, err)
		resp.Body.Close()
		return resp.StatusCode
	}
	count := func(at *node) (counts []string) {
		for _, p := range at.instant("sum by (node) (count_over_time(m[1h]))", l.at(60)) {
			counts = append(counts, string(p.Value[1]))
		}
		return counts
	}
	before, after := []string{`"40"`, `"40"`}, []string{`"20"`, `"40"`}
	require.Equal(t, http.StatusForbidden, remove(nonAdmin))
	require.Equal(t, before, count(querier))
	require.Equal(t, before, count(nonAdmin))
	require.Equal(t, http.StatusNoContent, remove(querier))
	require.Equal(t, after, count(querier))
	waitFor(t, "the other querier applies the tombstone", func() bool { return slices.Equal(count(nonAdmin), after) })
}
