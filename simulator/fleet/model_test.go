package fleet

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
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

// expand performs shell-style brace expansion.
func expand(templates ...string) []string {
	var out []string
	for _, t := range templates {
		from := strings.IndexByte(t, '{')
		if from < 0 {
			out = append(out, t)
			continue
		}
		to := from + strings.IndexByte(t[from:], '}')
		for _, alt := range strings.Split(t[from+1:to], ",") {
			out = append(out, expand(t[:from]+alt+t[to+1:])...)
		}
	}
	return out
}

// h100Names returns the expected metric names, taken from the DCGM field list.
func h100Names() (defaults, all []string) {
	defaults = expand(
		"DCGM_FI_DEV_{SM_CLOCK,MEM_CLOCK,MEMORY_TEMP,GPU_TEMP,POWER_USAGE,TOTAL_ENERGY_CONSUMPTION}",
		"DCGM_FI_DEV_{PCIE_REPLAY_COUNTER,GPU_UTIL,MEM_COPY_UTIL,ENC_UTIL,DEC_UTIL,XID_ERRORS,FB_FREE,FB_USED}",
		"DCGM_FI_DEV_{FB_RESERVED,UNCORRECTABLE_REMAPPED_ROWS,CORRECTABLE_REMAPPED_ROWS,ROW_REMAP_FAILURE}",
		"DCGM_FI_DEV_{NVLINK_BANDWIDTH_TOTAL,VGPU_LICENSE_STATUS}",
		"DCGM_FI_PROF_{GR_ENGINE_ACTIVE,PIPE_TENSOR_ACTIVE,DRAM_ACTIVE,PCIE_TX_BYTES,PCIE_RX_BYTES}")
	all = append(slices.Clone(defaults), expand(
		"DCGM_FI_DEV_{MEM_MAX_OP_TEMP,GPU_MAX_OP_TEMP,ENFORCED_POWER_LIMIT,POWER_VIOLATION,THERMAL_VIOLATION}",
		"DCGM_FI_DEV_{ECC_SBE_VOL_TOTAL,ECC_DBE_VOL_TOTAL,ROW_REMAP_PENDING,PCIE_LINK_WIDTH,PCIE_MAX_LINK_WIDTH}",
		"DCGM_FI_DEV_NVLINK_{CRC_FLIT,CRC_DATA,REPLAY,RECOVERY}_ERROR_COUNT_TOTAL")...)
	return defaults, all
}

func TestProfileSubset(t *testing.T) {
	subset := []string{"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_THERMAL_VIOLATION"}
	f := testFleet(t, func(c *Config) {
		c.Profile = Extended
		c.Metrics = subset
	})
	if got := f.metricNames(); !slices.Equal(got, subset) {
		t.Errorf("got %q, want %q", got, subset)
	}
	c := DefaultConfig()
	c.Metrics = subset
	if _, err := New(c); err == nil || !strings.Contains(err.Error(), "has only 1 of the 2 metrics") {
		t.Errorf("metric outside the profile: got error %v", err)
	}
}

func TestProfileMetricNames(t *testing.T) {
	defaults, all := h100Names()
	if len(defaults) != 25 || len(all) != 39 {
		t.Fatalf("the expected lists have %d and %d names, want 25 and 39", len(defaults), len(all))
	}
	for p, want := range map[Profile][]string{Default25: defaults, Extended: all} {
		f := testFleet(t, func(c *Config) { c.Profile = p })
		got := f.metricNames()
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", p, got, want)
		}
		// The first node has neither MIG nor time slicing, so each of its GPUs exposes each metric once.
		perGPU := map[string]int{}
		c := collect(f, NodeTarget, testTime, testTime+15*second)
		for _, k := range c.order {
			ls := series.LabelBytes(k)
			name := string(ls.Get("__name__"))
			if strings.HasPrefix(name, "DCGM_") && string(ls.Get("node")) == f.nodes[0].name {
				perGPU[string(ls.Get("gpu"))]++
			}
		}
		for g, n := range perGPU {
			if n != len(want) {
				t.Errorf("%s: GPU %s has %d series, want %d", p, g, n, len(want))
			}
		}
		if len(perGPU) != 8 {
			t.Errorf("%s: the first node shows %d GPUs, want 8", p, len(perGPU))
		}
	}
}

// parsePage parses a page with the Prometheus parser and fails the test on duplicates.
func parsePage(t *testing.T, page []byte) map[string]float64 {
	t.Helper()
	const contentType = "text/plain; version=0.0.4; charset=utf-8"
	p, err := textparse.New(page, contentType, labels.NewSymbolTable(), textparse.ParserOptions{})
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]float64{}
	types := map[string]bool{}
	for {
		entry, err := p.Next()
		if errors.Is(err, io.EOF) {
			return got
		}
		if err != nil {
			t.Fatalf("parse page: %v", err)
		}
		switch entry {
		case textparse.EntryType:
			name, _ := p.Type()
			if types[string(name)] {
				t.Errorf("duplicate TYPE for %s", name)
			}
			types[string(name)] = true
		case textparse.EntrySeries:
			_, _, v := p.Series()
			var ls labels.Labels
			p.Labels(&ls)
			ls = ls.WithoutEmpty()
			if _, dup := got[ls.String()]; dup {
				t.Errorf("duplicate series %s", ls)
			}
			if name, dup := ls.HasDuplicateLabelNames(); dup {
				t.Errorf("series %s has label %s twice", ls, name)
			}
			got[ls.String()] = v
		}
	}
}

func TestPagesMatchScrapes(t *testing.T) {
	skipIfShort(t)
	for name, configure := range map[string]func(*Config){
		"events":       withEvents,
		"exporter 1.7": func(c *Config) { withEvents(c); c.Exporter = v17 },
	} {
		t.Run(name, func(t *testing.T) { checkPagesMatchScrapes(t, testFleet(t, configure)) })
	}
}

func checkPagesMatchScrapes(t *testing.T, f *Fleet) {
	compared := 0
	for i := range f.targets {
		tg := &f.targets[i]
		s := f.NewScraper(tg, 0, testTime)
		at := s.At()
		var b bytes.Buffer
		if err := f.NewPage(tg).Write(&b, at); err != nil {
			if series.KindOf(err) != series.Unavailable {
				t.Errorf("%s: %v", tg.Path(), err)
			}
			continue
		}
		page := parsePage(t, b.Bytes())
		c := newRecorder()
		s.Scrape(c)
		target := map[string]bool{}
		for _, p := range tg.labels(0) {
			target[p.name] = true
		}
		sb := labels.NewScratchBuilder(0)
		sent := 0
		for _, k := range c.order {
			ls := series.LabelBytes(k).Labels(&sb)
			if ls.Get("__name__") == "up" {
				continue
			}
			sent++
			onPage := labels.NewBuilder(ls)
			ls.Range(func(l labels.Label) {
				if target[l.Name] {
					onPage.Del(l.Name)
				}
			})
			v, ok := page[onPage.Labels().String()]
			if !ok {
				t.Fatalf("%s: %s is not on the page", tg.Path(), onPage.Labels())
			}
			if want := c.series[k][0].v; math.Float64bits(v) != math.Float64bits(want) {
				t.Errorf("%s: %s is %v on the page and %v in remote write", tg.Path(), onPage.Labels(), v, want)
			}
		}
		if sent != len(page) {
			t.Errorf("%s: %d series on the page, %d in remote write", tg.Path(), len(page), sent)
		}
		compared += sent
	}
	if compared < 5000 {
		t.Errorf("only %d series were compared", compared)
	}
}

func TestTimeSlicesMatchDevice(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 8
		c.Inference = 0.9
		c.TimeSlicing = 1
		c.MIG = 0
		c.Failures = 0
	})
	c := collect(f, NodeTarget, testTime, testTime+15*second)
	device, slices := map[string]float64{}, map[string][]float64{}
	c.each("DCGM_FI_DEV_FB_USED", func(ls series.LabelBytes, ps []point) {
		id := string(ls.Get("UUID"))
		switch {
		case ls.Get("vgpu") != nil && ls.Get("pod") != nil:
			slices[id] = append(slices[id], ps[0].v)
		case ls.Get("vgpu") == nil:
			device[id] = ps[0].v
		}
	})
	if len(slices) < 10 {
		t.Fatalf("only %d GPUs are time-sliced", len(slices))
	}
	for id, vs := range slices {
		for _, v := range vs {
			if v != device[id] {
				t.Errorf("%s: time slice reports %v, want the device's value %v", id, v, device[id])
			}
		}
		if len(vs) < 2 || len(vs) > 4 {
			t.Errorf("%s has %d slices, want 2 to 4", id, len(vs))
		}
	}
}

func TestFrameBufferTotal(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, withEvents)
	c := collect(f, NodeTarget, testTime, testTime+3*minute)
	sums := map[string]float64{}
	for _, part := range []string{"FREE", "USED", "RESERVED"} {
		c.each("DCGM_FI_DEV_FB_"+part, func(ls series.LabelBytes, ps []point) {
			for _, p := range ps {
				if !value.IsStaleNaN(p.v) {
					id := fmt.Sprint(string(ls.Get("UUID")), string(ls.Get("GPU_I_ID")), string(ls.Get("vgpu")), p.t)
					sums[id] += p.v
				}
			}
		})
	}
	if len(sums) == 0 {
		t.Fatal("no frame buffer samples")
	}
	for id, sum := range sums {
		if sum != fbTotal {
			t.Errorf("%s: free + used + reserved is %v, want %d", id, sum, fbTotal)
		}
	}
}

// byGPU merges a metric's samples by GPU across pod label changes, skipping MIG instances and time slices.
func byGPU(c *recorder, name string) map[string][]point {
	out := map[string][]point{}
	c.each(name, func(ls series.LabelBytes, ps []point) {
		if ls.Get("GPU_I_ID") != nil || ls.Get("vgpu") != nil {
			return
		}
		id := string(ls.Get("UUID"))
		for _, p := range ps {
			if !value.IsStaleNaN(p.v) {
				out[id] = append(out[id], p)
			}
		}
	})
	for _, ps := range out {
		slices.SortFunc(ps, func(a, b point) int { return int(a.t - b.t) })
	}
	return out
}

func TestEnergyMatchesPower(t *testing.T) {
	skipIfShort(t)
	// The range includes failures, job changes and driver reloads.
	f := testFleet(t, func(c *Config) {
		c.Nodes = 10
		c.CollectInterval = 15 * time.Second
		c.Failures = 20
		c.NoJitter = true
		c.MIG = 0
		c.Cooling = false
		c.Training = false
		c.VLLM = false
		c.TargetSeries = false
	})
	c := collect(f, NodeTarget, testTime, testTime+21*hour)
	power := byGPU(c, "DCGM_FI_DEV_POWER_USAGE")
	energy := byGPU(c, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION")
	resets, checked := 0, 0
	for id, es := range energy {
		// A GPU that is off the bus reports power but no energy.
		ps := slices.DeleteFunc(power[id], func(p point) bool {
			_, found := slices.BinarySearchFunc(es, p.t, func(e point, t int64) int { return cmp.Compare(e.t, t) })
			return !found
		})
		if len(ps) != len(es) {
			t.Fatalf("%s: %d power and %d energy samples", id, len(ps), len(es))
		}
		from := 0
		integral := 0.0
		for i := 1; i < len(es); i++ {
			if es[i].v < es[i-1].v || es[i].t-es[i-1].t > 5*minute {
				resets++
				// Energy is in millijoules. 2e9 is less than an hour at 700 W.
				if es[i].v < es[i-1].v && es[i].v > 2e9 {
					t.Errorf("%s: energy reset from %v to %v, want about 0", id, es[i-1].v, es[i].v)
				}
				from = i
				integral = 0
				continue
			}
			integral += (ps[i].v + ps[i-1].v) / 2 * seconds(es[i].t-es[i-1].t)
			if i-from == 240*4 { // four hours of 15 s scrapes
				got := (es[i].v - es[from].v) / 1000
				if math.Abs(got-integral) > 0.02*integral {
					t.Errorf("%s from %d to %d: energy grew by %.0f J, want %.0f J (%.1f%%)",
						id, es[from].t, es[i].t, got, integral, 100*(got/integral-1))
				}
				checked++
				from = i
				integral = 0
			}
		}
	}
	// Without resets, the 80 GPUs would have five ranges each.
	if checked < 250 {
		t.Errorf("only %d four-hour ranges were checked", checked)
	}
	if resets > len(energy)*3 {
		t.Errorf("got %d energy resets on %d GPUs in 21 hours, want at most 3 per GPU", resets, len(energy))
	}
}

func TestCounterResets(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, func(c *Config) {
		withEvents(c)
		c.Nodes = 100
		c.Clusters = 1
		c.MIG = 0
		c.Failures = 10
		c.ScrapeInterval = 2 * time.Minute
	})
	// Cover one failure and repair of each kind, and a driver upgrade.
	seen := map[FailureKind]bool{}
	resets := 0
	for _, failure := range f.Failures(testTime, testTime+60*day) {
		if seen[failure.Kind] || failure.Until-failure.At > 13*hour {
			continue
		}
		seen[failure.Kind] = true
		resets += checkResets(t, f, f.node(failure.Node), failure.At-hour, failure.Until+2*hour)
	}
	if len(seen) < 7 {
		t.Errorf("got %d failure kinds, want at least 7", len(seen))
	}
	n := &f.nodes[0]
	upgrade := f.driverUpgradeTime(n, f.upgradesBefore(n, testTime))
	resets += checkResets(t, f, n, upgrade-hour, upgrade+hour)
	if resets < 50 {
		t.Errorf("got %d counter resets, want at least 50", resets)
	}
}

// checkResets scrapes n and returns the number of counter resets. Each must coincide with a driver load, and lifetime
// counters must never reset.
func checkResets(t *testing.T, f *Fleet, n *gpuNode, from, to int64) (resets int) {
	t.Helper()
	c := scrapeRange(f, f.target("/node/"+n.name+"/metrics"), from, to)
	loads := map[int64]bool{}
	for at := from; at < to; at += minute {
		d, _ := f.driverAt(n, at)
		loads[d.loadedAt] = true
	}
	for _, m := range f.metrics.all {
		// NVLink bandwidth has the type of a counter, but its values are rates.
		if m.kind != counter || strings.Contains(m.name, "_BANDWIDTH_") {
			continue
		}
		persistent := strings.Contains(m.name, "_AGG_") || strings.Contains(m.name, "REMAPPED") ||
			strings.Contains(m.name, "RETIRED")
		for id, ps := range byGPU(c, m.name) {
			for i := 1; i < len(ps); i++ {
				if ps[i].v >= ps[i-1].v {
					continue
				}
				resets++
				reloaded := false
				for at := range loads {
					if ps[i-1].t < at && at <= ps[i].t {
						reloaded = true
					}
				}
				if persistent || !reloaded {
					t.Errorf("%s of %s on %s reset from %v to %v between %d and %d; driver loads: %v",
						m.name, id, n.name, ps[i-1].v, ps[i].v, ps[i-1].t, ps[i].t, loads)
				}
			}
		}
	}
	return resets
}

func TestCollectInterval(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.ScrapeInterval = 5 * time.Second
		c.CollectInterval = 30 * time.Second
		c.NoJitter = true
		c.Failures = 0
	})
	c := collect(f, NodeTarget, testTime, testTime+30*minute)
	changes, pairs := 0, 0
	for _, ps := range byGPU(c, "DCGM_FI_DEV_POWER_USAGE") {
		for i := 1; i < len(ps); i++ {
			pairs++
			if ps[i].v != ps[i-1].v {
				changes++
			}
		}
	}
	if share := float64(changes) / float64(pairs); share < 0.13 || share > 0.17 {
		t.Errorf("power changes at %.1f%% of scrapes, want a sixth", 100*share)
	}
}

func TestJobChurn(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 600
		c.Failures = 0
		c.Rollouts = 0
		c.MIG = 0
	})
	const days = 20
	changes, gpuDays := 0, 0.0
	var weights, hours []float64 // per job, weighted by GPUs below
	sizes := map[int]bool{}
	for i := range f.nodes {
		n := &f.nodes[i]
		// A unit is what a job is given: a whole training node, or one GPU of any other node.
		units, gpus := 1, 8.0
		if n.role != roleTraining {
			units = 8
			gpus = 1.0
		}
		for u := range units {
			gpuDays += gpus * days
			for at := testTime; at < testTime+days*day; {
				j := f.jobAt(n, u, at)
				if at < j.start || at >= j.end || j.allocatedAt < j.start || j.allocatedAt >= j.end {
					t.Fatalf("invalid job at %d: starts at %d, allocated at %d, ends at %d", at, j.start, j.allocatedAt, j.end)
				}
				if j.kind != jobNone {
					changes += 2 * int(gpus) // once at allocation and once at release
					weights = append(weights, gpus)
					hours = append(hours, float64(j.end-j.allocatedAt)/float64(hour))
					if n.role == roleTraining {
						sizes[j.numGPUs] = true
					}
				}
				at = j.end
			}
		}
	}
	// Jobs are drawn at random, so these bounds are loose margins around the targets in the messages.
	if got := float64(changes) / gpuDays; got < 2.2 || got > 4.2 {
		t.Errorf("%.2f label changes per GPU-day, want about 3", got)
	}
	if m := weightedMedian(hours, weights); m < 3.5 || m > 9 {
		t.Errorf("GPU-weighted median of job durations is %.1f h, want about 6", m)
	}
	if longest := slices.Max(hours); longest < 10*24 {
		t.Errorf("longest job ran %.0f h, want at least 240", longest)
	}
	for s := range sizes {
		if s < 8 || s > 4096 || s&(s-1) != 0 {
			t.Errorf("job has %d GPUs, want a power of two from 8 to 4096", s)
		}
	}
	if len(sizes) < 4 {
		t.Errorf("only %d distinct job sizes", len(sizes))
	}
}

func weightedMedian(xs, ws []float64) float64 {
	order := make([]int, len(xs))
	total := 0.0
	for i := range order {
		order[i] = i
		total += ws[i]
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Compare(xs[a], xs[b]) })
	sum := 0.0
	for _, i := range order {
		sum += ws[i]
		if sum >= total/2 {
			return xs[i]
		}
	}
	return 0
}

func TestMultiNodeJob(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 16
		c.Failures = 0
		c.Rollouts = 0
		c.Inference = 0
		c.Video = 0
		c.MIG = 0
	})
	for at := testTime; at < testTime+30*day; at += 6 * hour {
		for i := range f.nodes {
			j := f.jobAt(&f.nodes[i], 0, at)
			for local := j.firstUnit; local < j.firstUnit+j.numUnits; local++ {
				if o := f.jobAt(&f.nodes[local], 0, at); o.key != j.key || o.name != j.name || o.end != j.end {
					t.Fatalf("nodes %d and %d should share a job, got %s and %s", i, local, j.name, o.name)
				}
			}
		}
	}
}

func TestStaleMarkers(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, func(c *Config) {
		withEvents(c)
		c.Nodes = 5
		c.Clusters = 1
		c.Churn = 20
	})
	c := collect(f, "", testTime, testTime+80*minute)
	stale := 0
	for _, k := range c.order {
		ps := c.series[k]
		for i, p := range ps {
			if i > 0 && p.t <= ps[i-1].t {
				t.Fatalf("%s: sample at %d follows one at %d", series.LabelBytes(k), p.t, ps[i-1].t)
			}
			if value.IsStaleNaN(p.v) {
				stale++
				if i == 0 || value.IsStaleNaN(ps[i-1].v) {
					t.Errorf("%s: stale marker at %d has no preceding sample", series.LabelBytes(k), p.t)
				}
				continue
			}
			// Scrapes are 15 s apart. This bound and the 20 s below leave room for jitter.
			if i > 0 && p.t-ps[i-1].t > 16*second && !value.IsStaleNaN(ps[i-1].v) {
				t.Errorf("%s: gap from %d to %d without a stale marker", series.LabelBytes(k), ps[i-1].t, p.t)
			}
		}
		if last := ps[len(ps)-1]; last.t < testTime+80*minute-20*second && !value.IsStaleNaN(last.v) {
			t.Errorf("%s ends at %d without a stale marker", series.LabelBytes(k), last.t)
		}
		if t.Failed() {
			return
		}
	}
	if stale < 1000 {
		t.Errorf("only %d stale markers", stale)
	}
}

func TestMIGInstanceIDReuse(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 2
		c.MIG = 1
		c.Inference = 0
		c.Video = 0
		c.Failures = 0
	})
	profiles := map[string]map[string]bool{} // by GPU and instance id
	counts := map[string]int{"1g.10gb": 7, "2g.20gb": 3, "3g.40gb": 2, "7g.80gb": 1}
	for at := testTime; at < testTime+10*day; at += 3 * hour {
		src := f.targets[0].newSource(0)
		if !src.refresh(at) {
			continue
		}
		perGPU := map[string]int{}
		power := map[string]map[float64]bool{}
		for _, g := range src.groups() {
			// Assemble the group's first series from the labels that sort before and after its metric name.
			ls := series.LabelBytes(append(append(slices.Clone(g.head), g.plain[0].encodedName...), g.tail...))
			gpu := string(ls.Get("gpu"))
			id := string(ls.Get("GPU_I_ID"))
			profile := string(ls.Get("GPU_I_PROFILE"))
			k := gpu + "/" + id
			if profiles[k] == nil {
				profiles[k] = map[string]bool{}
			}
			profiles[k][profile] = true
			perGPU[gpu+" "+profile]++
			for i := range g.len() {
				if g.series(i).family.name == "DCGM_FI_DEV_GPU_UTIL" {
					t.Fatal("a MIG instance has GPU_UTIL")
				}
				if g.series(i).family.name == "DCGM_FI_DEV_POWER_USAGE" {
					if power[gpu] == nil {
						power[gpu] = map[float64]bool{}
					}
					power[gpu][g.vals[i]] = true
				}
			}
		}
		for k, n := range perGPU {
			if _, profile, _ := strings.Cut(k, " "); n != counts[profile] {
				t.Errorf("GPU and profile %s: %d instances, want %d", k, n, counts[profile])
			}
		}
		for gpu, values := range power {
			if len(values) != 1 {
				t.Errorf("instances of GPU %s report %d distinct power values, want 1", gpu, len(values))
			}
		}
	}
	reused := 0
	for _, p := range profiles {
		if len(p) > 1 {
			reused++
		}
	}
	if reused == 0 {
		t.Error("no instance ID was reused for another profile")
	}
}

// withFailure runs check in a subtest. It picks a failure of the given kind on a busy GPU, far from any other reboot.
func withFailure(t *testing.T, kind FailureKind, check func(t *testing.T, f *Fleet, tg *Target, failure Failure)) {
	t.Run(kind.String(), func(t *testing.T) {
		f := testFleet(t, func(c *Config) {
			c.Nodes = 200
			c.Profile = Extended
			c.Failures = 10
			c.MIG = 0
			c.Cooling = false
			c.Training = false
			c.VLLM = false
		})
		for _, failure := range f.Failures(testTime, testTime+60*day) {
			if failure.Kind != kind {
				continue
			}
			n := f.node(failure.Node)
			j := f.jobAt(n, max(failure.GPU, 0), failure.At)
			if j.kind != jobTraining || failure.At-j.allocatedAt < hour || j.end-failure.At < 3*hour ||
				failure.Until-failure.At < 40*minute {
				continue // Signatures are clearest on a busy GPU.
			}
			if d, _ := f.driverAt(n, failure.At); failure.At-d.loadedAt < hour {
				continue
			}
			if u := f.driverUpgradeTime(n, f.upgradesBefore(n, failure.At)); u < failure.Until+hour {
				continue
			}
			check(t, f, f.target("/node/"+failure.Node+"/metrics"), failure)
			return
		}
		t.Fatal("no suitable failure found")
	})
}

func scrapeRange(f *Fleet, tg *Target, from, to int64) *recorder {
	c := newRecorder()
	for s := f.NewScraper(tg, 0, from); s.At() < to; {
		s.Scrape(c)
	}
	return c
}

// splitValues returns one GPU's values for the metric, split at the given time.
func splitValues(c *recorder, name string, gpu int, at int64) (before, after []float64) {
	var points []point
	c.each(name, func(ls series.LabelBytes, ps []point) {
		if string(ls.Get("gpu")) == strconv.Itoa(gpu) {
			points = append(points, ps...)
		}
	})
	slices.SortFunc(points, func(a, b point) int { return int(a.t - b.t) })
	for _, p := range points {
		switch {
		case value.IsStaleNaN(p.v):
		case p.t < at:
			before = append(before, p.v)
		default:
			after = append(after, p.v)
		}
	}
	return before, after
}

func mean(xs []float64) float64 {
	sum := 0.0
	for _, x := range xs {
		sum += x
	}
	return sum / float64(len(xs))
}

// Scrapes are 15 s apart, so the lower bounds of 70 and 100 samples stand for 19 and 29 minutes (76 and 116 scrapes).
func TestFailureSignatures(t *testing.T) {
	up := func(c *recorder) (ups []float64) {
		c.each("up", func(_ series.LabelBytes, ps []point) {
			for _, p := range ps {
				ups = append(ups, p.v)
			}
		})
		return ups
	}
	withFailure(t, vanished, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-30*minute, failure.At+20*minute)
		before, after := splitValues(c, "DCGM_FI_DEV_GPU_TEMP", failure.GPU, failure.At+minute)
		if len(before) == 0 || len(after) != 0 {
			t.Errorf("got %d samples before the failure and %d after, want samples only before", len(before), len(after))
		}
		if _, after := splitValues(c, "DCGM_FI_DEV_GPU_TEMP", (failure.GPU+1)%8, failure.At+minute); len(after) < 70 {
			t.Errorf("neighboring GPU has only %d samples after the failure", len(after))
		}
		if slices.Contains(up(c), 0) {
			t.Error("up dropped to 0, but the target should stay up")
		}
	})
	withFailure(t, memoryError, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-20*minute, failure.Until+20*minute)
		before, after := splitValues(c, "DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS", failure.GPU, failure.At+minute)
		if after[len(after)-1] != before[0]+1 {
			t.Errorf("remapped rows go from %v to %v, want one more", before[0], after[len(after)-1])
		}
		foundCode := false
		c.each("DCGM_FI_DEV_XID_ERRORS", func(ls series.LabelBytes, ps []point) {
			if string(ls.Get("gpu")) == strconv.Itoa(failure.GPU) && string(ls.Get("err_code")) == strconv.Itoa(failure.XID) &&
				ps[0].v == float64(failure.XID) {
				foundCode = true
			}
		})
		if !foundCode {
			t.Errorf("no XID_ERRORS series with err_code %d", failure.XID)
		}
		_, after = splitValues(c, "DCGM_FI_DEV_XID_ERRORS", failure.GPU, failure.Until+rebootDuration+minute)
		if len(after) == 0 || slices.Max(after) != 0 {
			t.Errorf("after the repair XID_ERRORS is %v, want 0", after)
		}
	})
	withFailure(t, overheating, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-20*minute, min(failure.Until, failure.At+50*minute))
		before, after := splitValues(c, "DCGM_FI_DEV_MEMORY_TEMP", failure.GPU, failure.At)
		if hot := slices.Max(after); hot < 95 || hot <= slices.Max(before) {
			t.Errorf("memory temperature went from %v to %v, want a rise to at least 95", slices.Max(before), hot)
		}
		_, after = splitValues(c, "DCGM_FI_DEV_THERMAL_VIOLATION", failure.GPU, failure.At)
		if after[len(after)-1] <= after[0] {
			t.Error("thermal violation counter did not increase")
		}
		// XIDs up to 43 are caused by applications, and can occur at any time.
		if _, codes := splitValues(c, "DCGM_FI_DEV_XID_ERRORS", failure.GPU, failure.At); slices.Max(codes) > 43 {
			t.Errorf("unexpected XID %v", slices.Max(codes))
		}
	})
	withFailure(t, linkError, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-30*minute, min(failure.Until, failure.At+30*minute))
		before, after := splitValues(c, "DCGM_FI_DEV_NVLINK_BANDWIDTH_TOTAL", failure.GPU, failure.At+minute)
		if r := mean(after) / mean(before); r > 0.75 {
			t.Errorf("bandwidth fell to %.2f of its previous value, want about half", r)
		}
		_, after = splitValues(c, "DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL", failure.GPU, failure.At+minute)
		if after[len(after)-1] == 0 {
			t.Error("NVLink replay counter did not increase")
		}
	})
	withFailure(t, firmwareHang, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-20*minute, failure.At+30*minute)
		_, after := splitValues(c, "DCGM_FI_DEV_POWER_USAGE", failure.GPU, failure.At+minute)
		if len(after) < 100 || slices.Max(after) != slices.Min(after) {
			t.Errorf("power ranges from %v to %v, want constant", slices.Min(after), slices.Max(after))
		}
		_, other := splitValues(c, "DCGM_FI_DEV_POWER_USAGE", (failure.GPU+1)%8, failure.At+minute)
		if slices.Max(other) == slices.Min(other) {
			t.Error("neighboring GPU is also frozen")
		}
	})
	withFailure(t, nodeDown, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-5*minute, failure.At+5*minute)
		ups := up(c)
		if ups[0] != 1 || ups[len(ups)-1] != 0 {
			t.Errorf("up went from %v to %v, want 1 to 0", ups[0], ups[len(ups)-1])
		}
		if _, after := splitValues(c, "DCGM_FI_DEV_GPU_TEMP", 0, failure.At+minute); len(after) != 0 {
			t.Errorf("got %d samples after the failure, want none", len(after))
		}
	})
	withFailure(t, hostEngineHang, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-5*minute, failure.At+20*minute)
		if slices.Contains(up(c), 0) {
			t.Error("up dropped to 0, but the target should stay up")
		}
		for gpu := range 8 {
			_, after := splitValues(c, "DCGM_FI_DEV_POWER_USAGE", gpu, failure.At+minute)
			if len(after) < 70 || slices.Max(after) != slices.Min(after) {
				t.Errorf("GPU %d: want at least 70 constant power samples, got %d samples", gpu, len(after))
			}
		}
	})
	withFailure(t, narrowLink, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-30*minute, failure.At+30*minute)
		before, after := splitValues(c, "DCGM_FI_DEV_PCIE_LINK_WIDTH", failure.GPU, failure.At+minute)
		if before[0] != 16 || after[0] != 8 {
			t.Errorf("link width went from %v to %v, want 16 to 8", before[0], after[0])
		}
	})
}

func TestCoolantLoss(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Liquid = 1
		c.Failures = 0
		c.Inject = []Injection{{Kind: "coolant_loss", Target: "r0001", Start: time.UnixMilli(testTime)}}
	})
	c := scrapeRange(f, f.target("/cdu/gpu-eu-01-r0001/metrics"), testTime-3*minute, testTime+8*minute)
	var ratios []float64
	c.each("coolant_flow_liters_per_minute", func(_ series.LabelBytes, ps []point) {
		ratios = append(ratios, ps[len(ps)-1].v/ps[0].v)
	})
	// The flow falls by maxFlowLoss, 54%, within five minutes.
	require.InDeltaSlice(t, []float64{0.5}, ratios, 0.1)
}

func TestFailureRate(t *testing.T) {
	f := testFleet(t, func(c *Config) { c.Nodes = 2000 })
	const days = 90
	n := len(f.Failures(testTime, testTime+days*day))
	if rate := 1000 * float64(n) / (2000 * days); rate < 3 || rate > 5 {
		t.Errorf("%.2f failures per 1,000 node-days, want about 4", rate)
	}
	byNode := map[string]int{}
	for _, x := range f.Failures(testTime, testTime+days*day) {
		byNode[x.Node]++
	}
	proneFailures := 0
	for i := range f.nodes {
		if f.nodes[i].failureProne {
			proneFailures += byNode[f.nodes[i].name]
		}
	}
	// 5% of the nodes fail ten times as often, so their share is 0.5 / (0.95 + 0.5).
	if share := float64(proneFailures) / float64(n); share < 0.2 || share > 0.5 {
		t.Errorf("failure-prone nodes had %.0f%% of failures, want about a third", 100*share)
	}
}

func TestHAPairSeries(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 3
		c.NoJitter = true
		c.Failures = 0
		c.Rollouts = 0
	})
	for i := range f.targets {
		tg := &f.targets[i]
		a := f.NewScraper(tg, 0, testTime)
		b := f.NewScraper(tg, 1, testTime)
		ca, cb := newRecorder(), newRecorder()
		const interval = 15 * second
		offsetA := a.At() % interval
		offsetB := b.At() % interval
		for range 40 {
			if a.At()%interval != offsetA || b.At()%interval != offsetB {
				t.Fatalf("%s: scrape offset changed", tg.Path())
			}
			a.Scrape(ca)
			b.Scrape(cb)
		}
		strip := func(c *recorder) map[string]bool {
			names := map[string]bool{}
			sb := labels.NewScratchBuilder(0)
			for _, k := range c.order {
				ls := labels.NewBuilder(series.LabelBytes(k).Labels(&sb)).Del("prometheus_replica").Labels()
				names[ls.String()] = true
			}
			return names
		}
		sa, sb := strip(ca), strip(cb)
		for k := range sa {
			// The replicas scrape at different times, so only one of them may see a workload that starts or ends.
			if !sb[k] && tg.Kind == NodeTarget && !strings.Contains(k, "pod=") && !strings.Contains(k, "hpc_job=") {
				t.Errorf("HA replica 1 is missing %s", k)
			}
		}
	}
}

func TestHistogramsAreCumulative(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 12
		c.Failures = 0
	})
	c := collect(f, vllmTarget, testTime, testTime+10*minute)
	train := collect(f, trainTarget, testTime, testTime+10*minute)
	c.order = append(c.order, train.order...)
	maps.Copy(c.series, train.series)
	type bucket struct {
		le float64
		ps []point
	}
	sets := map[string][]bucket{}
	counts := map[string][]point{}
	sb := labels.NewScratchBuilder(0)
	for _, k := range c.order {
		ls := series.LabelBytes(k).Labels(&sb)
		name := ls.Get("__name__")
		id := labels.NewBuilder(ls).Del("le", "__name__").Labels().String()
		if base, ok := strings.CutSuffix(name, "_bucket"); ok {
			le, err := strconv.ParseFloat(ls.Get("le"), 64)
			if err != nil {
				t.Fatal(err)
			}
			sets[base+id] = append(sets[base+id], bucket{le, c.series[k]})
		}
		if base, ok := strings.CutSuffix(name, "_count"); ok {
			counts[base+id] = c.series[k]
		}
	}
	if len(sets) < 20 {
		t.Fatalf("only %d histograms", len(sets))
	}
	perEngine := map[string]int{}
	for id, set := range sets {
		slices.SortFunc(set, func(a, b bucket) int { return cmp.Compare(a.le, b.le) })
		for i := range set {
			for j, p := range set[i].ps {
				if i > 0 && p.v < set[i-1].ps[j].v {
					t.Fatalf("%s: bucket %v has count %v, less than the previous bucket's %v", id, set[i].le, p.v, set[i-1].ps[j].v)
				}
				if j > 0 && p.v < set[i].ps[j-1].v {
					t.Fatalf("%s: bucket %v decreased", id, set[i].le)
				}
			}
		}
		inf := set[len(set)-1].ps
		for j, p := range counts[id] {
			bothStale := value.IsStaleNaN(p.v) && value.IsStaleNaN(inf[j].v)
			if p.v != inf[j].v && !bothStale {
				t.Fatalf("%s: count is %v, +Inf has %v", id, p.v, inf[j].v)
			}
		}
		if strings.HasPrefix(id, "vllm:time_to_first_token_seconds") && len(set) != 23 {
			t.Errorf("time to first token has %d buckets, want 22 and +Inf", len(set))
		}
	}
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		if string(ls.Get("job")) == "vllm" && ls.Get("pod") != nil {
			perEngine[string(ls.Get("pod"))]++
		}
	}
	for pod, n := range perEngine {
		if n < 50 || n > 100 {
			t.Errorf("engine %s has %d series, want about 65", pod, n)
		}
	}
	if train.histograms == 0 {
		t.Error("no native histograms")
	}
}

func TestGarbageRate(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Garbage = 0.01
		c.CollectInterval = 15 * time.Second
		c.Metrics = []string{"DCGM_FI_DEV_GPU_UTIL"}
	})
	total, garbage := 0.0, 0.0
	for _, ps := range byGPU(collect(f, NodeTarget, testTime, testTime+2*hour), "DCGM_FI_DEV_GPU_UTIL") {
		for _, p := range ps {
			total++
			garbage += boolToFloat(p.v > 100)
		}
	}
	require.InDelta(t, 0.01, garbage/total, 0.002)
}

func TestExporter49Units(t *testing.T) {
	scrape := func(v Version) *recorder {
		f := testFleet(t, func(c *Config) {
			c.Nodes = 1
			c.Failures = 0
			c.MIG = 0
			c.Exporter = v
		})
		return collect(f, NodeTarget, testTime, testTime+minute)
	}
	old, current := scrape(v483), scrape(v490)
	for _, tc := range []struct {
		old, renamed string
		factor       float64
	}{
		{"DCGM_FI_DEV_MEM_CLOCK", "DCGM_FI_DEV_MEMORY_CLOCK_HERTZ", 1e6},
		{"DCGM_FI_DEV_FB_RESERVED", "DCGM_FI_DEV_FB_RESERVED_BYTES", 1048576},
		{"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "DCGM_FI_DEV_GPU_ENERGY_JOULES_TOTAL", 1e-3},
	} {
		want := lastValues(old, tc.old, "gpu")["0/"] * tc.factor
		require.InEpsilon(t, want, lastValues(current, tc.renamed, "gpu")["0/"], 1e-9, tc.renamed)
	}
}

// A driver error (XID) changes the labels of one series. No other series may get a stale marker.
func TestXIDPreservesUnrelatedSeries(t *testing.T) {
	withFailure(t, memoryError, func(t *testing.T, f *Fleet, tg *Target, failure Failure) {
		c := scrapeRange(f, tg, failure.At-3*minute, failure.At+3*minute)
		var ended []string
		for k, ps := range c.series {
			if slices.ContainsFunc(ps, func(p point) bool { return value.IsStaleNaN(p.v) }) {
				ended = append(ended, string(series.LabelBytes(k).Get("__name__")))
			}
		}
		require.Equal(t, []string{"DCGM_FI_DEV_XID_ERRORS"}, ended)
	})
}
