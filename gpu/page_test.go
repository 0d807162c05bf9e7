package gpu

import (
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

func TestPage(t *testing.T) {
	for _, c := range []struct{ name, labels, want string }{
		{"GPU", "cluster c node n uuid u workload w", "/gpu?end=4500&range=2h5m&uuid=u"},
		{"node", "cluster c rack r node n&m", "/node?cluster=c&end=4500&node=n%26m&range=2h5m"},
		{"workload", "team t workload w failed_node n", "/workload?end=4500&range=2h5m&team=t&workload=w"},
		{"rack", "rack r", "/?end=4500&rack=r&range=2h5m"},
		{"failure", "node n failure f", "/failure?id=f"},
		{"month", "varve_sum_of team team a&b period 2026-11", "/team?range=2026-11&team=a%26b"},
		{"year", "varve_sum_of department department d period 2026", "/capacity?end=2027-01-01&start=2026-01-01"},
		{"day", "varve_sum_of team team t", "/team?end=900&range=14d&team=t"},
		{"no part of the fleet", "source dcgm", "?"},
	} {
		t.Run(c.name, func(t *testing.T) {
			// The alert was pending from second 600 to 900, and the page adds an hour on either side.
			ls := labels.FromStrings(strings.Fields(c.labels)...)
			path, params, ok := Page(&rules.Alert{Labels: ls, ActiveAt: 600_000, FiredAt: 900_000})
			require.Equal(t, c.want, path+"?"+params.Encode())
			require.Equal(t, path != "", ok)
		})
	}
}
