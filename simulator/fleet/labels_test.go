package fleet

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestTargetLabels(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 60
		c.Clusters = 3
		c.Failures = 0
	})
	regions := map[string]string{}
	teams := map[string]string{}
	partitions := map[string]bool{}
	for _, k := range collect(f, "", testTime, testTime+15*second).order {
		ls := series.LabelBytes(k)
		get := func(name string) string { return string(ls.Get(name)) }
		require.NotEmpty(t, get("region"), "%s", ls)
		if region, ok := regions[get("cluster")]; ok {
			require.Equal(t, region, get("region"), "a cluster must be in one region")
		}
		regions[get("cluster")] = get("region")
		if get("job") == "bms" {
			// The cooling unit of a rack belongs to no node.
			continue
		}
		n := f.node(get("node"))
		require.Equal(t, []string{n.role.String(), n.rack.team}, []string{get("partition"), get("team")}, "%s", ls)
		if team, ok := teams[get("rack")]; ok {
			require.Equal(t, team, get("team"), "all nodes in a rack must belong to one team")
		}
		teams[get("rack")] = get("team")
		partitions[get("partition")] = true
	}
	require.Equal(t, map[string]string{"gpu-eu-01": "eu", "gpu-us-02": "us", "gpu-ap-03": "ap"}, regions)
	// There is one partition for each role: training, inference, video and MIG.
	require.Len(t, partitions, 4)
	owners := map[string]bool{}
	for _, team := range teams {
		owners[team] = true
	}
	require.Greater(t, len(owners), 3)
}

// gpuLabelSets returns each distinct list of label names on the GPU temperature metric.
func gpuLabelSets(t *testing.T, configure func(*Config)) []string {
	t.Helper()
	f := testFleet(t, func(c *Config) {
		c.Nodes = 60
		c.Failures = 0
		c.MIG = 0.3
		c.Inference = 0.3
		c.TimeSlicing = 0.5
		configure(c)
	})
	var b bytes.Buffer
	for i := range f.nodes {
		require.NoError(t, f.NewPage(f.target("/node/"+f.nodes[i].name+"/metrics")).Write(&b, testTime))
	}
	sets := labelSets(b.String())
	return append(sets["DCGM_FI_DEV_GPU_TEMP"], sets["DCGM_FI_DEV_GPU_TEMP_CELSIUS"]...)
}

func TestPodLabelsByVersion(t *testing.T) {
	skipIfShort(t)
	const (
		device = " gpu UUID pci_bus_id device modelName hostname"
		mig    = device + " GPU_I_PROFILE GPU_I_ID"
		pod    = " container namespace pod"
	)
	drivers := map[Version]string{v483: "DCGM_FI_DRIVER_VERSION", v490: "DCGM_FI_SYSTEM_DRIVER_VERSION"}
	for version, driver := range drivers {
		var want []string
		// A GPU is idle, in a Slurm job, in a pod, or time-sliced among pods. A MIG instance is idle or in a pod.
		for _, set := range []string{device, device + " hpc_job", device + pod, device + pod + " vgpu", mig, mig + pod} {
			want = append(want, strings.Join(slices.Sorted(strings.FieldsSeq(driver+set)), " "))
		}
		require.ElementsMatch(t, want, gpuLabelSets(t, func(c *Config) { c.Exporter = version }), version)
	}
}
