package main

import (
	"math"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

// A data set with Pods has utilizationMetric and energyMetric.
const (
	utilizationMetric = "DCGM_FI_DEV_GPU_UTIL"
	energyMetric      = "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION"
)

// scrapePods is dataset.generate for a data set with Pods. A sample depends only on its GPU, HA replica and round, so
// any division of a time range gives the same samples.
func (d *dataset) scrapePods(replica int, tr block.TimeRange) (set []memSeries) {
	l := &load{loadFlags: loadFlags{Interval: d.Interval}} // Rounds count from the Unix epoch.
	utilizationName := series.FromStrings(model.MetricNameLabel, utilizationMetric)
	energyName := series.FromStrings(model.MetricNameLabel, energyMetric)
	g := gpuLabels{teams: len(namespaces)}
	builder := labels.NewScratchBuilder(32)
	for gpu := range d.Nodes * gpusPerNode {
		node := gpu / gpusPerNode
		// Start with the pod of the previous round, whose stale marker may be due in the first one.
		for pod := podAt(node, tr.From-d.Interval.Milliseconds()); pod <= podAt(node, tr.MaxTime()); pod++ {
			times, utilization, energy := l.scrapePod(gpu, pod, replica, tr)
			if len(times) == 0 {
				continue
			}
			g.set(gpu, pod, "")
			set = append(set,
				memSeries{Labels: g.with(nil, utilizationName).Labels(&builder), Times: times, Values: utilization},
				memSeries{Labels: g.with(nil, energyName).Labels(&builder), Times: times, Values: energy})
		}
	}
	return set
}

// scrapePod returns what an HA replica scrapes in tr of a GPU while a pod has it, including the final stale markers.
// The energy is in millijoules, and starts at zero with the pod.
func (l *load) scrapePod(gpu, pod, replica int, tr block.TimeRange) (times []int64, utilization, energy []float64) {
	node := gpu / gpusPerNode
	firstRoundOf := func(pod int) int { return l.rounds(time.Duration(podStart(node, pod)) * time.Millisecond) }
	staleRound := firstRoundOf(pod + 1)
	var used int64 // millijoules before the current round
	for round := firstRoundOf(pod); round <= staleRound && l.roundStart(round) < tr.To; round++ {
		percent, milliwatts := l.activity(gpu, pod, round)
		t := l.scrapeTime(node, replica, round)
		switch {
		case t < tr.From || t >= tr.To:
		case round == staleRound:
			times = append(times, t)
			utilization = append(utilization, math.Float64frombits(value.StaleNaN))
			energy = append(energy, math.Float64frombits(value.StaleNaN))
		default:
			// Both HA replicas read the same counter, each at its own time within the round.
			usedInRound := milliwatts * (t - l.roundStart(round)) / 1000
			times = append(times, t)
			utilization = append(utilization, float64(percent))
			energy = append(energy, float64(used+usedInRound))
		}
		used += milliwatts * l.Interval.Milliseconds() / 1000
	}
	return times, utilization, energy
}

// activity returns a GPU's utilization and power in a round. A quarter of the pods leave their GPUs idle. The others
// keep them busy, except in a fifth of their phases, in which the GPUs of a node wait for data.
func (l *load) activity(gpu, pod, round int) (percent, milliwatts int64) {
	const phaseLength = 20 * time.Minute
	node := gpu / gpusPerNode
	phase := int((l.roundStart(round) - podStart(node, pod)) / phaseLength.Milliseconds())
	isIdle := mix(pod, node)%4 == 0 // mix(node, pod) chooses the team.
	isWaiting := mix(node, pod, phase)%5 == 0
	draw := mix(gpu, round)
	switch {
	case isIdle:
	case isWaiting:
		percent = draw % 60
	default:
		percent = 100 - draw%8
	}
	// An H100 draws about 70 W when idle. Under load, it draws up to 700 W, and varies more.
	variation := (draw >> 20) % (2_000 + 600*percent)
	return percent, 70_000 + 5_500*percent + variation
}
