package fleet

import "math"

// coolingSource simulates a rack's coolant distribution unit (CDU), as exposed by a building management gateway.
type coolingSource struct {
	baseSource
	rack     *rack
	jobs     [][]*job // per node: one training job, or one job per GPU
	group    *group
	interval int64 // milliseconds between measurements
}

// coolantSpecificHeat is in kJ/(L·K).
const coolantSpecificHeat = 4.18

// A rack has at most one leak per leakPeriod.
const leakPeriod = 90 * day

const powerShelves = 4

// newCoolingSource defines the series in the order in which refresh appends their values.
func newCoolingSource(base baseSource) source {
	s := &coolingSource{baseSource: base, rack: base.target.rack, interval: 10 * second}
	for _, n := range s.rack.nodes {
		numJobs := 1
		if n.role != roleTraining {
			numJobs = s.fleet.cfg.GPUsPerNode
		}
		s.jobs = append(s.jobs, make([]*job, numJobs))
	}
	var extra []extraSeries
	add := func(name, help string, labelSets ...[]label) {
		fam := &family{name: name, kind: gauge, help: help}
		for _, ls := range labelSets {
			extra = append(extra, extraSeries{family: fam, name: name, labels: ls})
		}
	}
	cdu, loop := label{"cdu", "cdu-" + s.rack.name}, label{"loop", "secondary"}
	add("coolant_supply_temperature_celsius", "Coolant temperature at the rack inlet.", []label{cdu, loop})
	add("coolant_return_temperature_celsius", "Coolant temperature at the rack outlet.", []label{cdu, loop})
	add("coolant_flow_liters_per_minute", "Coolant flow through the rack.", []label{cdu, loop})
	add("coolant_pressure_pascals", "Coolant pressure by side.",
		[]label{cdu, loop, {"side", "supply"}}, []label{cdu, loop, {"side", "return"}})
	add("coolant_differential_pressure_pascals", "Pressure drop across the loop.", []label{cdu, loop})
	add("coolant_valve_position_ratio", "Position of the control valve.", []label{cdu})
	add("cdu_pump_speed_ratio", "Pump speed as a fraction of its maximum.",
		[]label{cdu, {"pump", "a"}}, []label{cdu, {"pump", "b"}})
	var leakSensors, shelves [][]label
	for _, n := range s.rack.nodes {
		leakSensors = append(leakSensors, []label{{"level", "tray"}, {"node", n.name}})
	}
	leakSensors = append(leakSensors, []label{{"level", "rack"}}, []label{{"level", "cdu"}})
	add("coolant_leak_detected", "Whether a leak is detected.", leakSensors...)
	add("rack_power_watts", "Power drawn by the rack.", []label{})
	add("rack_power_budget_watts", "Power budget of the rack.", []label{})
	for shelf := range powerShelves {
		shelves = append(shelves, []label{{"shelf", string(rune('1' + shelf))}})
	}
	add("power_shelf_output_watts", "Output power of the shelf.", shelves...)
	s.group = newGroup(s.target.groupSpec(s.replica, nil), nil, extra)
	s.current = []*group{s.group}
	return s
}

func (s *coolingSource) refresh(t int64) bool {
	at := floorDiv(t, s.interval) * s.interval
	if !s.startCollection(at) {
		return true
	}
	gpuWatts := s.sumOverGPUs(at, func(j *job) float64 { return j.watts(at) })
	// Heat reaches the coolant about as slowly as it reaches the GPU memory.
	heatWatts := s.sumOverGPUs(at, func(j *job) float64 { return laggedPowerAt(j, at).memoryWatts })
	power := math.Round(gpuWatts*1.18/100) * 100 // CPUs, fans and losses add 18%; the meter has 100 W resolution
	noise := s.rack.key.child(1).child(uint64(at))
	loss, _ := s.rack.coolantLossAt(at)
	gpus := float64(len(s.rack.nodes) * s.fleet.cfg.GPUsPerNode)
	ratedFlow := 1.8 + 1.05*gpus // L/min
	flow := math.Round(100*(ratedFlow*loss.flowFactor(at)+0.3*noise.child(1).normal())) / 100
	dailySwing := 2 * math.Sin(dailyFrequency*seconds(at-epoch))
	supplyTemp := 34 + 6*s.rack.key.child(2).uniform() + dailySwing + 0.05*noise.child(2).normal()
	returnTemp := supplyTemp + heatWatts/1000/(max(flow, 1)/60*coolantSpecificHeat)
	clog := seconds(at-epoch) / (120 * 86400)
	clog -= math.Floor(clog) // The filter clogs from 0 to 1 and is replaced every 120 days.
	differential := (90000 + 45000*clog) * loss.flowFactor(at)
	vals := s.group.vals[:0]
	vals = append(vals, roundTo(supplyTemp, 1), roundTo(returnTemp, 1), flow)
	for i, offset := range []float64{differential / 2, -differential / 2} { // supply and return
		vals = append(vals, math.Round(310000+offset+400*noise.child(uint64(3+i)).normal()))
	}
	vals = append(vals, math.Round(differential+300*noise.child(5).normal()))
	valve := 0.3 + 0.5*power/1000/(1.2*gpus) + 0.004*noise.child(6).normal()
	vals = append(vals, roundTo(clamp01(valve), 3))
	for pump := range 2 {
		speed := 0.62*loss.flowFactor(at) + 0.1*clog + 0.003*noise.child(uint64(7+pump)).normal()
		vals = append(vals, roundTo(clamp01(speed), 3))
	}
	vals = s.appendLeaks(vals, at)
	vals = append(vals, power, gpus*950) // The power budget is 950 W per GPU.
	for shelf := range powerShelves {
		share := 1.0/powerShelves + 0.004*noise.child(uint64(20+shelf)).normal()
		vals = append(vals, math.Round(power*share/10)*10)
	}
	s.group.vals = vals
	return true
}

// sumOverGPUs sums watts over the rack's GPUs, passing it the job that runs on each GPU at t.
func (s *coolingSource) sumOverGPUs(t int64, watts func(j *job) float64) float64 {
	w := 0.0
	for i, n := range s.rack.nodes {
		jobs := s.jobs[i]
		for gpu := range jobs {
			if j := jobs[gpu]; j == nil || t < j.start || t >= j.end {
				jobs[gpu] = s.fleet.jobWithHistory(n, gpu, t)
			}
			w += watts(jobs[gpu]) * float64(s.fleet.cfg.GPUsPerNode) / float64(len(jobs))
		}
	}
	return w
}

// appendLeaks appends the leak sensor values. A rack has a 5% chance of leaking per quarter.
func (s *coolingSource) appendLeaks(vals []float64, t int64) []float64 {
	period := floorDiv(t-epoch, leakPeriod)
	k := s.rack.key.child(42).child(uint64(period))
	leak := false
	if k.uniform() < 0.05*s.fleet.cfg.Failures {
		at := epoch + period*leakPeriod + int64(k.child(1).uniform()*float64(leakPeriod-8*hour))
		leak = t >= at && t < at+int64(k.child(2).between(0.3, 6)*float64(hour))
	}
	tray := k.child(3).pick(len(s.rack.nodes))
	for i := range s.rack.nodes {
		vals = append(vals, boolToFloat(leak && i == tray))
	}
	return append(vals, boolToFloat(leak), 0) // The rack's sensor detects every tray leak. The CDU itself never leaks.
}
