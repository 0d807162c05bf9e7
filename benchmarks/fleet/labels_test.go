package fleet

import (
	"bytes"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestTargetLabels(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Nodes, c.Clusters, c.Failures = 60, 3, 0 })
	regions, teams, partitions := map[string]string{}, map[string]string{}, map[string]bool{}
	for _, k := range collect(f, "", testTime, testTime+15*second).order {
		ls := series.LabelBytes(k)
		get := func(name string) string { return string(ls.Get(name)) }
		require.NotEmpty(t, get("region"), "%s", ls)
		if region, ok := regions[get("cluster")]; ok {
			require.Equal(t, region, get("region"), "a cluster must be in one region")
		}
		regions[get("cluster")] = get("region")
		if get("job") == "bms" {
			continue
		}
		n := f.node(get("node"))
		require.Equal(t, []string{n.role.String(), n.rack.team}, []string{get("partition"), get("team")}, "%s", ls)
		if teams[n.rack.name] == "" {
			teams[n.rack.name] = n.rack.team
		}
		require.Equal(t, teams[n.rack.name], n.rack.team, "all nodes in a rack must belong to one team")
		partitions[get("partition")] = true
	}
	require.Equal(t, map[string]string{"gpu-eu-01": "eu", "gpu-us-02": "us", "gpu-ap-03": "ap"}, regions)
	require.Len(t, partitions, 4)
	owners := map[string]bool{}
	for _, team := range teams {
		owners[team] = true
	}
	require.Greater(t, len(owners), 3)
}

// gpuLabelSets maps each distinct list of label names on the GPU temperature metric to an example label set.
func gpuLabelSets(t *testing.T, configure func(*Config)) map[string]string {
	t.Helper()
	f := testFleet(t, func(c *Config) {
		c.Nodes, c.Failures, c.MIG, c.Inference, c.TimeSlicing = 60, 0, 0.3, 0.3, 0.5
		configure(c)
	})
	sets := map[string]string{}
	for i := range f.nodes {
		var b bytes.Buffer
		require.NoError(t, f.NewPage(f.target("/node/"+f.nodes[i].name+"/metrics")).Write(&b, testTime))
		for _, m := range pageLine.FindAllStringSubmatch(b.String(), -1) {
			if !strings.HasPrefix(m[1], "DCGM_FI_DEV_GPU_TEMP") {
				continue
			}
			var names []string
			for _, l := range labelName.FindAllStringSubmatch(m[2], -1) {
				names = append(names, l[1])
			}
			sets[strings.Join(names, " ")] = m[2]
		}
	}
	return sets
}

func TestPodLabelsByVersion(t *testing.T) {
	skipIfShort(t)
	const (
		device    = "gpu UUID pci_bus_id device modelName hostname"
		mig       = "gpu UUID pci_bus_id device modelName GPU_I_PROFILE GPU_I_ID hostname"
		oldDriver = " DCGM_FI_DRIVER_VERSION"
		newDriver = " DCGM_FI_SYSTEM_DRIVER_VERSION"
		pod       = " container namespace pod"
		podUID    = pod + " pod_uid"
		emptyUID  = `pod_uid=""`
	)
	for name, tc := range map[string]struct {
		configure        func(*Config)
		driver, pod, uid string
	}{
		"4.8": {configure: func(*Config) {}, driver: oldDriver, pod: podUID, uid: emptyUID},
		"4.9": {configure: func(c *Config) { c.Exporter = v490 }, driver: newDriver, pod: pod},
	} {
		t.Run(name, func(t *testing.T) {
			sets := gpuLabelSets(t, tc.configure)
			got := make([]string, 0, len(sets))
			for set, text := range sets {
				got = append(got, set)
				if strings.Contains(set, "pod_uid") {
					require.Regexp(t, tc.uid, text)
				}
			}
			require.ElementsMatch(t, []string{
				device + tc.driver, device + tc.driver + " hpc_job",
				device + tc.driver + tc.pod, device + tc.driver + tc.pod + " vgpu",
				mig + tc.driver, mig + tc.driver + tc.pod,
			}, got)
		})
	}
}
