package fleet

// asideKind is a kind of row of the exporter that is not a GPU's.
type asideKind uint8

const (
	asideLink   asideKind = iota // a GPU's end of an NVLink
	asidePort                    // an NVSwitch's end of one
	asideSwitch                  // an NVSwitch
	asideCore                    // a core of a Grace CPU
	asideCPU                     // a Grace CPU
	asideKinds
)

// asideID tells the rows of a node apart. A link belongs to a GPU, a port to a switch
// and a core to a CPU.
type asideID struct {
	kind        asideKind
	owner, part int
}

// aside is one such row. No job is among its labels, so most lives of the GPU rows
// leave it as it is.
type aside struct {
	id       asideID
	group    *group
	uuid     string // of the GPU, for links
	exporter exporter
}

// view is a metric of something that is not a GPU; R is what the exporter finds out
// about it.
type view[R any] struct {
	*metric
	read func(r *R) float64
}

// see defines a view. Ratios and decimals are doubles in DCGM.
func see[R any](class Class, kind, name, help string, read func(r *R) float64) view[R] {
	m := define(class, kind, name, help, nil)
	if class == Micro || class == Milli {
		m.double()
	}
	return view[R]{m, read}
}

// seeDouble is see for doubles that look like integers.
func seeDouble[R any](class Class, kind, name, help string, read func(r *R) float64) view[R] {
	v := see(class, kind, name, help, read)
	v.double()
	return v
}

func fillViews[R any](vals []float64, views []view[R], r *R) {
	for i := range views {
		vals[i] = views[i].read(r)
	}
}

func viewLines[R any](views []view[R]) (lines []line) {
	for i := range views {
		lines = append(lines, newLine(&views[i].family))
	}
	return lines
}

// classIn returns the class of the view of that name, "" if there is none.
func classIn[R any](views []view[R], name string) Class {
	for i := range views {
		if views[i].name == name {
			return views[i].class
		}
	}
	return ""
}

// addAsides makes the metrics of what is not a GPU. The release of the exporter does
// not change their names: only fields that are on by default were renamed.
func (s *metricSets) addAsides() {
	s.links, s.ports, s.switches = linkViews(), portViews(), switchViews()
	s.cpus = cpuViews()
	s.cores = s.cpus[:coreViewCount]
	s.aside = [asideKinds][]line{
		asideLink: viewLines(s.links), asidePort: viewLines(s.ports), asideSwitch: viewLines(s.switches),
		asideCore: viewLines(s.cores), asideCPU: viewLines(s.cpus),
	}
}

func (s *metricSets) classAside(name string) Class {
	for _, c := range []Class{classIn(s.links, name), classIn(s.ports, name), classIn(s.switches, name), classIn(s.cpus, name)} {
		if c != "" {
			return c
		}
	}
	return ""
}

// relabelAsides lists the node's rows beside the GPUs', after these were built, and
// keeps the groups whose labels are the same.
func (s *dcgmSource) relabelAsides() {
	old := make(map[asideID]aside, len(s.asides))
	for _, a := range s.asides {
		old[a.id] = a
	}
	s.asides = nil
	for _, id := range s.asideIDs() {
		a := s.asideRow(id, old[id])
		s.asides = append(s.asides, a)
		s.flat = append(s.flat, a.group)
	}
}

// asideIDs are the rows that there are. A switch comes after its ports and a CPU
// after its cores, of which they show the sum or the mean. A GPU that fell off the
// bus has no links; the switch still has the ports.
func (s *dcgmSource) asideIDs() (ids []asideID) {
	cfg := &s.f.cfg
	if s.exporter.version == V17 {
		return nil
	}
	if cfg.NVLink {
		for gpu := range s.gpus {
			for lane := 0; lane < nvlinkLanes && len(s.rows[gpu]) > 0; lane++ {
				ids = append(ids, asideID{asideLink, gpu, lane})
			}
		}
	}
	if cfg.NVSwitch {
		for sw := range wiring {
			for port := range wiring[sw].lanes * len(s.gpus) {
				ids = append(ids, asideID{asidePort, sw, port})
			}
			ids = append(ids, asideID{asideSwitch, sw, 0})
		}
	}
	if s.n.grace {
		for cpu := range graceCPUs {
			for core := range graceCores {
				ids = append(ids, asideID{asideCore, cpu, cpu*graceCores + core})
			}
			ids = append(ids, asideID{asideCPU, cpu, 0})
		}
	}
	return ids
}

// asideRow makes the row, or takes it from its former life.
func (s *dcgmSource) asideRow(id asideID, old aside) aside {
	a := aside{id: id, exporter: s.exporter}
	if id.kind == asideLink {
		a.uuid = s.gpus[id.owner].board.uuid
	}
	if old.group != nil && old.uuid == a.uuid && old.exporter == a.exporter {
		return old
	}
	spec := groupSpec{page: s.replica < 0, exporter: s.asideLabels(id), target: s.target.labels(s.replica, s.exporter)}
	a.group = newGroup(spec, s.f.metrics.aside[id.kind], nil)
	if old.group != nil && old.group.sameLabels(a.group) {
		a.group = old.group
	}
	return a
}

// asideLabels are a row's labels, in the exporter's order.
func (s *dcgmSource) asideLabels(id asideID) []pair {
	switch id.kind {
	case asideLink:
		return s.linkLabels(id)
	case asidePort:
		// Rows of links came with the new spelling of the host label from the start.
		return []pair{{"nvlink", decimal(id.part)}, {"nvswitch", decimal(id.owner)}, {"hostname", s.n.Name}}
	case asideSwitch:
		return []pair{{"nvswitch", decimal(id.owner)}, s.hostLabel()}
	case asideCore:
		return []pair{{"cpucore", decimal(id.part)}, {"cpu", decimal(id.owner)}, s.hostLabel()}
	default:
		return []pair{{"cpu", decimal(id.owner)}, s.hostLabel()}
	}
}

// fillAsides reads all of them at the collection instant t, after the GPUs.
func (s *dcgmSource) fillAsides(t int64) {
	if len(s.asides) == 0 {
		return
	}
	m := &s.f.metrics
	var through linkEnd
	var cores cpuReading
	h := s.hostReading(t)
	for _, a := range s.asides {
		switch a.id.kind {
		case asideLink:
			end := s.gpus[a.id.owner].linkEnd(a.id.part)
			fillViews(a.group.vals, m.links, &end)
		case asidePort:
			end := s.port(a.id)
			through.sent, through.received = through.sent+end.sent, through.received+end.received
			fillViews(a.group.vals, m.ports, &end)
		case asideSwitch:
			r := h.readSwitch(a.id.owner, through)
			through = linkEnd{}
			fillViews(a.group.vals, m.switches, &r)
		case asideCore:
			r := h.readCore(a.id.part)
			cores.add(&r)
			fillViews(a.group.vals, m.cores, &r)
		case asideCPU:
			r := h.readCPU(a.id.owner, &cores)
			cores = cpuReading{}
			fillViews(a.group.vals, m.cpus, &r)
		}
	}
}

// hostReading is what the rows of a node share at one collection.
type hostReading struct {
	key    key
	draw   key
	fabric float64 // how busy the NVLinks are, 0 to 1
	demand float64 // for CPU time, 0 to 1
}

func (s *dcgmSource) hostReading(t int64) hostReading {
	h := hostReading{key: s.n.key.with(63), draw: s.n.key.with(64).with(uint64(t / s.collect))}
	n := 0.0
	for i := range s.gpus {
		if len(s.rows[i]) == 0 {
			continue // its reading is of no time
		}
		n++
		fabric, demand := s.gpus[i].hostLoad()
		h.fabric, h.demand = h.fabric+fabric, h.demand+demand
	}
	h.fabric, h.demand = h.fabric/max(n, 1), h.demand/max(n, 1)
	return h
}

// hostLoad is what the GPU's job asks of the NVLinks and of the CPUs: loaders and
// checkpoints cost CPU time, steps do not.
func (g *reading) hostLoad() (fabric, demand float64) {
	switch g.phase {
	case phaseBusy:
		return truth(g.job.size > 1), 0.16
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
