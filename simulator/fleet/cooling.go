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

// newCoolingSource defines the series in the order in which refresh sets their values.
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
	add := func(name, help string, ls ...label) {
		extra = append(extra, extraSeries{family: &family{name: name, kind: gauge, help: help}, name: name, labels: ls})
	}
	cdu := label{"cdu", "cdu-" + s.rack.name}
	loop := label{"loop", "secondary"}
	add("coolant_supply_temperature_celsius", "Coolant temperature at the rack inlet.", cdu, loop)
	add("coolant_return_temperature_celsius", "Coolant temperature at the rack outlet.", cdu, loop)
	add("coolant_flow_liters_per_minute", "Coolant flow through the rack.", cdu, loop)
	add("coolant_leak_detected", "Whether a leak is detected.", label{"level", "rack"})
	add("rack_power_budget_watts", "Power budget of the rack.")
	s.group = newGroup(s.target.groupSpec(s.replica, nil), nil, extra)
	s.current = []*group{s.group}
	return s
}

// refresh implements source. The CDU is always up, and repeats its values until the next measurement.
func (s *coolingSource) refresh(t int64) bool {
	at := floorDiv(t, s.interval) * s.interval
	if !s.startCollection(at) {
		return true
	}
	heatWatts := s.heat(at)
	// Keys give reproducible random values. The constants only keep their uses independent; see randKey.child.
	noise := s.rack.key.child(1).child(uint64(at))
	// Without a coolant loss, loss is nil, and flowFactor returns 1.
	loss, _ := s.rack.coolantLossAt(at)
	gpus := float64(len(s.rack.nodes) * s.fleet.cfg.GPUsPerNode)
	ratedFlow := 1.8 + 1.05*gpus // L/min
	flow := math.Round(100*(ratedFlow*loss.flowFactor(at)+0.3*noise.child(1).normal())) / 100
	dailySwing := 2 * math.Sin(dailyFrequency*seconds(at-epoch))
	supplyTemp := 34 + 6*s.rack.key.child(2).uniform() + dailySwing + 0.05*noise.child(2).normal()
	// The rise in temperature is kW / (L/s × kJ/(L·K)).
	returnTemp := supplyTemp + heatWatts/1000/(max(flow, 1)/60*coolantSpecificHeat)
	const leak, wattsPerGPU = 0, 950
	copy(s.group.vals, []float64{roundTo(supplyTemp, 1), roundTo(returnTemp, 1), flow, leak, gpus * wattsPerGPU})
	return true
}

// heat returns the watts that reach the coolant at t. It assumes the same lag as for the GPU memory.
func (s *coolingSource) heat(t int64) float64 {
	w := 0.0
	for i, n := range s.rack.nodes {
		jobs := s.jobs[i]
		for gpu := range jobs {
			if j := jobs[gpu]; j == nil || t < j.start || t >= j.end {
				jobs[gpu] = s.fleet.jobWithHistory(n, gpu, t)
			}
			// memoryWatts is the power of a whole GPU, with the memory's thermal lag. A training job uses all of the node's
			// GPUs.
			w += laggedPowerAt(jobs[gpu], t).memoryWatts * float64(s.fleet.cfg.GPUsPerNode) / float64(len(jobs))
		}
	}
	return w
}
