package capacity

import (
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/ledger"
)

func TestSilentNodeUnderDRAStopsClosing(t *testing.T) {
	s := newStore(t)
	all := minutes(0, 121)
	s.expose(all, 90, `DCGM_FI_DEV_GPU_UTIL{UUID="a", Hostname="n1", namespace="ml", pod="a"}`)
	s.expose(all, 1, `kube_node_status_condition{node="silent", condition="Ready", status="true"}`)
	for i := range 4 {
		const gpu = `DCGM_FI_DEV_GPU_UTIL{UUID="b%d", Hostname="silent"}`
		s.expose(minutes(0, 20), 0, gpu, i)
		s.expose(minutes(100, 121), 0, gpu, i)
	}
	s.record(all.Start, all.End, testStep)

	const nodes = "by node: silent (5.3)."
	post := poster(t, s.billingHandler())
	assert.Contains(t, post(ClosePath+"?month=2026-03", http.StatusBadRequest), nodes)
	assert.Contains(t, post(ClosePath+"?month=2026-03&force=true", http.StatusOK), nodes)
	assert.Contains(t, post("/?range=2026-03", http.StatusOK), nodes)
	assert.Contains(t, post("/?range=90d", http.StatusOK), "A report on a single month names the nodes.")
	ofTeam := post("/?range=2026-03&team=ml", http.StatusOK)
	assert.Contains(t, ofTeam, "had no owner")
	assert.NotContains(t, ofTeam, "by node:")
}

func TestLimitOfTimeWithoutOwner(t *testing.T) {
	for _, c := range []struct {
		name, cluster string
		hours         []float64 // By node. Cluster a has 200 busy GPU-hours.
		code          int
		want          string
	}{
		{"at the limit", "a", []float64{1, 1}, http.StatusOK, "Teams are charged"},
		{"nodes add up", "a", []float64{1, 1.5}, http.StatusBadRequest, "n1 (1.5), n0 (1.0)."},
		{"cluster without busy time", "b", []float64{1}, http.StatusBadRequest, "of its 0.0 busy"},
		{"many nodes", "a", slices.Repeat([]float64{1}, 12), http.StatusBadRequest, "and 2 more."},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			s.book(0, 2, 100, "cluster=a state=busy team=a")
			s.book(0, 2, 100, "cluster=a state=idle team=a")
			s.during(0, 2, 200*3600, ledger.TotalSeconds, "")
			for i, hours := range c.hours {
				s.during(0, 1, hours*3600, ledger.NodeUnownedSeconds, fmt.Sprintf("cluster=%s node=n%d", c.cluster, i))
			}
			assert.Contains(t, poster(t, s.billingHandler())(ClosePath+"?month=2026-03", c.code), c.want)
		})
	}
}
