package gputest

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/series"
)

// Scrape adds a sample every few minutes from one minute to another, and a stale marker in place of the next.
func (db DB) Scrape(series string, from, to, every int, v func(minute int) float64) {
	s := promql.Series{Metric: parseLabels(series)}
	for ; from <= to; from += every {
		s.Floats = append(s.Floats, promql.FPoint{T: Minute(from), F: v(from)})
	}
	s.Floats = append(s.Floats, promql.FPoint{T: Minute(from), F: math.Float64frombits(value.StaleNaN)})
	db.Insert(s)
}

// Constant adds the same value at each minute from one to another.
func (db DB) Constant(series string, from, to int, v float64) {
	db.Scrape(series, from, to, 1, func(int) float64 { return v })
}

// Act adds an operator's action on a GPU.
func (db DB) Act(action, id string, at int) {
	db.Constant(fmt.Sprintf("%s{action=%q, uuid=%q}", gpu.ActionMetric, action, id), at, at, source.Seconds(Minute(at)))
}

// load is what a GPU does, in the units of dcgm-exporter. The gauge shows power, while the energy counter grows at
// meanPower if that is set. Negative values are not reported.
type load struct{ utilization, memory, tensor, power, meanPower, clock float64 }

var (
	training = load{utilization: 99, memory: 45, tensor: 0.6, power: 620, clock: 1980}
	hanging  = load{utilization: 100, power: 110, clock: 1980}
	resting  = load{power: 70, clock: 345}
	absent   = load{-1, -1, -1, -1, -1, -1}
)

// phases maps minutes to the load that begins at them.
type phases map[int]load

// gpuUUID returns the UUID of a node's GPU, such as GPU-n1-1 for the first of n1.
func gpuUUID(node string, index int) string {
	return fmt.Sprintf("GPU-%s-%x", node, (index+int(node[1]))%16)
}

// run adds GPUs to a node, which a job or a pod holds unless its name is empty. See OwnerLabels.
func (db DB) run(node string, first, count int, job string, p phases, lastMinute int) {
	for i := first; i < first+count; i++ {
		ls := fmt.Sprintf(`{UUID=%q, Hostname=%q, gpu="%d", modelName="H100", %s}`,
			gpuUUID(node, i), node, i, OwnerLabels(job))
		starts := slices.Sorted(maps.Keys(p))
		energy := 1e9
		for k, from := range starts {
			l := p[from]
			to := lastMinute
			if k+1 < len(starts) {
				to = starts[k+1] - 1
			}
			add := func(name string, present float64, v func(minute int) float64) {
				if present >= 0 {
					db.Scrape("DCGM_FI_"+name+ls, from, to, 1, v)
				}
			}
			for name, v := range map[string]float64{
				"DEV_GPU_UTIL": l.utilization, "DEV_MEM_COPY_UTIL": l.memory, "PROF_PIPE_TENSOR_ACTIVE": l.tensor,
				"DEV_SM_CLOCK": l.clock,
			} {
				add(name, v, func(int) float64 { return v })
			}
			// The power varies by up to a watt, which is steady enough to count as spinning.
			add("DEV_POWER_USAGE", l.power, func(m int) float64 { return l.power + float64((m+i)%3)/2 })
			add("DEV_TOTAL_ENERGY_CONSUMPTION", l.power, func(int) float64 {
				energy += 60e3 * max(l.power, l.meanPower) // The millijoules of one minute.
				return energy
			})
		}
	}
	db.DropOverwritten()
}

// DropOverwritten keeps the last of several samples at one time, so that a value replaces an earlier stale marker.
func (db DB) DropOverwritten() {
	for _, byLabels := range db {
		for _, s := range byLabels {
			slices.Reverse(s.Floats)
			s.Floats = slices.CompactFunc(s.Floats, func(a, b promql.FPoint) bool { return a.T == b.T })
			slices.Reverse(s.Floats)
		}
	}
}

// SwitchAt returns the values of a series that changes at a minute.
func SwitchAt(at int, before, after float64) func(int) float64 {
	return func(m int) float64 {
		if m < at {
			return before
		}
		return after
	}
}

// kubePod adds a pod, given as "namespace/name", that runs from one minute to another and then stays listed.
func (db DB) kubePod(node, pod string, gpus float64, from, to, lastMinute int) {
	ls := OwnerLabels(pod)
	db.Scrape(`kube_pod_status_phase{phase="Running", `+ls+"}", from, lastMinute, 1, SwitchAt(to+1, 1, 0))
	for _, replica := range []string{"a", "b"} { // kube-state-metrics has two replicas.
		db.Constant(fmt.Sprintf(`kube_pod_container_resource_requests{%s, node=%q, resource="nvidia_com_gpu", instance=%q}`,
			ls, node, replica), from, lastMinute, gpus)
	}
}

// OwnerLabels returns the labels of a pod, given as "namespace/name", or of a Slurm job.
func OwnerLabels(owner string) string {
	if namespace, pod, ok := strings.Cut(owner, "/"); ok {
		return fmt.Sprintf("namespace=%q, pod=%q", namespace, pod)
	}
	return fmt.Sprintf("hpc_job=%q", owner)
}

// interrupt makes the scrapes of the matching series fail from one minute to another.
func (db DB) interrupt(pattern string, from, to int) {
	re := regexp.MustCompile(pattern)
	for _, byLabels := range db {
		for _, s := range byLabels {
			if !re.MatchString(s.Metric.String()) {
				continue
			}
			for i, p := range s.Floats {
				if p.T >= Minute(from) && p.T <= Minute(to) {
					s.Floats[i].F = math.Float64frombits(value.StaleNaN)
				}
			}
		}
	}
}

func parseLabels(series string) labels.Labels {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(series)
	if err != nil {
		panic(err)
	}
	return ls
}

// target is a scrape target that serves some series from one minute to another.
type target struct {
	from, to int
	serves   *regexp.Regexp
	labels   labels.Labels
}

// scrapeFrom replaces the series that any target serves with what Prometheus would store, without honor_labels.
func (db DB) scrapeFrom(targets []target) {
	for _, s := range db.Matrix() {
		for _, t := range targets {
			if t.serves.MatchString(s.Metric.String()) {
				delete(db[s.Metric.Get("__name__")], string(series.AppendLabels(nil, s.Metric)))
				db.Insert(t.scrape(s))
			}
		}
	}
	for _, t := range targets {
		db.Constant("up"+t.labels.String(), t.from, t.to, 1)
	}
}

func (t target) scrape(s promql.Series) promql.Series {
	b := labels.NewBuilder(s.Metric)
	t.labels.Range(func(l labels.Label) { b.Set("exported_"+l.Name, s.Metric.Get(l.Name)).Set(l.Name, l.Value) })
	isOutside := func(p promql.FPoint) bool { return p.T < Minute(t.from) || p.T > Minute(t.to) }
	points := slices.DeleteFunc(slices.Clone(s.Floats), isOutside)
	points = append(points, promql.FPoint{T: Minute(t.to + 1), F: math.Float64frombits(value.StaleNaN)})
	return promql.Series{Metric: b.Labels(), Floats: points}
}

// setModel changes the model name of all GPUs so far.
func (db DB) setModel(model string) {
	for _, byLabels := range db {
		for _, s := range byLabels {
			s.Metric = labels.NewBuilder(s.Metric).Set("modelName", model).Labels()
		}
	}
}
