package fleet

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
)

// dcgmSource simulates a node's dcgm-exporter, which exposes the hardware readings of NVIDIA's Data Center GPU Manager.
// It also stands in for the other GPU exporters, which expose the same readings under other names.
//
// It caches at three levels, each of which invalidates the next when it changes:
//
//  1. The node's driver, exporter and failure, which depend on the scrape time. See updateNodeState.
//  2. The labels of each GPU, which depend on the time of the last collection (reading of the hardware). See relabel.
//  3. The values, which are computed once per collection. See fill.
type dcgmSource struct {
	baseSource
	interval      int64 // milliseconds between collections
	collectOffset int64 // offset of the collections within the interval

	driver         driver
	failure        *Failure // the node's latest failure, which may already be repaired
	nodeStateValid span     // scrape times for which the two fields above and the target are valid

	coolantLoss *Failure // the rack's active coolant loss, or nil
	gpus        []gpuReading
	gpuGroups   [][]*group // indexed by GPU; empty for a GPU that has vanished
	groupsValid span       // collection times for which the groups' labels are valid
}

func newDCGMSource(base baseSource) source {
	s := &dcgmSource{baseSource: base}
	if s.target == nil { // Fleet.GPUAt reads a node without scraping a target.
		s.target = &Target{Kind: NodeTarget, fleet: s.fleet, node: s.node}
	}
	s.interval = s.fleet.cfg.CollectInterval.Milliseconds()
	s.collectOffset = int64(s.node.key.child(50).uniform() * float64(s.interval)) // 50 is an arbitrary salt.
	s.gpus = make([]gpuReading, s.fleet.cfg.GPUsPerNode)
	s.gpuGroups = make([][]*group, s.fleet.cfg.GPUsPerNode)
	return s
}

func (s *dcgmSource) refresh(t int64) bool {
	if !s.nodeStateValid.contains(t) {
		s.updateNodeState(t)
	}
	if s.isDown(t) || s.isSilent(t) {
		return false
	}
	at := s.collectionTime(t)
	if !s.groupsValid.contains(at) {
		s.relabel(at)
	}
	if s.startCollection(at) {
		s.fill(at)
	}
	return true
}

// collectionTime returns the measurement time of the values exposed at t. That is the latest scheduled collection or
// reboot, unless the DCGM daemon (the host engine) hangs, in which case the exporter repeats its last values.
func (s *dcgmSource) collectionTime(t int64) int64 {
	at := s.lastScheduledCollection(t)
	if s.driver.loadedAt <= t {
		at = max(at, s.driver.loadedAt)
	}
	if failure := s.failure; failure.active(t) && failure.Kind == hostEngineHang {
		at = min(at, s.lastScheduledCollection(failure.At))
	}
	return at
}

func (s *dcgmSource) lastScheduledCollection(t int64) int64 {
	return floorDiv(t-s.collectOffset, s.interval)*s.interval + s.collectOffset
}

func (s *dcgmSource) isDown(t int64) bool {
	return s.failure.is(nodeDown, t) || s.driver.down.contains(t)
}

// isSilent reports whether the exporter is down, whatever the node does.
func (s *dcgmSource) isSilent(t int64) bool {
	return s.failure.is(exporterDown, t) || s.target.exporter.down.contains(t)
}

// updateNodeState looks up the node's exporter, driver and failure at t.
func (s *dcgmSource) updateNodeState(t int64) {
	var driverValid, failureValid, targetValid span
	s.driver, driverValid = s.fleet.driverAt(s.node, t)
	s.failure, failureValid = s.fleet.failureAt(s.node, t)
	s.target, targetValid = s.target.at(t)
	s.nodeStateValid = driverValid.intersect(failureValid).intersect(targetValid)
	s.groupsValid = span{}
	s.filled = false
}

// relabel rebuilds all groups for the given collection time. Series that keep their labels continue; see transferSent.
// A group is a set of series with common labels, such as those of one GPU or one of its partitions.
func (s *dcgmSource) relabel(at int64) {
	s.coolantLoss, s.groupsValid = s.node.rack.coolantLossAt(at)
	s.filled = false
	for i := range s.gpus {
		s.gpuGroups[i] = s.relabelGPU(i, at)
	}
	s.current = slices.Concat(s.gpuGroups...)
}

// relabelGPU returns the groups of GPU i at the given time.
func (s *dcgmSource) relabelGPU(i int, at int64) []*group {
	gpu := s.lookUpGPU(i, at)
	if gpu.failure.is(vanished, at) {
		return nil
	}
	return s.buildGroups(gpu, cmp.Or(gpu.frozenAt, at))
}

// lookUpGPU looks up the job, board, partitions and errors of GPU i at the given time. It narrows s.groupsValid to the
// time during which none of them changes.
func (s *dcgmSource) lookUpGPU(i int, at int64) *gpuReading {
	gpu := &s.gpus[i]
	failure, valid := s.fleet.failureAt(s.node, at)
	frozen := (failure.is(firmwareHang, at) || failure.is(offTheBus, at)) && failure.affects(i)
	failureValid := valid
	if frozen {
		// A frozen GPU keeps reporting its last collection before the failure, including the job that it ran then.
		at = s.lastScheduledCollection(failure.At)
	}

	job := gpu.job
	if job == nil || at < job.start || at >= job.end {
		job = s.fleet.jobWithHistory(s.node, i, at)
	}
	valid = valid.intersect(span{job.start, job.end}).intersect(splitAt(job.allocatedAt, at))
	board, v := s.fleet.boardAt(s.node, i, at)
	valid = valid.intersect(v)
	lastXID, v := s.fleet.lastXID(s.node, i, s.driver.loadedAt, at, failure)
	valid = valid.intersect(v)
	// at was moved back to before the failure, so lastXID has missed its XID, which the exporter still reports.
	if frozen && failure.Kind == offTheBus {
		lastXID = xid{code: failure.XID, at: failure.At}
	}

	*gpu = gpuReading{
		fleet: s.fleet, node: s.node, index: i, board: board, driver: s.driver, job: job, xid: lastXID, meter: gpu.meter,
	}
	switch {
	case frozen:
		gpu.frozenAt = at
		gpu.failure = failure
	case failure.active(at) && failure.affects(i):
		gpu.failure = failure
	default:
		gpu.failure = s.coolantLoss
	}
	gpu.powerBias = 1 + 0.04*(board.key.child(2).uniform()-0.5)
	gpu.remappedRows = s.fleet.remappedRows(s.node, i, board, at)
	if s.node.role == roleMIG && s.fleet.cfg.Exporter != v17 {
		gpu.partitions, v = s.fleet.migLayout(s.node, i, at)
		valid = valid.intersect(v)
	}
	if frozen {
		// The other spans surround the time of the freeze, and what has changed since then is not reported.
		valid = failureValid
	}
	s.groupsValid = s.groupsValid.intersect(valid)
	return gpu
}

// offBus reports whether the readings are frozen because the GPU has fallen off the bus (NVIDIA's error XID 79).
func (g *gpuReading) offBus() bool { return g.frozenAt != 0 && g.failure.Kind == offTheBus }

// buildGroups returns a GPU's groups: one per Multi-Instance GPU (MIG) partition, or one for the whole device plus one
// per pod that shares it by time slicing.
func (s *dcgmSource) buildGroups(gpu *gpuReading, collectedAt int64) []*group {
	var groups []*group
	switch {
	case s.fleet.cfg.Exporter == v17: // 1.x supports neither MIG nor time slicing.
		ls := s.legacyLabels(gpu)
		if s.node.role != roleMIG && gpu.job.holdsGPUs(collectedAt) {
			ls = append(ls, s.legacyPodLabels(gpu)...)
		}
		groups = append(groups, s.metricsGroup(gpu, ls))
	case s.fleet.cfg.Convention == AMD:
		groups = s.amdGroups(gpu, collectedAt)
	case s.fleet.cfg.Convention == NvidiaSMI:
		groups = append(groups, s.smiGroup(gpu))
	case s.node.role == roleMIG:
		for _, instance := range gpu.partitions {
			ls := append(s.deviceLabels(gpu),
				label{"GPU_I_PROFILE", instance.profile.name}, label{"GPU_I_ID", strconv.Itoa(instance.id)})
			if instance.pod != nil {
				ls = append(ls, s.workloadLabels(instance.pod)...)
			}
			groups = append(groups, s.metricsGroup(gpu, ls))
		}
	case s.node.timeSliced && gpu.job.holdsGPUs(collectedAt):
		groups = append(groups, s.metricsGroup(gpu, s.deviceLabels(gpu)))
		for slice := range gpu.job.timeSlices() {
			ls := append(s.deviceLabels(gpu), s.workloadLabels(gpu.job.workload(s.node, slice))...)
			groups = append(groups, s.metricsGroup(gpu, append(ls, label{"vgpu", strconv.Itoa(slice)})))
		}
	default:
		ls := s.deviceLabels(gpu)
		if gpu.job.holdsGPUs(collectedAt) {
			ls = append(ls, s.workloadLabels(gpu.job.workload(s.node, noTimeSlice))...)
		}
		groups = append(groups, s.metricsGroup(gpu, ls))
	}
	return groups
}

// deviceLabels returns a GPU's own labels.
func (s *dcgmSource) deviceLabels(gpu *gpuReading) []label {
	ls := []label{
		{"gpu", strconv.Itoa(gpu.index)},
		{"UUID", gpu.board.uuid},
		{"pci_bus_id", "00000000:" + busIDs[gpu.index] + ":00.0"},
		{"device", fmt.Sprintf("nvidia%d", gpu.index)},
		{"modelName", modelName},
		s.hostLabel(),
	}
	if s.fleet.cfg.Exporter == v490 {
		return append(ls, label{"DCGM_FI_SYSTEM_DRIVER_VERSION", s.driver.version})
	}
	return append(ls, label{"DCGM_FI_DRIVER_VERSION", s.driver.version})
}

func (s *dcgmSource) hostLabel() label {
	if v := s.fleet.cfg.Exporter; v == v482 || (v == v483 && s.fleet.cfg.Convention != Mixed) {
		return label{"Hostname", s.node.name}
	}
	return label{"hostname", s.node.name}
}

// workload is a container that uses all or part of a GPU.
type workload struct {
	container, namespace, pod string
	job                       string // shared by the pods of a job
	slurmID                   string // empty for Kubernetes jobs
}

// workloadLabels identifies a pod or Slurm job.
func (s *dcgmSource) workloadLabels(w *workload) []label {
	if s.fleet.cfg.Convention == Standalone {
		return nil
	}
	if w.slurmID != "" {
		return []label{{"hpc_job", w.slurmID}}
	}
	return []label{{"container", w.container}, {"namespace", w.namespace}, {"pod", w.pod}}
}

// metricsGroup returns a group of all GPU metrics with the labels ls, followed by the extra series. The XID series has
// more labels, so it comes last.
func (s *dcgmSource) metricsGroup(gpu *gpuReading, ls []label, extra ...extraSeries) *group {
	for _, m := range s.fleet.metrics.all {
		if m.isXID {
			extra = append(extra, extraSeries{family: &m.family, name: m.name, labels: []label{
				{"err_code", strconv.Itoa(gpu.xid.code)}, {"err_msg", xidTexts[gpu.xid.code]},
			}})
		}
	}
	plain := s.fleet.metrics.whole
	if s.node.role == roleMIG {
		plain = s.fleet.metrics.mig
	}
	return newGroup(s.target.groupSpec(s.replica, ls), plain, extra)
}

// fill sets all values for collection time t.
func (s *dcgmSource) fill(t int64) {
	var lagged laggedPower
	for i := range s.gpus {
		gpu := &s.gpus[i]
		if len(s.gpuGroups[i]) == 0 {
			continue
		}
		at := t
		if gpu.frozenAt != 0 {
			at = gpu.frozenAt
		}
		// Adjacent GPUs often run the same job, and can then share its lagged (recent) power, which drives
		// temperatures.
		if lagged.job == nil || lagged.job.key != gpu.job.key || lagged.t != at {
			lagged = laggedPowerAt(gpu.job, at)
		}
		gpu.collect(at, lagged, s.interval)
		s.fillGPU(i)
	}
}

func (s *dcgmSource) fillGPU(i int) {
	gpu := &s.gpus[i]
	for index, grp := range s.gpuGroups[i] {
		if index > 0 && s.node.role != roleMIG {
			copy(grp.vals, s.gpuGroups[i][0].vals) // Time slices report the values of the whole device.
			continue
		}
		s.fillGroup(gpu, grp, index)
	}
}

// fillGroup sets the values of a group built by metricsGroup. index is its position among the GPU's groups.
func (s *dcgmSource) fillGroup(gpu *gpuReading, grp *group, index int) {
	mig := s.node.role == roleMIG
	amd := s.fleet.cfg.Convention == AMD
	part := gpu
	memoryShare := 1.0
	if mig {
		part, memoryShare = gpu.partition(index)
	}
	next := 0
	for _, m := range s.fleet.metrics.all {
		if mig && m.noMIG {
			continue
		}
		var v float64
		switch {
		case m.needsBus && gpu.offBus():
			v = absent
		case m.memory:
			v = math.Floor(m.value(part) * memoryShare)
		case amd:
			v = amdValue(m, gpu, index)
		default:
			v = m.value(part)
		}
		if m.isXID {
			grp.vals[len(grp.vals)-1] = v
			continue
		}
		grp.vals[next] = v
		next++
	}
	if s.fleet.cfg.Convention == NvidiaSMI {
		// The extra series of smiGroup. Without an XID, the group has room only for the first value.
		const info, xidCount = 1, 1
		copy(grp.vals[next:], []float64{info, xidCount, math.Floor(seconds(gpu.xid.at))})
	}
}
