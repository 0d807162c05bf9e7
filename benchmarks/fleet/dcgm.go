package fleet

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// dcgmSource is a node's dcgm-exporter.
type dcgmSource struct {
	f        *Fleet
	n        *gpuNode
	rack     *rack
	target   *Target
	replica  int // -1 when rendering a Page, which has no target labels
	phase    int64
	interval int64

	exporter       exporter
	failure        *Failure
	nextBusFailure int64 // start of an imminent off-the-bus failure, or 0
	coolant        *Failure
	driver         driver
	labelsValid    span // scrape times for which the target labels are valid
	layoutsValid   span // collection times for which the rows are valid
	gpus           []reading
	rows           [][]*group // by GPU
	entities       []entity
	flat           []*group // groups of rows, then those of entities
	last           int64    // time of the last collection
	filled         bool     // the values correspond to last
}

func newDCGMSource(f *Fleet, tg *Target, replica int) *dcgmSource {
	s := &dcgmSource{f: f, n: tg.node, rack: f.nodeRack(tg.node), target: tg, replica: replica}
	s.interval = f.cfg.CollectInterval.Milliseconds()
	s.phase = int64(s.n.key.with(50).unit() * float64(s.interval))
	s.gpus = make([]reading, f.cfg.GPUsPerNode)
	s.rows = make([][]*group, f.cfg.GPUsPerNode)
	return s
}

func (s *dcgmSource) groups() []*group { return s.flat }

// slowdown makes scrapes slower during the ten minutes before a GPU falls off the bus.
func (s *dcgmSource) slowdown(t int64) float64 {
	if s.nextBusFailure != 0 && t < s.nextBusFailure && t >= s.nextBusFailure-10*minute {
		return 8
	}
	return 1
}

func (s *dcgmSource) refresh(t int64) bool {
	if !s.labelsValid.contains(t) {
		s.updateNodeState(t)
	}
	if s.down(t) {
		return false
	}
	at := s.collectionTime(t)
	if !s.layoutsValid.contains(at) {
		s.relabel(at)
	}
	if s.filled && at == s.last {
		return true
	}
	s.last, s.filled = at, true
	s.fill(at)
	return true
}

// collectionTime returns the measurement time of the values exposed at t: the last tick or exporter start, whichever is
// later, or the last tick before the host engine hung.
func (s *dcgmSource) collectionTime(t int64) int64 {
	at := s.tick(t)
	for _, start := range []int64{s.driver.loaded, s.exporter.down.to} {
		if start <= t {
			at = max(at, start)
		}
	}
	if x := s.failure; x.active(t) && x.Kind == hostEngineHang {
		at = min(at, s.tick(x.At))
	}
	return at
}

func (s *dcgmSource) tick(t int64) int64 {
	return floorDiv(t-s.phase, s.interval)*s.interval + s.phase
}

func (s *dcgmSource) down(t int64) bool {
	if s.failure.active(t) && s.failure.Kind == nodeDown {
		return true
	}
	return s.driver.down.contains(t) || s.exporter.down.contains(t)
}

// updateNodeState looks up the node's exporter, driver and failure at t.
func (s *dcgmSource) updateNodeState(t int64) {
	var v span
	s.exporter, s.labelsValid = s.f.exporterAt(s.n, t)
	s.driver, v = s.f.driverAt(s.n, t)
	s.labelsValid = s.labelsValid.intersect(v)
	s.failure, v = s.f.failureAt(s.n, t)
	s.labelsValid = s.labelsValid.intersect(v)
	s.nextBusFailure = s.f.nextBusFailure(s.n, t)
	s.labelsValid = s.labelsValid.intersect(span{always.from, s.tick(t) + 10*minute})
	s.layoutsValid, s.filled = span{}, false
}

// nextBusFailure returns the start of an off-the-bus failure within an hour after t, or 0.
func (f *Fleet) nextBusFailure(n *gpuNode, t int64) int64 {
	for c := floorDiv(t-epoch, failurePeriod); c <= floorDiv(t+hour-epoch, failurePeriod); c++ {
		if x := f.failureIn(n, c); x != nil && x.Kind == offTheBus && x.At > t && x.At <= t+hour {
			return x.At
		}
	}
	return 0
}

// relabel rebuilds all groups for the given collection time.
func (s *dcgmSource) relabel(at int64) {
	s.layoutsValid = always
	s.coolant, s.layoutsValid = s.rack.coolantLossAt(at)
	s.filled = false
	rows := make([][]*group, len(s.gpus))
	for i := range s.gpus {
		rows[i] = s.relabelGPU(i, at)
	}
	s.setRows(rows)
	s.relabelEntities()
}

// setRows installs rows. It reuses groups with unchanged labels to preserve their staleness tracking.
func (s *dcgmSource) setRows(rows [][]*group) {
	var flat []*group
	for _, row := range rows {
		for _, g := range row {
			for _, old := range s.flat[:len(s.flat)-len(s.entities)] {
				if old.sameLabels(g) {
					g = old
					break
				}
			}
			flat = append(flat, g)
		}
	}
	s.flat = flat
	s.rows = make([][]*group, len(rows))
	at := 0
	for i, row := range rows {
		s.rows[i] = flat[at : at+len(row)]
		at += len(row)
	}
}

func (s *dcgmSource) relabelGPU(i int, at int64) []*group {
	g := &s.gpus[i]
	x, valid := s.f.failureAt(s.n, at)
	frozen := x.active(at) && x.Kind == firmwareHang && x.affects(i)
	outer := valid
	if frozen {
		at = s.tick(x.At)
	}
	job := g.job
	if job == nil || at < job.start || at >= job.end {
		job = s.f.jobWithHistory(s.n, i, at)
	}
	valid = valid.intersect(span{job.start, job.end}).intersect(splitAt(job.alloc, at))
	b, v := s.f.boardAt(s.n, i, at)
	valid = valid.intersect(v)
	code, v := s.f.lastXID(s.n, i, s.driver.loaded, at, x)
	valid = valid.intersect(v)
	if code.code != 0 { // The DCGM_EXP families report an XID for five minutes.
		valid = valid.intersect(splitAt(code.at+5*minute, at))
	}
	*g = reading{f: s.f, node: s.n, index: i, board: b, driver: s.driver, job: job, xid: code, meter: g.meter}
	switch {
	case frozen:
		g.frozenAt, g.failure = at, x
	case x.active(at) && x.affects(i):
		g.failure = x
	default:
		g.failure = s.coolant
	}
	g.bias = 1 + 0.04*(b.key.with(2).unit()-0.5)
	g.remapped = s.f.remappedRows(s.n, i, b, at)
	var rows []*group
	if offBus := x.active(at) && x.Kind == offTheBus && x.affects(i); !offBus {
		rows, v = s.buildRows(g, at)
		valid = valid.intersect(v)
	}
	if frozen {
		valid = outer
	}
	s.layoutsValid = s.layoutsValid.intersect(valid)
	return rows
}

// buildRows returns a GPU's groups: one per MIG instance, or one for the device plus one per time slice.
func (s *dcgmSource) buildRows(g *reading, collectedAt int64) ([]*group, span) {
	metrics := s.f.metrics.forVersion(s.exporter.version)
	valid := always
	var rows []*group
	switch {
	case s.exporter.version == v17: // 1.x supports neither MIG nor time slicing.
		ls := s.legacyLabels(g)
		if s.n.role != roleMIG && g.job.kind != jobNone && collectedAt >= g.job.alloc {
			ls = append(ls, s.legacyPodLabels(g)...)
		}
		rows = append(rows, s.row(g, metrics, ls, s.n.role == roleMIG))
	case s.n.role == roleMIG:
		var layout []migInstance
		layout, valid = s.f.migLayout(s.n, g.index, collectedAt)
		for _, in := range layout {
			ls := slices.Insert(s.deviceLabels(g), 5,
				pair{"GPU_I_PROFILE", in.profile.name}, pair{"GPU_I_ID", strconv.Itoa(in.id)})
			if in.pod != nil {
				ls = append(ls, s.workloadLabels(in.pod)...)
				ls = append(ls, s.claimLabels(g, in.pod, &in)...)
			}
			rows = append(rows, s.row(g, metrics, ls, true))
		}
	case s.n.slicing && g.job.kind != jobNone && collectedAt >= g.job.alloc:
		rows = append(rows, s.row(g, metrics, s.deviceLabels(g), false))
		for v := range 2 + g.job.key.with(70).pick(3) {
			ls := append(s.deviceLabels(g), s.podLabels(g, v)...)
			rows = append(rows, s.row(g, metrics, append(ls, pair{"vgpu", strconv.Itoa(v)}), false))
		}
	default:
		ls := s.deviceLabels(g)
		if g.job.kind != jobNone && collectedAt >= g.job.alloc {
			ls = append(ls, s.podLabels(g, -1)...)
		}
		rows = append(rows, s.row(g, metrics, ls, false))
	}
	if s.hasEXP() {
		rows = append(rows, s.expRow(g, collectedAt))
	}
	return rows, valid
}

// hasEXP reports whether each GPU's last row holds the DCGM_EXP families.
func (s *dcgmSource) hasEXP() bool { return s.f.cfg.EXP && s.exporter.version != v17 }

// deviceLabels returns a GPU's labels in exposition order.
func (s *dcgmSource) deviceLabels(g *reading) []pair {
	ls := []pair{
		{"gpu", strconv.Itoa(g.index)},
		{"UUID", g.board.uuid},
		{"pci_bus_id", "00000000:" + busIDs[g.index] + ":00.0"},
		{"device", fmt.Sprintf("nvidia%d", g.index)},
		{"modelName", modelName},
		s.hostLabel(),
	}
	switch {
	case s.exporter.version == v490:
		ls = append(ls, pair{"DCGM_FI_SYSTEM_DRIVER_VERSION", s.driver.version})
	case !s.f.cfg.Kubernetes: // The Helm chart's metric list omitted the driver version.
		ls = append(ls, pair{"DCGM_FI_DRIVER_VERSION", s.driver.version})
	}
	return ls
}

func (s *dcgmSource) hostLabel() pair {
	if s.exporter.version == v482 {
		return pair{"Hostname", s.n.name}
	}
	return pair{"hostname", s.n.name}
}

// podLabels identifies the pod or Slurm job using the GPU. slice is -1 without time slicing.
func (s *dcgmSource) podLabels(g *reading, slice int) []pair {
	j := g.job
	if j.slurmID != "" {
		return []pair{{"hpc_job", j.slurmID}}
	}
	w := workload{
		key: j.key.with(72).with(uint64(s.n.local)), container: j.container, namespace: j.namespace,
		pod: j.pod(s.n.local),
	}
	if slice >= 0 { // Time slicing uses the device plugin, so there is no DRA claim.
		k := j.key.with(71).with(uint64(slice))
		w.key, w.pod = k, fmt.Sprintf("%s-%s", j.name, podSuffix(k, 5))
		return s.workloadLabels(&w)
	}
	return append(s.workloadLabels(&w), s.claimLabels(g, &w, nil)...)
}

// workload is a container that uses all or part of a GPU.
type workload struct {
	key                       key // per pod
	container, namespace, pod string
}

func (s *dcgmSource) workloadLabels(w *workload) []pair {
	ls := []pair{{"container", w.container}, {"namespace", w.namespace}, {"pod", w.pod}}
	switch {
	case s.f.cfg.PodUID:
		ls = append(ls, pair{"pod_uid", uuid4(w.key.with(3))})
	case s.exporter.version != v490:
		ls = append(ls, pair{"pod_uid", ""}) // Older versions expose the label even when it is empty.
	}
	return ls
}

// claimLabels returns the DRA labels for the GPU, or for the MIG instance if in is not nil.
func (s *dcgmSource) claimLabels(g *reading, w *workload, in *migInstance) []pair {
	if !s.f.cfg.DRA {
		return nil
	}
	device := fmt.Sprintf("gpu-%d", g.index)
	if in != nil {
		device += fmt.Sprintf("-mig-%s-%d-%d", strings.ReplaceAll(in.profile.name, ".", ""), in.profile.number, in.first)
	}
	ls := []pair{
		{"dra_claim_name", w.pod + "-gpu-" + podSuffix(w.key.with(4), 5)}, {"dra_claim_namespace", w.namespace},
		{"dra_driver_name", "gpu.nvidia.com"}, {"dra_pool_name", s.n.name}, {"dra_device_name", device},
	}
	if in != nil {
		id := g.board.key.with(15).with(uint64(in.profile.number)).with(uint64(in.first))
		ls = append(ls, pair{"dra_mig_profile", in.profile.name}, pair{"dra_mig_device_uuid", "MIG-" + uuid4(id)})
	}
	return ls
}

// row returns a group of metrics with the labels ls. The XID line is last.
func (s *dcgmSource) row(g *reading, metrics []*metric, ls []pair, mig bool) *group {
	var extra []extraLine
	for _, m := range metrics {
		if m.xid {
			extra = append(extra, extraLine{family: &m.family, name: m.name, labels: []pair{
				{"err_code", strconv.Itoa(g.xid.code)}, {"err_msg", xidTexts[g.xid.code]},
			}})
		}
	}
	lines := s.f.metrics.lines[lineKey{s.exporter.version, mig}]
	return newGroup(s.target.groupSpec(s.replica, s.exporter, ls), lines, extra)
}

// expRow returns the group of a GPU's DCGM_EXP families.
func (s *dcgmSource) expRow(g *reading, collectedAt int64) *group {
	window := pair{"window_size_in_ms", "300000"}
	exp := s.f.metrics.exp
	var extra []extraLine
	add := func(m *metric, labels ...pair) {
		extra = append(extra, extraLine{family: &m.family, name: m.name, labels: labels})
	}
	add(exp[0], window)
	add(exp[0], window, pair{"xid", strconv.Itoa(g.xid.code)})
	add(exp[1], window)
	for _, e := range clockEvents {
		add(exp[1], window, pair{"clock_event", e.name})
	}
	code := "0"
	if g.failure != nil && g.failure.XID != 0 {
		code = strconv.Itoa(1000 + g.failure.XID)
	}
	for _, w := range healthWatches {
		add(exp[2], pair{"health_watch", w}, pair{"health_error_code", code})
	}
	states := s.peers(g.index, collectedAt)
	for peer, state := range states {
		if peer != g.index {
			add(exp[3], pair{"peer_gpu", strconv.Itoa(peer)}, pair{"link_status", peerStates[state]})
		}
	}
	row := newGroup(s.target.groupSpec(s.replica, s.exporter, s.deviceLabels(g)), nil, extra)
	line := len(row.vals) - len(states) + 1
	for peer, state := range states {
		if peer != g.index {
			row.vals[line] = float64(state)
			line++
		}
	}
	return row
}

// peers returns the P2P status between gpu and every GPU on the node. MIG mode, a link error or a missing GPU disables
// P2P in both directions.
func (s *dcgmSource) peers(gpu int, collectedAt int64) []int {
	states := make([]int, len(s.gpus))
	x, _ := s.f.failureAt(s.n, collectedAt)
	linkDown := x.active(collectedAt) && (x.Kind == linkError || x.Kind == offTheBus)
	for peer := range states {
		if s.n.role == roleMIG || linkDown && (x.GPU == gpu || x.GPU == peer) {
			states[peer] = peerMissing
		}
	}
	return states
}

// fill sets all values for collection time t.
func (s *dcgmSource) fill(t int64) {
	var h heat
	for i := range s.gpus {
		g := &s.gpus[i]
		if len(s.rows[i]) == 0 {
			if s.f.cfg.NVSwitch {
				g.freezeLinks()
			}
			continue
		}
		at := t
		if g.frozenAt != 0 {
			at = g.frozenAt
		}
		if h.job == nil || h.job.key != g.job.key || h.t != at {
			h = jobHeat(g.job, at)
		}
		g.collect(at, h, s.interval)
		s.fillGPU(i)
	}
	s.fillEntities(t)
}

func (s *dcgmSource) fillGPU(i int) {
	g := &s.gpus[i]
	metrics := s.f.metrics.forVersion(s.exporter.version)
	for r, row := range s.rows[i] {
		if s.hasEXP() && r == len(s.rows[i])-1 {
			s.fillEXP(g, row)
			continue
		}
		if r > 0 && s.n.role != roleMIG {
			copy(row.vals, s.rows[i][0].vals)
			continue
		}
		s.fillRow(g, row, metrics, r)
	}
}

// fillRow evaluates the metrics in line order, with the XID last.
func (s *dcgmSource) fillRow(g *reading, row *group, metrics []*metric, r int) {
	mig := s.n.role == roleMIG
	if mig {
		// Profiling values are per instance; all others repeat the device's.
		g.sampleKey = g.sampleKey.with(uint64(1000 + r))
	}
	line := 0
	for k, m := range metrics {
		if mig && m.noMIG {
			continue
		}
		v := m.value(g)
		if k == g.blankIndex {
			v = m.blank.value(g.blankReason)
		}
		if m.xid {
			row.vals[len(row.vals)-1] = v
			continue
		}
		row.vals[line] = v
		line++
	}
}

// fillEXP sets the sliding window counts. A GPU with no events exposes a single series without the event label.
func (s *dcgmSource) fillEXP(g *reading, row *group) {
	v := row.vals
	v[0], v[1] = 0, absent
	if age := g.t - g.xid.at; g.xid.code != 0 && age < 5*minute {
		v[0], v[1] = absent, float64(min(1+age/minute, 3))
	}
	noEvents := true
	for i, e := range clockEvents {
		v[3+i] = absent
		if n := s.clockEvents(g, e.bits); n > 0 {
			v[3+i], noEvents = n, false
		}
	}
	v[2] = absent
	if noEvents {
		v[2] = 0
	}
	for i := range healthWatches {
		v[3+len(clockEvents)+i] = s.health(g, healthWatches[i])
	}
}

// clockEvents approximates the number of collections in the window with the given throttle reason.
func (s *dcgmSource) clockEvents(g *reading, bits uint64) float64 {
	if g.throttle&bits == 0 {
		return 0
	}
	return float64(1 + g.sampleKey.with(16).with(bits).pick(10))
}

// failedWatch maps a failure to the health watch that reports it.
var failedWatch = map[FailureKind]string{
	memoryError: "MEM", overheating: "THERMAL", coolantLoss: "THERMAL",
	linkError: "NVLINK", narrowLink: "PCIE", firmwareHang: "DRIVER",
}

// health returns the status of a health watch: 0 for pass, 10 for a warning and 20 for a failure.
func (s *dcgmSource) health(g *reading, watch string) float64 {
	x := g.failure
	if !x.active(g.t) {
		return 0
	}
	switch {
	case watch != failedWatch[x.Kind] && watch != "ALL":
		return 0
	case x.XID != 0:
		return 20
	default:
		return 10
	}
}
