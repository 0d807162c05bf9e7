package fleet

import (
	"bytes"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

var (
	pageLine  = regexp.MustCompile(`(?m)^([a-zA-Z_:][a-zA-Z0-9_:]*)\{(.*)\} `)
	labelName = regexp.MustCompile(`([a-zA-Z_][a-zA-Z0-9_]*)="[^"]*"`)
)

// labelSets returns each metric's distinct lists of label names.
func labelSets(page string) map[string][]string {
	sets := map[string][]string{}
	for _, m := range pageLine.FindAllStringSubmatch(page, -1) {
		var names []string
		for _, l := range labelName.FindAllStringSubmatch(m[2], -1) {
			names = append(names, l[1])
		}
		if set := strings.Join(names, " "); !slices.Contains(sets[m[1]], set) {
			sets[m[1]] = append(sets[m[1]], set)
		}
	}
	return sets
}

// lastValues returns the last value, ignoring stale markers, of each series of a metric, keyed by the labels in by.
func lastValues(c *recorder, name string, by ...string) map[string]float64 {
	values := map[string]float64{}
	c.each(name, func(ls series.LabelBytes, ps []point) {
		id := ""
		for _, l := range by {
			id += string(ls.Get(l)) + "/"
		}
		for _, p := range ps {
			if !value.IsStaleNaN(p.v) {
				values[id] = p.v
			}
		}
	})
	return values
}

func legacyNames() []string {
	return expand("dcgm_{sm_clock,memory_clock,memory_temp,gpu_temp,power_usage,total_energy_consumption,"+
		"pcie_replay_counter,gpu_utilization,mem_copy_utilization,"+
		"enc_utilization,dec_utilization,xid_errors,fb_free,fb_used,nvlink_bandwidth_total}",
		"dcgm_fi_prof_{gr_engine_active,pipe_tensor_active,dram_active,pcie_tx_bytes,pcie_rx_bytes}")
}

func TestLegacyExporterNames(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Exporter = v17
		c.Nodes = 8
		c.Failures = 0
	})
	require.ElementsMatch(t, legacyNames(), f.metricNames())
	sets := map[string]bool{}
	names := map[string]bool{}
	for i := range f.nodes {
		var b bytes.Buffer
		require.NoError(t, f.NewPage(f.target("/node/"+f.nodes[i].name+"/metrics")).Write(&b, testTime))
		parsePage(t, b.Bytes())
		for name, s := range labelSets(b.String()) {
			names[name] = true
			for _, set := range s {
				sets[set] = true
			}
		}
	}
	require.ElementsMatch(t, legacyNames(), slices.Collect(maps.Keys(names)))
	// The label names of a free GPU, and of one that a pod holds.
	require.ElementsMatch(t, []string{"gpu uuid", "container_name gpu pod_name pod_namespace uuid"},
		slices.Collect(maps.Keys(sets)))
}

func TestLegacyExporterValues(t *testing.T) {
	at := func(v Version) *recorder {
		f := testFleet(t, func(c *Config) {
			c.Exporter = v
			c.Nodes = 6
			c.NoJitter = true
			c.Failures = 0
			// Exporter 1.x sees neither partitions nor time slices. Without them, both versions report 6*8 whole GPUs.
			c.MIG = 0
			c.TimeSlicing = 0
		})
		return collect(f, NodeTarget, testTime, testTime+minute)
	}
	old, current := at(v17), at(v483)
	for name, to := range legacyFields {
		oldValues := lastValues(old, to, "uuid")
		require.Len(t, oldValues, 48, to)
		for id, v := range lastValues(current, "DCGM_FI_"+name, "UUID") {
			require.Equal(t, v, oldValues[id], "%s on %s", to, id)
		}
	}
}
