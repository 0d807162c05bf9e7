package alertmanager

import (
	"net/url"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler/host"
)

func TestWholeSilenceMutesOrWarns(t *testing.T) {
	gpuOn := func(cluster, node string) promql.Series {
		return promql.Series{Metric: labels.FromStrings("cluster", cluster, "node", node)}
	}
	unique := promql.Matrix{gpuOn("eu", "n1")}
	twins := promql.Matrix{gpuOn("eu", "n1"), gpuOn("us", "n1")}
	racks := promql.Matrix{gpuOn("eu", "n1"), gpuOn("us", "n2")}

	for _, tc := range []struct {
		name, params string
		gpus         promql.Matrix
		alert        []string
		firesLater   bool
		muted, warns bool // A warning names the alert, unless that fires later.
	}{
		{name: "no cluster", params: "cluster=eu&node=n1", gpus: unique, alert: []string{"node", "n1"}, muted: true},
		{name: "no GPUs", params: "node=n1", alert: []string{"node", "n1"}, muted: true},
		{name: "other node", params: "node=n1", gpus: unique, alert: []string{"node", "n2"}},
		{name: "other cluster", params: "node=n1", gpus: unique, alert: []string{"node", "n1", "cluster", "us"}},
		{name: "namesake", params: "cluster=eu&node=n1", gpus: twins, alert: []string{"node", "n1"}, warns: true},
		{
			name: "namesake, before the alert", params: "cluster=eu&node=n1", gpus: twins, alert: []string{"node", "n1"},
			firesLater: true, warns: true,
		},
		{name: "node in the rack", params: "rack=r", gpus: unique, alert: []string{"node", "n1"}, warns: true},
		{name: "node in another rack", params: "rack=r", gpus: unique, alert: []string{"node", "n2"}},
		{name: "node in a namesake rack", params: "cluster=eu&rack=r", gpus: racks, alert: []string{"node", "n2"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := (&Client{host: &host.Host{}}).NewTenantAlerts("", false)
			s.AddRule("Own")
			alert := labels.FromStrings(append(tc.alert, "alertname", "Own")...)
			want := "alerts without a cluster are not muted"
			if !tc.firesLater {
				s.AddAlert(alert)
				want = "Own"
			}
			params, err := url.ParseQuery(tc.params)
			require.NoError(t, err)
			place, err := placeOf(params)
			require.NoError(t, err)

			matchers, warnings, err := s.matchPlace(place, tc.gpus)
			require.NoError(t, err)
			selector, _ := s.selector(Silence{Matchers: matchers})
			require.Equal(t, tc.muted, selector.Matches(alert))
			require.Equal(t, tc.warns, strings.Contains(strings.Join(warnings, "\n"), want), warnings)
		})
	}
}
