package fleet

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// onlyEntities enables NVLinks, NVSwitches and CPUs, and disables all targets but dcgm-exporter.
func onlyEntities(c *Config) {
	c.NVLink, c.NVSwitch, c.Grace = true, true, 1
	c.Cooling, c.Training, c.VLLM, c.TargetSeries, c.NoJitter = false, false, false, false, true
}

// firstPage returns the first non-empty page of the given kind.
func firstPage(t *testing.T, f *Fleet, kind TargetKind, at int64) string {
	t.Helper()
	for i := range f.targets {
		if f.targets[i].Kind != kind {
			continue
		}
		var b bytes.Buffer
		if err := f.NewPage(&f.targets[i]).Write(&b, at, false); err == nil && b.Len() > 0 {
			return b.String()
		}
	}
	t.Fatalf("no %s target has series at %d", kind, at)
	return ""
}

var (
	pageLine  = regexp.MustCompile(`(?m)^([a-zA-Z_:][a-zA-Z0-9_:]*)\{(.*)\} `)
	labelName = regexp.MustCompile(`([a-zA-Z_][a-zA-Z0-9_]*)="[^"]*"`)
)

// labelSets returns each metric's distinct lists of label names, in exposition order.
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

func TestEntityLabels(t *testing.T) {
	for version, host := range map[Version]string{v482: "Hostname", v483: "hostname", v490: "hostname"} {
		f := testFleet(t, func(c *Config) { onlyEntities(c); c.Exporter, c.Failures = version, 0 })
		sets := labelSets(firstPage(t, f, NodeTarget, testTime))
		for name, want := range map[string][]string{
			"DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES":        {"nvlink gpu gpu_uuid pci_bus_id device model_name hostname"},
			"DCGM_FI_DEV_NVLINK_COUNT_RX_ERRORS":       {"nvlink gpu gpu_uuid pci_bus_id device model_name hostname"},
			"DCGM_FI_DEV_NVSWITCH_LINK_THROUGHPUT_TX":  {"nvlink nvswitch hostname"},
			"DCGM_FI_DEV_NVSWITCH_LINK_REPLAY_ERRORS":  {"nvlink nvswitch hostname"},
			"DCGM_FI_DEV_NVSWITCH_TEMPERATURE_CURRENT": {"nvswitch " + host},
			"DCGM_FI_DEV_NVSWITCH_THROUGHPUT_RX":       {"nvswitch " + host},
			"DCGM_FI_DEV_CPU_POWER_UTIL_CURRENT":       {"cpu " + host},
			"DCGM_FI_DEV_CPU_UTIL_TOTAL":               {"cpucore cpu " + host, "cpu " + host},
			"DCGM_FI_DEV_CPU_CLOCK_CURRENT":            {"cpucore cpu " + host, "cpu " + host},
		} {
			require.Equal(t, want, sets[name], "%s in %s", name, version)
		}
	}
}

func TestLinkLabelsMatchGPU(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyEntities(c); c.Nodes, c.Failures = 2, 0 })
	c := collect(f, NodeTarget, testTime, testTime+15*second)
	byUUID := map[string]string{}
	identity := func(ls series.LabelBytes, modelLabel string) string {
		return fmt.Sprintf("%s %s %s %s", ls.Get("gpu"), ls.Get("pci_bus_id"), ls.Get("device"), ls.Get(modelLabel))
	}
	c.each("DCGM_FI_DEV_GPU_TEMP", func(ls series.LabelBytes, _ []point) {
		byUUID[string(ls.Get("UUID"))] = identity(ls, "modelName")
	})
	links := map[string]int{}
	c.each("DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES", func(ls series.LabelBytes, _ []point) {
		id := string(ls.Get("gpu_uuid"))
		links[id]++
		require.Equal(t, byUUID[id], identity(ls, "model_name"))
		for _, name := range []string{
			"UUID", "modelName", "pod", "namespace", "hpc_job", "DCGM_FI_DRIVER_VERSION", "nvswitch",
		} {
			require.Nil(t, ls.Get(name), name)
		}
	})
	require.Len(t, links, 16)
	for id, n := range links {
		require.Equal(t, nvlinkLanes, n, id)
	}
}

// seriesPerNode counts the first node's dcgm-exporter series.
func seriesPerNode(t *testing.T, configure func(*Config)) int {
	f := testFleet(t, func(c *Config) {
		onlyEntities(c)
		c.NVLink, c.NVSwitch, c.Grace, c.Failures, c.MIG = false, false, 0, 0, 0
		configure(c)
	})
	return len(scrapeRange(f, f.target("/node/"+f.nodes[0].name+"/metrics"), testTime, testTime+15*second).order)
}

func TestEntitySeriesCount(t *testing.T) {
	baseline := seriesPerNode(t, func(*Config) {})
	require.Equal(t, 8*25, baseline)
	for name, tc := range map[string]struct {
		want      int
		configure func(*Config)
	}{
		"NVLink":             {8 * 144, func(c *Config) { c.NVLink = true }},
		"NVSwitch":           {1340, func(c *Config) { c.NVSwitch = true }},
		"Grace":              {886, func(c *Config) { c.Grace = 1 }},
		"all":                {8*144 + 1340 + 886, onlyEntities},
		"unsupported in 1.x": {8*len(legacyNames()) - baseline, func(c *Config) { onlyEntities(c); c.Exporter = v17 }},
	} {
		require.Equal(t, baseline+tc.want, seriesPerNode(t, tc.configure), name)
	}
}

func TestOptionsPreserveOtherSeries(t *testing.T) {
	plain := testFleet(t, func(c *Config) { c.Nodes, c.TargetSeries = 12, false })
	full := testFleet(t, func(c *Config) {
		c.Nodes, c.TargetSeries = 12, false
		c.NVLink, c.NVSwitch, c.Grace = true, true, 1
		c.NCCL, c.Triton, c.TritonSummaries, c.VLLMCreated = true, true, true, true
	})
	without, with := collect(plain, "", testTime, testTime+minute), collect(full, "", testTime, testTime+minute)
	require.Greater(t, len(with.order), 2*len(without.order))
	for _, k := range without.order {
		a, b := without.series[k], with.series[k]
		require.Len(t, b, len(a), "%s", series.LabelBytes(k))
		for i := range a {
			if a[i].t != b[i].t || math.Float64bits(a[i].v) != math.Float64bits(b[i].v) {
				t.Fatalf("%s: got %v, want %v", series.LabelBytes(k), b[i], a[i])
			}
		}
	}
}

func TestGraceFraction(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Nodes, c.Grace = 1000, 0.3 })
	n := 0
	for i := range f.nodes {
		n += int(boolToFloat(f.nodes[i].grace))
	}
	require.InDelta(t, 300, n, 60)
}

// hasDecimals reports whether v has at most n decimal places.
func hasDecimals(v float64, n int) bool {
	scaled := v * math.Pow(10, float64(n))
	return math.Abs(scaled-math.Round(scaled)) < 1e-6*max(1, math.Abs(scaled))
}

func TestEntityValueClasses(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, func(c *Config) {
		onlyEntities(c)
		c.Nodes, c.Failures, c.Rollouts, c.CollectInterval = 6, 0, 0, 15*time.Second
	})
	c := collect(f, NodeTarget, testTime, testTime+40*minute)
	seen, changed := map[valueClass]int{}, map[valueClass]int{}
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		name := string(ls.Get("__name__"))
		class := f.metrics.entityClass(name)
		if class == "" {
			continue
		}
		require.Equal(t, class, f.metricClass(name))
		seen[class]++
		ps := c.series[k]
		for i, p := range ps {
			before := ps[max(i-1, 0)].v
			ok := true
			switch class {
			case classConstant, classEvent, classState:
				ok = p.v == before && hasDecimals(p.v, 0)
			case classSmallInt:
				ok = p.v > 0 && hasDecimals(p.v, 0)
			case classMicro:
				ok = p.v >= 0 && p.v <= 1 && hasDecimals(p.v, 6)
			case classMilli:
				ok = p.v > 0 && p.v <= gracePowerLimit && hasDecimals(p.v, 3)
			case classMonotonic:
				ok = p.v >= before && hasDecimals(p.v, 0)
			}
			require.True(t, ok, "class %s: %s is %v after %v", class, ls, p.v, before)
		}
		changed[class] += int(boolToFloat(ps[0].v != ps[len(ps)-1].v))
	}
	for _, class := range []valueClass{classSmallInt, classMicro, classMilli, classMonotonic} {
		require.Greater(t, changed[class], seen[class]/4, "class %s: too few of %d series change", class, seen[class])
	}
	require.Equal(t,
		[]valueClass{classConstant, classMilli, classMicro, classEvent, classMonotonic, classSmallInt, classState},
		slices.Sorted(maps.Keys(seen)))
}

// lastValues returns the metric's last non-stale values, keyed by the given labels.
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

func TestPortsMirrorLinks(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyEntities(c); c.Nodes, c.Failures = 3, 0 })
	c := collect(f, NodeTarget, testTime, testTime+15*second)
	sent := lastValues(c, "DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES", "node", "gpu", "nvlink")
	received := lastValues(c, "DCGM_FI_DEV_NVLINK_COUNT_RX_BYTES", "node", "gpu", "nvlink")
	ports := lastValues(c, "DCGM_FI_DEV_NVSWITCH_LINK_THROUGHPUT_TX", "node", "nvswitch", "nvlink")
	portsRX := lastValues(c, "DCGM_FI_DEV_NVSWITCH_LINK_THROUGHPUT_RX", "node", "nvswitch", "nvlink")
	switches := lastValues(c, "DCGM_FI_DEV_NVSWITCH_THROUGHPUT_TX", "node", "nvswitch")
	require.Len(t, ports, 3*8*nvlinkLanes)
	require.Len(t, switches, 3*4)
	sums := map[string]float64{}
	matched := 0
	for i := range f.nodes {
		node := f.nodes[i].name + "/"
		for sw, w := range switchLanes {
			for port := range w.lanes * 8 {
				id := fmt.Sprintf("%s%d/%d/", node, sw, port)
				lane := fmt.Sprintf("%s%d/%d/", node, port/w.lanes, w.first+port%w.lanes)
				require.Equal(t, math.Floor(received[lane]/1000), ports[id])
				require.Equal(t, math.Floor(sent[lane]/1000), portsRX[id])
				sums[fmt.Sprintf("%s%d/", node, sw)] += ports[id]
				matched++
			}
		}
	}
	require.Equal(t, len(ports), matched)
	for id, sum := range sums {
		require.InDelta(t, sum, switches[id], 64+1e-12*sum, id) // Each port rounds down to whole kilobytes.
	}
}

func TestLinkCountersMatchBandwidth(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, func(c *Config) {
		onlyEntities(c)
		c.Nodes, c.Failures, c.Rollouts, c.Inference, c.Video, c.MIG = 4, 0, 0, 0, 0, 0
		c.NVSwitch, c.Grace = false, 0
	})
	c := collect(f, NodeTarget, testTime, testTime+2*hour)
	counted := map[string]float64{}
	for _, direction := range []string{"TX", "RX"} {
		c.each("DCGM_FI_DEV_NVLINK_COUNT_"+direction+"_BYTES", func(ls series.LabelBytes, ps []point) {
			counted[string(ls.Get("gpu_uuid"))] += ps[len(ps)-1].v - ps[0].v
		})
	}
	got, expected := 0.0, 0.0
	for id, ps := range byGPU(c, "DCGM_FI_DEV_NVLINK_BANDWIDTH_TOTAL") {
		for i := 1; i < len(ps); i++ {
			expected += ps[i].v * 1e6 * seconds(ps[i].t-ps[i-1].t)
		}
		got += counted[id]
	}
	require.Greater(t, expected, 1e15)
	require.InEpsilon(t, expected, got, 0.05)
}

func TestLinksAfterBusFailure(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyEntities(c); c.Nodes, c.Failures, c.MIG = 200, 10, 0 })
	for _, failure := range f.Failures(testTime, testTime+60*day) {
		n := f.node(failure.Node)
		u := f.driverUpgradeTime(n, f.upgradesBefore(n, failure.At))
		d, _ := f.driverAt(n, failure.At)
		if failure.Kind != vanished || failure.At-d.loadedAt < hour || u < failure.Until || failure.Until-failure.At < hour {
			continue
		}
		c := scrapeRange(f, f.target("/node/"+failure.Node+"/metrics"), failure.At-10*minute, failure.At+10*minute)
		gpu := strconv.Itoa(failure.GPU)
		c.each("DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES", func(ls series.LabelBytes, ps []point) {
			stale := value.IsStaleNaN(ps[len(ps)-1].v)
			require.Equal(t, string(ls.Get("gpu")) == gpu, stale, "%s", ls)
		})
		ports := 0
		for sw, w := range switchLanes {
			c.each("DCGM_FI_DEV_NVSWITCH_LINK_THROUGHPUT_RX", func(ls series.LabelBytes, ps []point) {
				port, err := strconv.Atoi(string(ls.Get("nvlink")))
				require.NoError(t, err)
				if string(ls.Get("nvswitch")) != strconv.Itoa(sw) || port/w.lanes != failure.GPU {
					return
				}
				ports++
				frozen := math.NaN()
				for i, p := range ps {
					require.False(t, value.IsStaleNaN(p.v))
					require.True(t, i == 0 || p.v >= ps[i-1].v, "%s decreased from %v to %v", ls, ps[max(i-1, 0)].v, p.v)
					if p.t < failure.At+minute {
						frozen = p.v
					}
				}
				require.Equal(t, frozen, ps[len(ps)-1].v, "%s kept increasing", ls)
			})
		}
		require.Equal(t, nvlinkLanes, ports)
		return
	}
	t.Fatal("no GPU fell off the bus")
}

func TestLinkErrorSingleLane(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyEntities(c); c.Nodes, c.Failures, c.MIG = 200, 10, 0 })
	for _, failure := range f.Failures(testTime, testTime+60*day) {
		n := f.node(failure.Node)
		d, _ := f.driverAt(n, failure.At)
		if failure.Kind != linkError || failure.At-d.loadedAt < hour || failure.Until-failure.At < hour {
			continue
		}
		c := scrapeRange(f, f.target("/node/"+failure.Node+"/metrics"), failure.At+50*minute, failure.At+51*minute)
		for name, by := range map[string]string{
			"DCGM_FI_DEV_NVLINK_COUNT_EFFECTIVE_ERRORS": "gpu", "DCGM_FI_DEV_NVSWITCH_LINK_REPLAY_ERRORS": "nvswitch",
		} {
			lanes := 0
			for id, v := range lastValues(c, name, by, "nvlink") {
				if v > 0 {
					lanes++
				}
				require.True(t, v == 0 || by != "gpu" || strings.HasPrefix(id, strconv.Itoa(failure.GPU)+"/"), id)
			}
			require.Equal(t, 1, lanes, name)
		}
		return
	}
	t.Fatal("no link failed")
}

func TestCPUAveragesCores(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyEntities(c); c.Nodes, c.Failures = 3, 0 })
	c := collect(f, NodeTarget, testTime, testTime+15*second)
	cpus, sums := map[string]float64{}, map[string]float64{}
	c.each("DCGM_FI_DEV_CPU_UTIL_USER", func(ls series.LabelBytes, ps []point) {
		id := string(ls.Get("node")) + "/" + string(ls.Get("cpu"))
		if core := ls.Get("cpucore"); core != nil {
			n, err := strconv.Atoi(string(core))
			require.NoError(t, err)
			require.Equal(t, strconv.Itoa(n/graceCores), string(ls.Get("cpu")))
			sums[id] += ps[0].v
		} else {
			cpus[id] = ps[0].v
		}
	})
	require.Len(t, cpus, 6)
	for id, v := range cpus {
		require.InDelta(t, sums[id]/graceCores, v, 1e-6, id)
	}
}

// legacyNames returns the default metric list of exporter 1.x.
func legacyNames() []string {
	return expand("dcgm_{sm_clock,memory_clock,memory_temp,gpu_temp,power_usage,total_energy_consumption,"+
		"pcie_tx_throughput,pcie_rx_throughput,pcie_replay_counter,gpu_utilization,mem_copy_utilization,"+
		"enc_utilization,dec_utilization,xid_errors,fb_free,fb_used,nvlink_bandwidth_total}",
		"dcgm_fi_prof_{gr_engine_active,pipe_tensor_active,dram_active,pcie_tx_bytes,pcie_rx_bytes}")
}

func TestLegacyExporterNames(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Exporter, c.Nodes, c.Failures, c.EXP = v17, 8, 0, true
		c.NVLink, c.NVSwitch, c.Grace = true, true, 1
	})
	require.ElementsMatch(t, legacyNames(), f.metricNames(v17))
	sets := map[string]bool{}
	names := map[string]bool{}
	for i := range f.nodes {
		var b bytes.Buffer
		require.NoError(t, f.NewPage(f.target("/node/"+f.nodes[i].name+"/metrics")).Write(&b, testTime, false))
		parsePage(t, b.Bytes())
		for name, s := range labelSets(b.String()) {
			names[name] = true
			for _, set := range s {
				sets[set] = true
			}
		}
	}
	require.ElementsMatch(t, legacyNames(), slices.Collect(maps.Keys(names)))
	require.ElementsMatch(t, []string{"gpu uuid", "gpu uuid pod_name pod_namespace container_name"},
		slices.Collect(maps.Keys(sets)))
}

func TestLegacyExporterFullProfile(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Profile = H100Full })
	got := f.metricNames(v17)
	require.Len(t, got, len(legacyFields)+2) // plus the two PCIe throughput metrics
	require.Subset(t, got, append(legacyNames(),
		"dcgm_thermal_violation", "dcgm_ecc_dbe_aggregate_total", "dcgm_nvlink_replay_error_count_total"))
}

func TestLegacyExporterValues(t *testing.T) {
	at := func(v Version) *recorder {
		f := testFleet(t, func(c *Config) {
			c.Exporter, c.Nodes, c.Profile, c.NoJitter = v, 6, H100Full, true
			c.Failures, c.MIG, c.TimeSlicing = 0, 0, 0
		})
		return collect(f, NodeTarget, testTime, testTime+minute)
	}
	old, current := at(v17), at(v483)
	for name, to := range legacyFields {
		oldValues := lastValues(old, to.name, "uuid")
		require.Len(t, oldValues, 48, to.name)
		for id, v := range lastValues(current, "DCGM_FI_"+name, "UUID") {
			if to.div != 1 {
				v = math.Floor(v / to.div)
			}
			require.Equal(t, v, oldValues[id], "%s on %s", to.name, id)
		}
	}
}

func TestLegacyExporterUpgrade(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		onlyEntities(c)
		c.Nodes, c.Failures, c.MIG, c.Exporter, c.UpgradeAt = 4, 0, 0, v17, time.UnixMilli(testTime-day)
	})
	n := &f.nodes[0]
	at := f.exporterUpgradeTime(n)
	c := scrapeRange(f, f.target("/node/"+n.name+"/metrics"), at-3*minute, at+3*minute)
	before, oldAfter := splitValues(c, "dcgm_memory_clock", 0, at)
	newBefore, after := splitValues(c, "DCGM_FI_DEV_MEMORY_CLOCK_HERTZ", 0, at)
	require.Empty(t, oldAfter)
	require.Empty(t, newBefore)
	require.InEpsilon(t, before[0]*1e6, after[0], 1e-9)
	before, after = splitValues(c, "DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES", 0, at)
	require.Empty(t, before)
	require.NotEmpty(t, after)
}

func TestFamilies(t *testing.T) {
	f := testFleet(t, func(c *Config) { withAllOptions(c); c.Nodes, c.Failures, c.Outages = 400, 0, false })
	types := map[string]string{}
	for _, m := range f.Families() {
		require.NotContains(t, types, m.Family)
		types[m.Family] = string(m.Type)
	}
	for name, kind := range map[string]string{
		"DCGM_FI_DEV_GPU_TEMP": "gauge", "DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES": "counter",
		"DCGM_FI_DEV_CPU_UTIL_TOTAL": "gauge", "nccl_bus_bandwidth_gbs": "gauge", "nv_inference_count": "counter",
		"nv_inference_request_summary_us": "summary", "coolant_flow_liters_per_minute": "gauge",
		"vllm:num_requests_running": "gauge", "train_step_total": "counter",
	} {
		require.Equal(t, kind, types[name], name)
	}
}

func BenchmarkScrapeAll(b *testing.B) {
	for _, kind := range []TargetKind{NodeTarget, ncclTarget, tritonTarget} {
		b.Run(string(kind), func(b *testing.B) {
			f := testFleet(b, func(c *Config) {
				withAllOptions(c)
				c.Nodes, c.Grace, c.EXP, c.Failures, c.Churn, c.Sentinels = 50, 1, false, 1, 1, 0
			})
			var scrapers []*Scraper
			for i := range f.targets {
				if f.targets[i].Kind == kind {
					scrapers = append(scrapers, f.NewScraper(&f.targets[i], 0, testTime))
				}
			}
			c := &countingAppender{}
			for _, s := range scrapers {
				s.Scrape(c)
			}
			*c = countingAppender{}
			b.ReportAllocs()
			b.ResetTimer()
			for i := range b.N {
				scrapers[i%len(scrapers)].Scrape(c)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(c.samples), "ns/sample")
		})
	}
}

// exporterLabelNames returns the label names in ls, excluding target and external labels.
func exporterLabelNames(tg *Target, ls series.LabelBytes) []string {
	sb := labels.NewScratchBuilder(0)
	target := map[string]bool{"__name__": true}
	for _, p := range tg.labels(0, exporter{}) {
		target[p.name] = true
	}
	var names []string
	ls.Labels(&sb).Range(func(l labels.Label) {
		if !target[l.Name] {
			names = append(names, l.Name)
		}
	})
	return names
}
