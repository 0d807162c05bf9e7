package ledger

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/allocation"
)

// settleEnergy books the last energy of the workloads that have left a GPU since the previous step, and returns the
// power of the step's own entries.
//
// The energy counter covers the time before a scrape, but the scrape names whoever has the GPU at its end. What the
// counter shows beyond the current power was therefore used by those who have left.
func (l *ledger) settleEnergy(d *allocation.GPU) (watts float64) {
	watts = d.MeanPower
	surplus := (d.MeanPower - d.Power) * l.seconds
	if surplus <= 0 || math.IsNaN(surplus) || d.IsDisabled() {
		return watts
	}
	for _, last := range d.LastLeases {
		stays := slices.ContainsFunc(d.Leases, func(now allocation.Lease) bool { return now.Key == last.Key })
		if stays || !last.Pays() || l.failures.IsBlocked(d.JobOf(last.Owner)) {
			continue
		}
		state := Busy
		if last.Unused {
			state = Idle
		}
		joules := math.Round(surplus * last.Share)
		l.labels = last.AppendWorkloadLabels(append(l.labels[:0], "model", d.Model, "state", state))
		l.out.Add(GPUJoules, joules, l.labels...)
		watts -= joules / l.seconds
	}
	return watts
}
