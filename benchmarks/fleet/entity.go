package fleet

import "strconv"

// entityKind is the type of a DCGM entity other than a GPU.
type entityKind uint8

const (
	entityLink entityKind = iota // GPU end of an NVLink
	entityPort                   // NVSwitch end of an NVLink
	entitySwitch
	entityCore // Grace CPU core
	entityCPU  // Grace CPU
	numEntityKinds
)

// entityID identifies an entity within a node. The parent of a link, port or core is its GPU, switch or CPU.
type entityID struct {
	kind          entityKind
	parent, index int
}

// entity holds the series of a non-GPU entity. They have no workload labels, so they outlive job changes.
type entity struct {
	id       entityID
	group    *group
	uuid     string // GPU UUID; links only
	exporter exporter
}

// entityMetric is a metric derived from an entity reading of type R.
type entityMetric[R any] struct {
	*metric
	read func(r *R) float64
}

// defineEntity defines an entity metric. DCGM stores ratios and decimals as doubles.
func defineEntity[R any](class valueClass, kind, name, help string, read func(r *R) float64) entityMetric[R] {
	m := define(class, kind, name, help, nil)
	if class == classMicro || class == classMilli {
		m.double()
	}
	return entityMetric[R]{m, read}
}

// defineEntityDouble is like defineEntity, for double fields with integral values.
func defineEntityDouble[R any](class valueClass, kind, name, help string, read func(r *R) float64) entityMetric[R] {
	v := defineEntity(class, kind, name, help, read)
	v.double()
	return v
}

func fillMetrics[R any](vals []float64, metrics []entityMetric[R], r *R) {
	for i := range metrics {
		vals[i] = metrics[i].read(r)
	}
}

func metricLines[R any](metrics []entityMetric[R]) (lines []line) {
	for i := range metrics {
		lines = append(lines, newLine(&metrics[i].family))
	}
	return lines
}

// addEntityMetrics defines the non-GPU metrics. Their names are the same in all exporter versions, because only default
// fields were renamed.
func (s *metricSets) addEntityMetrics() {
	s.links, s.ports, s.switches = linkMetrics(), portMetrics(), switchMetrics()
	s.cpus = cpuMetrics()
	s.cores = s.cpus[:numCoreMetrics]
	s.entityLines = [numEntityKinds][]line{
		entityLink: metricLines(s.links), entityPort: metricLines(s.ports), entitySwitch: metricLines(s.switches),
		entityCore: metricLines(s.cores), entityCPU: metricLines(s.cpus),
	}
}

// relabelEntities rebuilds the entity list, reusing groups with unchanged labels. The GPU rows must be built first.
func (s *dcgmSource) relabelEntities() {
	old := make(map[entityID]entity, len(s.entities))
	for _, a := range s.entities {
		old[a.id] = a
	}
	s.entities = nil
	for _, id := range s.entityIDs() {
		a := s.buildEntity(id, old[id])
		s.entities = append(s.entities, a)
		s.flat = append(s.flat, a.group)
	}
}

// entityIDs lists the node's entities. Switches and CPUs follow the ports and cores they aggregate. A GPU that fell off
// the bus has no links, but its switch ports remain.
func (s *dcgmSource) entityIDs() (ids []entityID) {
	cfg := &s.f.cfg
	if s.exporter.version == v17 {
		return nil
	}
	if cfg.NVLink {
		for gpu := range s.gpus {
			for lane := 0; lane < nvlinkLanes && len(s.rows[gpu]) > 0; lane++ {
				ids = append(ids, entityID{entityLink, gpu, lane})
			}
		}
	}
	if cfg.NVSwitch {
		for sw := range wiring {
			for port := range wiring[sw].lanes * len(s.gpus) {
				ids = append(ids, entityID{entityPort, sw, port})
			}
			ids = append(ids, entityID{entitySwitch, sw, 0})
		}
	}
	if s.n.grace {
		for cpu := range graceCPUs {
			for core := range graceCores {
				ids = append(ids, entityID{entityCore, cpu, cpu*graceCores + core})
			}
			ids = append(ids, entityID{entityCPU, cpu, 0})
		}
	}
	return ids
}

// buildEntity returns the entity for id, reusing old if its labels are unchanged.
func (s *dcgmSource) buildEntity(id entityID, old entity) entity {
	a := entity{id: id, exporter: s.exporter}
	if id.kind == entityLink {
		a.uuid = s.gpus[id.parent].board.uuid
	}
	if old.group != nil && old.uuid == a.uuid && old.exporter == a.exporter {
		return old
	}
	spec := s.target.groupSpec(s.replica, s.exporter, s.entityLabels(id))
	a.group = newGroup(spec, s.f.metrics.entityLines[id.kind], nil)
	if old.group != nil && old.group.sameLabels(a.group) {
		a.group = old.group
	}
	return a
}

// entityLabels returns an entity's labels in exposition order.
func (s *dcgmSource) entityLabels(id entityID) []pair {
	switch id.kind {
	case entityLink:
		return s.linkLabels(id)
	case entityPort:
		// Link metrics use the lowercase hostname label in every version.
		return []pair{{"nvlink", strconv.Itoa(id.index)}, {"nvswitch", strconv.Itoa(id.parent)}, {"hostname", s.n.name}}
	case entitySwitch:
		return []pair{{"nvswitch", strconv.Itoa(id.parent)}, s.hostLabel()}
	case entityCore:
		return []pair{{"cpucore", strconv.Itoa(id.index)}, {"cpu", strconv.Itoa(id.parent)}, s.hostLabel()}
	default:
		return []pair{{"cpu", strconv.Itoa(id.parent)}, s.hostLabel()}
	}
}

// fillEntities sets the entity values for collection time t. The GPUs must be read first.
func (s *dcgmSource) fillEntities(t int64) {
	if len(s.entities) == 0 {
		return
	}
	m := &s.f.metrics
	var traffic linkEnd
	var cores cpuReading
	h := s.hostReading(t)
	for _, a := range s.entities {
		switch a.id.kind {
		case entityLink:
			end := s.gpus[a.id.parent].linkEnd(a.id.index)
			fillMetrics(a.group.vals, m.links, &end)
		case entityPort:
			end := s.port(a.id)
			traffic.sent, traffic.received = traffic.sent+end.sent, traffic.received+end.received
			fillMetrics(a.group.vals, m.ports, &end)
		case entitySwitch:
			r := h.readSwitch(a.id.parent, traffic)
			traffic = linkEnd{}
			fillMetrics(a.group.vals, m.switches, &r)
		case entityCore:
			r := h.readCore(a.id.index)
			cores.add(&r)
			fillMetrics(a.group.vals, m.cores, &r)
		case entityCPU:
			r := h.readCPU(a.id.parent, &cores)
			cores = cpuReading{}
			fillMetrics(a.group.vals, m.cpus, &r)
		}
	}
}

// hostReading is the node-wide state at one collection.
type hostReading struct {
	key       key
	sampleKey key
	fabric    float64 // NVLink utilization, 0 to 1
	demand    float64 // CPU demand, 0 to 1
}

func (s *dcgmSource) hostReading(t int64) hostReading {
	h := hostReading{key: s.n.key.with(63), sampleKey: s.n.key.with(64).with(uint64(t / s.interval))}
	n := 0.0
	for i := range s.gpus {
		if len(s.rows[i]) == 0 {
			continue // The GPU is off the bus, so its reading is outdated.
		}
		n++
		fabric, demand := s.gpus[i].hostLoad()
		h.fabric, h.demand = h.fabric+fabric, h.demand+demand
	}
	h.fabric, h.demand = h.fabric/max(n, 1), h.demand/max(n, 1)
	return h
}

// hostLoad returns the NVLink and CPU load caused by the GPU's job. Data loading and checkpoints are CPU-heavy;
// training steps are not.
func (g *reading) hostLoad() (fabric, demand float64) {
	switch g.phase {
	case phaseBusy:
		return boolToFloat(g.job.size > 1), 0.16
	case phaseLoad:
		return 0, 0.45
	case phaseCheckpoint:
		return 0, 0.3
	case phaseServe:
		return 0.1 * g.load, 0.06 + 0.2*g.load
	case phaseVideo:
		return 0, 0.5
	default:
		return 0, 0.01
	}
}
