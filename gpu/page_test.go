package gpu

import (
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

func TestPage(t *testing.T) {
	for pairs, want := range map[string]string{
		"cluster c node n uuid u workload w": "/gpu?end=4500&range=2h5m&uuid=u",
		"cluster c rack r node n&m":          "/node?cluster=c&end=4500&node=n%26m&range=2h5m",
		"team t workload w failed_node n":    "/workload?end=4500&range=2h5m&team=t&workload=w",
		"rack r":                             "/?at=900&end=4500&rack=r&range=2h5m",
		"source dcgm":                        "?",
	} {
		a := &rules.Alert{Labels: labels.FromStrings(strings.Fields(pairs)...), ActiveAt: 600_000, FiredAt: 900_000}
		path, params, ok := Page(a)
		require.Equal(t, want, path+"?"+params.Encode())
		require.Equal(t, path != "", ok)
	}
}
