package site

import (
	"fmt"
	"slices"
	"strconv"
)

// renamedFields has the names and units of dcgm-exporter's fields since release 4.9.
var renamedFields = map[string]struct {
	name   string
	factor float64
}{
	"DEV_GPU_UTIL":                 {"DEV_GPU_UTIL_RATIO", 0.01},
	"DEV_MEM_COPY_UTIL":            {"DEV_MEMORY_UTIL_RATIO", 0.01},
	"DEV_POWER_USAGE":              {"DEV_BOARD_POWER_WATTS", 1},
	"DEV_SM_CLOCK":                 {"DEV_SM_CLOCK_HERTZ", 1e6},
	"DEV_TOTAL_ENERGY_CONSUMPTION": {"DEV_GPU_ENERGY_JOULES_TOTAL", 0.001},
	"DEV_XID_ERRORS":               {"DEV_XID_ERROR", 1},
	"PROF_GR_ENGINE_ACTIVE":        {"PROF_GR_ENGINE_UTIL_RATIO", 1},
}

// exporter writes the page of a node's dcgm-exporter at one time.
type exporter struct {
	site *Site
	page *page
	node *node
	time int64
	rng  random
}

// add exposes a field, given in the name and unit that it has had until release 4.8.
func (e exporter) add(field string, read func(t int64) float64, labels []string) {
	if e.site.cfg.Release != Release49 {
		e.page.addFunc("DCGM_FI_"+field, read, labels...)
		return
	}
	renamed := renamedFields[field]
	e.page.addFunc("DCGM_FI_"+renamed.name, func(t int64) float64 { return read(t) * renamed.factor }, labels...)
}

func constant(v float64) func(int64) float64 { return func(int64) float64 { return v } }

// addBoard exposes what a GPU has only once, even if it is divided.
func (e exporter) addBoard(gpu int, l load, labels []string) {
	e.add("DEV_POWER_USAGE", func(int64) float64 { return l.watts + l.noise*e.rng.Float64() }, labels)
	if xid := e.node.xidAt(gpu, e.time); xid != 0 || e.site.cfg.Release != Release49 {
		e.add("DEV_XID_ERRORS", constant(float64(xid)), labels)
	}
}

func (e exporter) addGPU(gpu int) {
	n, cfg := e.node, &e.site.cfg
	hostLabel := "hostname"
	if cfg.Release == ReleaseBefore48 {
		hostLabel = "Hostname"
	}
	id := []string{
		"UUID", fmt.Sprintf("GPU-%s-%d", n.name, gpu), "gpu", strconv.Itoa(gpu), "modelName", "H100",
		hostLabel, cfg.ExporterNodes.of(n),
	}
	if instances := n.instancesOf(gpu); instances != nil {
		e.addInstances(gpu, instances, id)
		return
	}

	l := n.loadOf(n.jobAt(gpu, e.time), gpu, e.time)
	named := []*job{n.jobAt(gpu, e.time)}
	for _, left := range n.leftovers[gpu] {
		if left.contains(e.time) {
			named = append(named, left.job)
		}
	}
	for _, workload := range e.labelsOf(named) {
		labels := slices.Concat(id, workload)
		e.add("DEV_GPU_UTIL", func(int64) float64 { return l.utilization + float64(e.rng.IntN(int(l.noise))) }, labels)
		e.addBoard(gpu, l, labels)
		// Each metric makes a month slower, so the following exist only where they matter.
		if cfg.Training {
			e.add("DEV_SM_CLOCK", constant(n.clockAt(gpu, e.time)), labels)
		}
		if n.showsSpinning {
			e.add("DEV_MEM_COPY_UTIL", constant(l.memoryActivity), labels)
			e.add("DEV_TOTAL_ENERGY_CONSUMPTION", n.millijoulesAt, labels)
		}
	}
}

func (e exporter) addInstances(gpu int, instances []*instance, id []string) {
	cfg := &e.site.cfg
	board := e.node.loadOf(nil, gpu, e.time)
	var holders []*job
	for _, i := range instances {
		holder := jobIn(i.jobs, e.time)
		holders = append(holders, holder)
		board.watts += (e.node.loadOf(holder, gpu, e.time).watts - idleWatts) * i.share()
	}
	if cfg.Release == Release49 {
		e.addBoard(gpu, board, id)
	}
	for k, i := range instances {
		named := holders[k : k+1]
		if cfg.Release == ReleaseBefore48 && cfg.Scheduler == Slurm {
			named = holders
		}
		for _, workload := range e.labelsOf(named) {
			labels := slices.Concat(id, []string{"GPU_I_ID", strconv.Itoa(i.id), "GPU_I_PROFILE", i.profile}, workload)
			e.add("PROF_GR_ENGINE_ACTIVE", constant(e.node.loadOf(holders[k], gpu, e.time).utilization/100), labels)
			if cfg.Release != Release49 {
				e.addBoard(gpu, board, labels)
			}
		}
	}
}

// labelsOf returns a set of labels for each of some jobs, or one empty set. A job may be nil, or be given twice, as a
// requeued one is that has come back to the same GPU.
func (e exporter) labelsOf(jobs []*job) (sets [][]string) {
	for _, j := range jobs {
		if j == nil || e.site.cfg.WithoutProlog {
			continue
		}
		set := []string{"hpc_job", strconv.Itoa(j.id)}
		if e.site.cfg.Scheduler == Kubernetes {
			set = e.site.podLabels(j, e.node)
		}
		if !slices.ContainsFunc(sets, func(other []string) bool { return slices.Equal(other, set) }) {
			sets = append(sets, set)
		}
	}
	if sets == nil {
		return [][]string{nil}
	}
	return sets
}
