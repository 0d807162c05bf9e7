package fleet

import "math"

// coolingSource simulates a rack's coolant distribution unit behind a building management gateway.
type coolingSource struct {
	f           *Fleet
	r           *rack
	g           []*group
	jobs        [][]*job // per node: one training job, or one job per GPU
	group       *group
	interval    int64
	timestamped bool // samples carry explicit timestamps
	last        int64
	filled      bool
}

// coolantSpecificHeat is in kJ/(L·K).
const coolantSpecificHeat = 4.18

// A rack has at most one leak per leakPeriod.
const leakPeriod = 90 * day

var coolingFamilies = [...]family{
	{name: "coolant_supply_temperature_celsius", kind: gauge, help: "Coolant temperature at the rack inlet."},
	{name: "coolant_return_temperature_celsius", kind: gauge, help: "Coolant temperature at the rack outlet."},
	{name: "coolant_flow_liters_per_minute", kind: gauge, help: "Coolant flow through the rack."},
	{name: "coolant_pressure_pascals", kind: gauge, help: "Coolant pressure by side."},
	{name: "coolant_differential_pressure_pascals", kind: gauge, help: "Pressure drop across the loop."},
	{name: "coolant_valve_position_ratio", kind: gauge, help: "Position of the control valve."},
	{name: "cdu_pump_speed_ratio", kind: gauge, help: "Pump speed as a fraction of its maximum."},
	{name: "coolant_leak_detected", kind: gauge, help: "Whether a leak is detected."},
	{name: "rack_power_watts", kind: gauge, help: "Power drawn by the rack."},
	{name: "rack_power_budget_watts", kind: gauge, help: "Power budget of the rack."},
	{name: "power_shelf_output_watts", kind: gauge, help: "Output power of the shelf."},
}

const powerShelves = 4

func newCoolingSource(f *Fleet, tg *Target, replica int) source {
	s := &coolingSource{f: f, r: tg.rack, interval: 10 * second}
	s.timestamped = s.r.key.with(3).unit() < f.cfg.BMSTimestamps
	for _, n := range s.r.nodes {
		units := 1
		if n.role != roleTraining {
			units = f.cfg.GPUsPerNode
		}
		s.jobs = append(s.jobs, make([]*job, units))
	}
	cdu := pair{"cdu", "cdu-" + s.r.name}
	loop := []pair{cdu, {"loop", "secondary"}}
	fam := func(i int) *family { return &coolingFamilies[i] }
	var extra []extraLine
	add := func(i int, ls ...pair) {
		extra = append(extra, extraLine{family: fam(i), name: coolingFamilies[i].name, labels: ls})
	}
	for i := range 3 {
		add(i, loop...)
	}
	for _, side := range []string{"supply", "return"} {
		add(3, append(loop[:2:2], pair{"side", side})...)
	}
	add(4, loop...)
	add(5, cdu)
	for _, pump := range []string{"a", "b"} {
		add(6, cdu, pair{"pump", pump})
	}
	for _, n := range s.r.nodes {
		add(7, pair{"level", "tray"}, pair{"node", n.name})
	}
	add(7, pair{"level", "rack"})
	add(7, pair{"level", "cdu"})
	add(8)
	add(9)
	for shelf := range powerShelves {
		add(10, pair{"shelf", string(rune('1' + shelf))})
	}
	s.group = newGroup(tg.groupSpec(replica, exporter{}, nil), nil, extra)
	s.g = []*group{s.group}
	return s
}

func (s *coolingSource) groups() []*group       { return s.g }
func (s *coolingSource) slowdown(int64) float64 { return 1 }

func (s *coolingSource) refresh(t int64) bool {
	at := s.collectionTime(t)
	if s.filled && at == s.last {
		return true
	}
	s.last, s.filled = at, true
	if s.timestamped {
		s.group.timestamp = at
	}
	heat := s.heat(at)
	power := math.Round(heat*1.18/100) * 100 // includes CPUs, fans and losses; 100 W resolution
	d := s.r.key.with(1).with(uint64(at))
	loss, _ := s.r.coolantLossAt(at)
	rated := 1.8 + 1.05*float64(len(s.r.nodes)*s.f.cfg.GPUsPerNode)
	flow := math.Round(100*(rated*loss.flow(at)+0.3*d.with(1).norm())) / 100
	supply := 34 + 6*s.r.key.with(2).unit() + 2*math.Sin(daily*seconds(at-epoch)) + 0.05*d.with(2).norm()
	returnTemp := supply + s.laggedHeat(at)/1000/(max(flow, 1)/60*coolantSpecificHeat)
	clog := seconds(at-epoch) / (120 * 86400)
	clog -= math.Floor(clog) // filters are changed every four months
	differential := (90000 + 45000*clog) * loss.flow(at)
	v := s.group.vals[:0]
	v = append(v, round1(supply), round1(returnTemp), flow)
	for i, offset := range []float64{differential / 2, -differential / 2} { // supply and return
		v = append(v, math.Round(310000+offset+400*d.with(uint64(3+i)).norm()))
	}
	v = append(v, math.Round(differential+300*d.with(5).norm()))
	gpus := float64(len(s.r.nodes) * s.f.cfg.GPUsPerNode)
	v = append(v, ratio3(0.3+0.5*power/1000/(1.2*gpus)+0.004*d.with(6).norm()))
	for pump := range 2 {
		v = append(v, ratio3(0.62*loss.flow(at)+0.1*clog+0.003*d.with(uint64(7+pump)).norm()))
	}
	v = s.appendLeaks(v, at)
	v = append(v, power, gpus*950)
	for shelf := range powerShelves {
		share := 1.0/powerShelves + 0.004*d.with(uint64(20+shelf)).norm()
		v = append(v, math.Round(power*share/10)*10)
	}
	s.group.vals = v
	return true
}

// collectionTime returns the measurement time of the values exposed at t. Gateways with explicit timestamps read from a
// message bus that delays values by up to 30 seconds.
func (s *coolingSource) collectionTime(t int64) int64 {
	at := floorDiv(t, s.interval) * s.interval
	for s.timestamped && at+int64(s.r.key.with(4).with(uint64(at)).unit()*float64(30*second)) > t {
		at -= s.interval
	}
	return at
}

// heat returns the total GPU power of the rack at t, in watts.
func (s *coolingSource) heat(t int64) float64 {
	return s.sum(t, func(j *job) float64 { return j.watts(t) })
}

// laggedHeat returns the heat reaching the coolant at t, in watts.
func (s *coolingSource) laggedHeat(t int64) float64 {
	return s.sum(t, func(j *job) float64 { return jobHeat(j, t).memory })
}

func (s *coolingSource) sum(t int64, watts func(j *job) float64) float64 {
	w := 0.0
	for i, n := range s.r.nodes {
		jobs := s.jobs[i]
		for gpu := range jobs {
			if j := jobs[gpu]; j == nil || t < j.start || t >= j.end {
				jobs[gpu] = s.f.jobWithHistory(n, gpu, t)
			}
			w += watts(jobs[gpu]) * float64(s.f.cfg.GPUsPerNode) / float64(len(jobs))
		}
	}
	return w
}

// appendLeaks appends the leak sensor values. A rack has a 5% chance of leaking per quarter.
func (s *coolingSource) appendLeaks(v []float64, t int64) []float64 {
	c := floorDiv(t-epoch, leakPeriod)
	k := s.r.key.with(42).with(uint64(c))
	leak := false
	if k.unit() < 0.05*s.f.cfg.Failures {
		at := epoch + c*leakPeriod + int64(k.with(1).unit()*float64(leakPeriod-8*hour))
		leak = t >= at && t < at+int64(k.with(2).between(0.3, 6)*float64(hour))
	}
	tray := k.with(3).pick(len(s.r.nodes))
	for i := range s.r.nodes {
		v = append(v, boolToFloat(leak && i == tray))
	}
	return append(v, boolToFloat(leak), 0)
}

func round1(x float64) float64 { return math.Round(x*10) / 10 }
func ratio3(x float64) float64 { return math.Round(min(max(x, 0), 1)*1000) / 1000 }
