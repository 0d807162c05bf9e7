package fleet

import "strconv"

// entityKind is a type of hardware, other than a GPU, that DCGM monitors. DCGM calls each such component an entity.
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

// entity holds the series of a non-GPU entity. They have no pod or job labels, so they continue when the job changes.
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

// defineEntity defines an entity metric. It is a DCGM double field if its class has decimal places.
func defineEntity[R any](class valueClass, kind, name, help string, read func(r *R) float64) entityMetric[R] {
	m := define(class, kind, name, help, nil)
	if class == classMicro || class == classMilli {
		m.asDouble()
	}
	return entityMetric[R]{m, read}
}

// defineEntityDouble is like defineEntity, for double fields with integral values.
func defineEntityDouble[R any](class valueClass, kind, name, help string, read func(r *R) float64) entityMetric[R] {
	v := defineEntity(class, kind, name, help, read)
	v.asDouble()
	return v
}

func fillMetrics[R any](vals []float64, metrics []entityMetric[R], r *R) {
	for i := range metrics {
		vals[i] = metrics[i].read(r)
	}
}

func describeSeries[R any](metrics []entityMetric[R]) (descs []seriesDesc) {
	for i := range metrics {
		descs = append(descs, newSeriesDesc(&metrics[i].family))
	}
	return descs
}

// addEntityMetrics defines the non-GPU metrics. Exporter 4.9 did not rename any of them.
func (s *metricSets) addEntityMetrics() {
	s.links, s.ports, s.switches = linkMetrics(), portMetrics(), switchMetrics()
	s.cpus = cpuMetrics()
	s.cores = s.cpus[:numCoreMetrics]
	s.entitySeries = [numEntityKinds][]seriesDesc{
		entityLink: describeSeries(s.links), entityPort: describeSeries(s.ports), entitySwitch: describeSeries(s.switches),
		entityCore: describeSeries(s.cores), entityCPU: describeSeries(s.cpus),
	}
}

// relabelEntities rebuilds the entity list, reusing groups with unchanged labels. Call setGPUGroups first.
func (s *dcgmSource) relabelEntities() {
	old := make(map[entityID]entity, len(s.entities))
	for _, e := range s.entities {
		old[e.id] = e
	}
	s.entities = nil
	for _, id := range s.entityIDs() {
		e := s.buildEntity(id, old[id])
		s.entities = append(s.entities, e)
		s.current = append(s.current, e.group)
	}
}

// entityIDs lists the node's entities. Switches and CPUs follow the ports and cores they aggregate. A GPU that has
// vanished has no links, but its switch ports remain.
func (s *dcgmSource) entityIDs() (ids []entityID) {
	cfg := &s.fleet.cfg
	if s.exporter.version == v17 {
		return nil
	}
	if cfg.NVLink {
		for gpu := range s.gpus {
			for lane := 0; lane < nvlinkLanes && len(s.gpuGroups[gpu]) > 0; lane++ {
				ids = append(ids, entityID{entityLink, gpu, lane})
			}
		}
	}
	if cfg.NVSwitch {
		for sw := range switchLanes {
			for port := range switchLanes[sw].lanes * len(s.gpus) {
				ids = append(ids, entityID{entityPort, sw, port})
			}
			ids = append(ids, entityID{entitySwitch, sw, 0})
		}
	}
	if s.node.grace {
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
	e := entity{id: id, exporter: s.exporter}
	if id.kind == entityLink {
		e.uuid = s.gpus[id.parent].board.uuid
	}
	if old.group != nil && old.uuid == e.uuid && old.exporter == e.exporter {
		return old
	}
	spec := s.target.groupSpec(s.replica, s.exporter, s.entityLabels(id))
	e.group = newGroup(spec, s.fleet.metrics.entitySeries[id.kind], nil)
	if old.group != nil && old.group.sameLabels(e.group) {
		e.group = old.group
	}
	return e
}

// entityLabels returns an entity's labels in exposition order.
func (s *dcgmSource) entityLabels(id entityID) []label {
	switch id.kind {
	case entityLink:
		return s.linkLabels(id)
	case entityPort:
		// Link metrics use the lowercase hostname label in every version.
		return []label{{"nvlink", strconv.Itoa(id.index)}, {"nvswitch", strconv.Itoa(id.parent)}, {"hostname", s.node.name}}
	case entitySwitch:
		return []label{{"nvswitch", strconv.Itoa(id.parent)}, s.hostLabel()}
	case entityCore:
		return []label{{"cpucore", strconv.Itoa(id.index)}, {"cpu", strconv.Itoa(id.parent)}, s.hostLabel()}
	default:
		return []label{{"cpu", strconv.Itoa(id.parent)}, s.hostLabel()}
	}
}

// fillEntities sets the entity values for collection time t. The GPUs must be read first.
func (s *dcgmSource) fillEntities(t int64) {
	if len(s.entities) == 0 {
		return
	}
	m := &s.fleet.metrics
	var traffic linkEnd  // sum of the current switch's ports
	var cores cpuReading // sum of the current CPU's cores
	host := s.hostReading(t)
	for _, e := range s.entities {
		switch e.id.kind {
		case entityLink:
			end := s.gpus[e.id.parent].linkEnd(e.id.index)
			fillMetrics(e.group.vals, m.links, &end)
		case entityPort:
			end := s.port(e.id)
			traffic.sent, traffic.received = traffic.sent+end.sent, traffic.received+end.received
			fillMetrics(e.group.vals, m.ports, &end)
		case entitySwitch:
			r := host.readSwitch(e.id.parent, traffic)
			traffic = linkEnd{}
			fillMetrics(e.group.vals, m.switches, &r)
		case entityCore:
			r := host.readCore(e.id.index)
			cores.add(&r)
			fillMetrics(e.group.vals, m.cores, &r)
		case entityCPU:
			r := host.readCPU(e.id.parent, &cores)
			cores = cpuReading{}
			fillMetrics(e.group.vals, m.cpus, &r)
		}
	}
}

// hostReading is the node-wide state at one collection.
type hostReading struct {
	key       randKey
	sampleKey randKey
	linkLoad  float64 // NVLink utilization, 0 to 1
	cpuLoad   float64 // CPU demand, 0 to 1
}

func (s *dcgmSource) hostReading(t int64) hostReading {
	h := hostReading{key: s.node.key.child(63), sampleKey: s.node.key.child(64).child(uint64(t / s.interval))}
	n := 0.0
	for i := range s.gpus {
		if len(s.gpuGroups[i]) == 0 {
			continue // The GPU has vanished, so its reading is outdated.
		}
		n++
		linkLoad, cpuLoad := s.gpus[i].hostLoad()
		h.linkLoad, h.cpuLoad = h.linkLoad+linkLoad, h.cpuLoad+cpuLoad
	}
	h.linkLoad, h.cpuLoad = h.linkLoad/max(n, 1), h.cpuLoad/max(n, 1)
	return h
}

// hostLoad returns the NVLink and CPU load caused by the GPU's job. Data loading and checkpoints are CPU-heavy;
// training steps are not.
func (g *gpuReading) hostLoad() (linkLoad, cpuLoad float64) {
	switch g.phase {
	case phaseBusy:
		return boolToFloat(g.job.numGPUs > 1), 0.16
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
