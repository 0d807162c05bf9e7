package fleet

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestClockEventSeries(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Nodes, c.Failures, c.EXP = 1, 0, true })
	src := f.targets[0].newSource(noReplica).(*dcgmSource)
	require.True(t, src.refresh(testTime))
	gpu, grp := &src.gpus[0], src.gpuGroups[0][len(src.gpuGroups[0])-1]
	exposed := func(reasons uint64) (events []string) {
		gpu.throttleReasons = reasons
		src.fillEXP(gpu, grp)
		for i := range grp.len() {
			if l := grp.series(i); l.metric == "DCGM_EXP_CLOCK_EVENTS_COUNT" && !isAbsent(grp.vals[i]) {
				events = append(events, string(series.LabelBytes(l.encodedLabels).Get("clock_event")))
			}
		}
		return events
	}
	require.Equal(t, []string{""}, exposed(0))
	var all []string
	for bit := range 9 {
		events := exposed(1 << bit)
		require.Len(t, events, 1)
		all = append(all, events...)
	}
	require.Equal(t, []string{
		"gpu_idle", "clocks_setting", "power_cap", "hw_slowdown", "sync_boost", "sw_thermal", "hw_thermal",
		"hw_power_brake", "display_clocks",
	}, all)
	require.Equal(t, all, exposed(1<<9-1))
}

func TestEventFamilyLabels(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Nodes, c.Failures, c.EXP = 4, 0, true })
	const device = "gpu UUID pci_bus_id device modelName hostname DCGM_FI_DRIVER_VERSION "
	sets := labelSets(firstPage(t, f, NodeTarget, testTime))
	require.Equal(t, []string{device + "window_size_in_ms"}, sets["DCGM_EXP_XID_ERRORS_COUNT"])
	require.Equal(t, []string{device + "health_watch health_error_code"}, sets["DCGM_EXP_GPU_HEALTH_STATUS"])
	require.Equal(t, []string{device + "peer_gpu link_status"}, sets["DCGM_EXP_P2P_STATUS"])
}

// p2pStatuses returns the peer-to-peer status of each GPU pair.
func p2pStatuses(c *recorder) map[[2]int]string {
	states := map[[2]int]string{}
	c.each("DCGM_EXP_P2P_STATUS", func(ls series.LabelBytes, ps []point) {
		gpu, _ := strconv.Atoi(string(ls.Get("gpu")))
		peer, _ := strconv.Atoi(string(ls.Get("peer_gpu")))
		states[[2]int{gpu, peer}] = string(ls.Get("link_status")) + " " + strconv.Itoa(int(ps[0].v))
	})
	return states
}

func TestP2PStatus(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Nodes, c.Failures, c.EXP, c.MIG = 8, 0, true, 0.2 })
	for i := range f.nodes {
		n := &f.nodes[i]
		want := "OK 0"
		if n.role == roleMIG {
			want = "NotSupported 4"
		}
		states := p2pStatuses(scrapeRange(f, f.target("/node/"+n.name+"/metrics"), testTime, testTime+15*second))
		require.Len(t, states, 8*7)
		for ends, state := range states {
			require.NotEqual(t, ends[0], ends[1])
			require.Equal(t, want, state)
		}
	}
	withFailure(t, linkError, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		before := p2pStatuses(scrapeRange(f, tg, failure.At-2*minute, failure.At-minute))
		after := p2pStatuses(scrapeRange(f, tg, failure.At+minute, failure.At+2*minute))
		require.Len(t, after, 8*7)
		for ends, state := range after {
			want := "OK 0"
			require.Equal(t, want, before[ends])
			if ends[0] == failure.GPU || ends[1] == failure.GPU {
				want = "NotSupported 4"
			}
			require.Equal(t, want, state, "%v", ends)
		}
	})
}

// withPowerCaps configures a training-only fleet with power caps.
func withPowerCaps(c *Config) {
	c.Nodes, c.CollectInterval, c.Failures, c.Rollouts, c.NoJitter = 6, 15*time.Second, 0, 0, true
	c.Inference, c.Video, c.MIG, c.Training, c.TargetSeries = 0, 0, 0, false, false
	c.Profile, c.EXP, c.PowerCaps = H100Full, true, true
}

func TestPowerCapFleetWide(t *testing.T) {
	f := testFleet(t, withPowerCaps)
	limit := f.powerCapIn((testTime - epoch) / week)
	require.Less(t, limit.watts, 585.0, "the cap must be below the power draw of every training job")
	c := collect(f, "", limit.from-10*minute, limit.from+20*minute)
	for _, name := range []string{"DCGM_FI_DEV_POWER_MGMT_LIMIT", "DCGM_FI_DEV_ENFORCED_POWER_LIMIT"} {
		all := byGPU(c, name)
		require.Len(t, all, 48)
		for id, ps := range all {
			for _, p := range ps {
				switch {
				case p.t < limit.from:
					require.Equal(t, 700.0, p.v, id)
				case p.t >= limit.from+15*second:
					require.Equal(t, limit.watts, p.v, id)
				}
			}
		}
	}
	for _, ps := range byGPU(c, "DCGM_FI_DEV_POWER_MGMT_LIMIT_DEF") {
		require.Equal(t, 700.0, ps[len(ps)-1].v)
	}
	maxValue := func(name string, from, to int64) (v float64) {
		for _, ps := range byGPU(c, name) {
			for _, p := range ps {
				if p.t >= from && p.t < to {
					v = max(v, p.v)
				}
			}
		}
		return v
	}
	require.Greater(t, maxValue("DCGM_FI_DEV_POWER_USAGE", limit.from-10*minute, limit.from), 600.0)
	require.InDelta(t, limit.watts, maxValue("DCGM_FI_DEV_POWER_USAGE", limit.from+15*second, never), 1)
	// The hardware power brake engages briefly; the software cap remains.
	events := map[string]int64{}
	c.each("DCGM_EXP_CLOCK_EVENTS_COUNT", func(ls series.LabelBytes, ps []point) {
		event := string(ls.Get("clock_event"))
		events[event] = max(events[event], ps[len(ps)-1].t)
	})
	require.InDelta(t, limit.from+powerBrakeDuration, events["hw_power_brake"], float64(31*second))
	require.Equal(t, events["hw_power_brake"], events["hw_slowdown"])
	require.Greater(t, events["power_cap"], limit.from+19*minute)
}

func TestPowerCapEnergy(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, withPowerCaps)
	limit := f.powerCapIn((testTime - epoch) / week)
	from, to := limit.from-30*minute, limit.from+90*minute
	c := collect(f, NodeTarget, from, to)
	energy, violation := byGPU(c, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION"), byGPU(c, "DCGM_FI_DEV_POWER_VIOLATION")
	throttled := 0
	for id, ps := range byGPU(c, "DCGM_FI_DEV_POWER_USAGE") {
		integral, atLimit := 0.0, 0.0
		for i := 1; i < len(ps); i++ {
			integral += (ps[i].v + ps[i-1].v) / 2 * seconds(ps[i].t-ps[i-1].t)
			if ps[i].t > limit.from && ps[i].v > limit.watts-60 {
				atLimit += 15
			}
		}
		es, vs := energy[id], violation[id]
		require.InEpsilon(t, integral, (es[len(es)-1].v-es[0].v)/1000, 0.02, id)
		if atLimit > 3600 {
			throttled++
			require.Greater(t, (vs[len(vs)-1].v-vs[0].v)/1e9, 0.95*atLimit, id)
		}
	}
	require.Greater(t, throttled, 10)
	// Rack power also drops.
	var before, after float64
	collect(f, cduTarget, from, to).each("rack_power_watts", func(_ series.LabelBytes, ps []point) {
		before, after = before+ps[0].v, after+ps[len(ps)-1].v
	})
	require.Less(t, after, before)
}

// DCGM reports a missing value as a sentinel, called a blank, that depends on the type of the field.
func TestBlankValuesByFieldType(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, func(c *Config) {
		c.Profile, c.Sentinels, c.Garbage, c.Failures, c.CollectInterval = H100Full, 0.002, 0, 0, 15*time.Second
		c.MIG, c.Cooling, c.Training, c.VLLM, c.TargetSeries = 0, false, false, false, false
	})
	c := collect(f, NodeTarget, testTime, testTime+hour)
	blanks := func(name string) []float64 {
		seen := map[float64]bool{}
		for _, ps := range byGPU(c, name) {
			for _, p := range ps {
				if p.v > 1e9 {
					seen[p.v] = true
				}
			}
		}
		return slices.Sorted(maps.Keys(seen))
	}
	require.Equal(t, []float64{2147483632, 2147483633, 2147483634, 2147483635}, blanks("DCGM_FI_DEV_GPU_TEMP"))
	require.Equal(t, []float64{2147483632, 2147483633, 2147483634, 2147483635}, blanks("DCGM_FI_DEV_PCIE_LINK_WIDTH"))
	require.Equal(t, []float64{140737488355328, 140737488355329, 140737488355330, 140737488355331},
		blanks("DCGM_FI_DEV_POWER_USAGE"))
	require.Equal(t, []float64{math.MaxInt64}, blanks("DCGM_FI_DEV_FB_USED"))
}

// Explicit timestamps from a building management system (BMS) lag the scrape, and a repeated one has the same value.
func TestBMSTimestamps(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes, c.Liquid, c.NoJitter, c.TargetSeries, c.BMSTimestamps = 80, 1, true, false, 0.5
	})
	numTimestamped, maxLag, repeated := 0, int64(0), 0
	for i := range f.racks {
		tg := f.target("/cdu/" + f.racks[i].name + "/metrics")
		seen := map[int64]float64{} // across both HA replicas
		timestamped := false
		for replica := range 2 {
			s := f.NewScraper(tg, replica, testTime)
			for range 40 {
				at := s.At()
				c := newRecorder()
				s.Scrape(c)
				c.each("coolant_flow_liters_per_minute", func(_ series.LabelBytes, ps []point) {
					timestamped = timestamped || ps[0].t != at
					lag := at - ps[0].t
					require.True(t, lag >= 0 && lag < 40*second, "timestamp lags the scrape by %d ms", lag)
					maxLag = max(maxLag, lag)
					if v, ok := seen[ps[0].t]; ok {
						repeated++
						require.Equal(t, v, ps[0].v, "different values for timestamp %d", ps[0].t)
					}
					seen[ps[0].t] = ps[0].v
				})
			}
		}
		numTimestamped += int(boolToFloat(timestamped))
		var b bytes.Buffer
		require.NoError(t, f.NewPage(tg).Write(&b, testTime, false))
		p, err := textparse.New(b.Bytes(), "text/plain; version=0.0.4", labels.NewSymbolTable(), textparse.ParserOptions{})
		require.NoError(t, err)
		for {
			entry, err := p.Next()
			if errors.Is(err, io.EOF) {
				break
			}
			require.NoError(t, err)
			if entry == textparse.EntrySeries {
				_, at, _ := p.Series()
				require.Equal(t, timestamped, at != nil)
				require.True(t, at == nil || *at <= testTime && *at > testTime-40*second)
			}
		}
	}
	require.InDelta(t, len(f.racks)/2, numTimestamped, 6)
	require.Greater(t, maxLag, 25*second)
	require.Greater(t, repeated, 100)
}

func TestVLLMCreated(t *testing.T) {
	configure := func(c *Config) { c.Inference, c.Failures, c.VLLMCreated = 0.9, 0, true }
	f := testFleet(t, configure)
	var tg *Target
	for i := range f.targets {
		if f.targets[i].Kind == vllmTarget {
			tg = &f.targets[i]
			break
		}
	}
	jobs, _ := f.servingJobs(tg.node, testTime)
	started := map[string]float64{}
	for _, j := range jobs {
		started[j.pod(tg.node.indexInCluster)] = seconds(j.readyAt())
	}
	count := 0
	c := scrapeRange(f, tg, testTime, testTime+15*second)
	for _, k := range c.order {
		if ls := series.LabelBytes(k); strings.HasSuffix(string(ls.Get("__name__")), "_created") {
			count++
			require.Equal(t, started[string(ls.Get("pod"))], c.series[k][0].v, "%s", ls)
		}
	}
	require.Equal(t, len(jobs)*(len(vllmCounters)+len(vllmReasons)+len(vllmHistograms)), count)

	// _created series are separate gauges in the text format and start timestamps in OpenMetrics.
	var b bytes.Buffer
	require.NoError(t, f.NewPage(tg).Write(&b, testTime, false))
	require.Contains(t, b.String(), "# TYPE vllm:request_success_created gauge\n")
	require.Contains(t, b.String(), "# TYPE vllm:time_to_first_token_seconds_created gauge\n")
	b.Reset()
	require.NoError(t, f.NewPage(tg).Write(&b, testTime, true))
	p := textparse.NewOpenMetricsParser(b.Bytes(), labels.NewSymbolTable(), textparse.WithOMParserSTSeriesSkipped())
	counters := 0
	for {
		entry, err := p.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
		if entry != textparse.EntrySeries {
			continue
		}
		var ls labels.Labels
		p.Labels(&ls)
		name := ls.Get("__name__")
		require.NotContains(t, name, "_created")
		if strings.HasSuffix(name, "_total") || strings.HasSuffix(name, "_bucket") {
			counters++
			require.Equal(t, int64(1000*started[ls.Get("pod")]), p.StartTimestamp(), "%s", ls)
		}
	}
	require.Greater(t, counters, 100*len(jobs))
}

// A driver error (XID) changes the labels of a few series. No other series may get a stale marker.
func TestXIDPreservesUnrelatedSeries(t *testing.T) {
	common := []string{
		"DCGM_FI_DEV_XID_ERRORS", "DCGM_EXP_XID_ERRORS_COUNT",
		"DCGM_EXP_CLOCK_EVENTS_COUNT", "DCGM_EXP_GPU_HEALTH_STATUS",
	}
	for kind, mayEnd := range map[FailureKind][]string{
		memoryError: common,
		linkError:   append(slices.Clone(common), "DCGM_EXP_P2P_STATUS"),
	} {
		withFailure(t, kind, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
			c := scrapeRange(f, tg, failure.At-3*minute, failure.At+10*minute)
			stale := 0
			for _, k := range c.order {
				ls, ps := series.LabelBytes(k), c.series[k]
				for i, p := range ps {
					require.True(t, i == 0 || p.t > ps[i-1].t, "%s has two samples at %d", ls, p.t)
					if value.IsStaleNaN(p.v) {
						stale++
						require.Contains(t, mayEnd, string(ls.Get("__name__")))
					}
				}
			}
			require.Positive(t, stale)
		})
	}
}
