package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestClusterDeletesSeries deletes what ingesters have, through one querier. The other one sees that soon. What comes
// after the deletion is there.
func TestClusterDeletesSeries(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, refusing := c.usual()
	querier := c.start("admin", "querier", "--web.enable-admin-api")
	c.settled(3)
	h := newLedger(t, 8)
	for range 10 {
		h.write(distributor)
	}
	remove := func(at *node) int {
		resp, err := http.PostForm(at.url+"/api/v1/admin/tsdb/delete_series", url.Values{
			"match[]": {`m{node="node-0"}`}, "end": {fmt.Sprint(h.at(4).Unix())},
		})
		require.NoError(t, err)
		resp.Body.Close()
		return resp.StatusCode
	}
	count := func(at *node) (counts []string) {
		for _, p := range at.instant("sum by (node) (count_over_time(m[1h]))", h.at(60)) {
			counts = append(counts, string(p.Value[1]))
		}
		return counts
	}
	before, after := []string{`"40"`, `"40"`}, []string{`"20"`, `"40"`}
	require.Equal(t, http.StatusForbidden, remove(refusing))
	require.Equal(t, before, count(querier))
	require.Equal(t, before, count(refusing))
	require.Equal(t, http.StatusNoContent, remove(querier))
	require.Equal(t, after, count(querier))
	waitFor(t, "the other querier knows", func() bool { return fmt.Sprint(count(refusing)) == fmt.Sprint(after) })
}
