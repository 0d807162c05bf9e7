package allocation

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// statedShare returns the part of a GPU that a scheduler such as HAMi has given a workload, or 0 if none says so. The
// result is the larger of the workload's parts of the cores and of the memory: a pod with 10% of the cores and half of
// the memory leaves room for only one more like it.
func (d *GPU) statedShare(workload source.WorkloadKey) float64 {
	if len(d.Grants) == 0 || !d.IsWhole() {
		return 0
	}
	// Memory is granted in bytes, and cores as a fraction.
	shared := source.Known(d.Reading(source.FieldSharedMemory), d.TotalMemory())
	memory := d.granted(workload, source.FieldHolderMemory) / shared
	if !source.IsFinite(memory) {
		memory = 0
	}
	return min(1, max(memory, d.granted(workload, source.FieldHolderCores)))
}

// granted returns the sum of a field over the containers of a workload. To count no container twice, it uses only the
// first metric that supplies the field, and skips the rows that another replica of the exporter repeats.
func (d *GPU) granted(workload source.WorkloadKey, f source.Field) (sum float64) {
	var own []*source.Row
	for _, r := range d.Grants {
		isOtherMetric := len(own) > 0 && own[0].Read != r.Read
		if r.Field == f && r.Claims().Key() == workload && !isOtherMetric {
			own = append(own, r)
		}
	}
	for _, r := range source.Distinct(own, nil) {
		sum += r.Value
	}
	return sum
}

// divideAmongHolders sets the share of each holder. Holders without a stated share get equal parts of their partition
// or GPU. It returns false if the size of a partition is unknown.
func (d *GPU) divideAmongHolders() (ok bool) {
	total := 0.0
	for i := range d.Holders {
		h := &d.Holders[i]
		if stated := d.statedShare(h.Key); stated > 0 {
			h.Share = stated
		} else if h.Share == 0 { // A holder from keepOwnersWhileBusy keeps its last share.
			h.Share = d.ShareOf(h.Row) / d.Sharers(*h)
		}
		total += h.Share
	}
	// A scheduler may oversubscribe a GPU, and sources may disagree, but a GPU is never counted twice.
	for i := range d.Holders {
		d.Holders[i].Share /= max(1, total)
	}
	// ShareOf returns NaN for a partition of unknown size.
	return !math.IsNaN(total)
}

// Sharers returns the number of holders that have the same partition or whole GPU as h, including h.
func (d *GPU) Sharers(h Holder) (n float64) {
	for _, other := range d.Holders {
		if other.Row.Partition == h.Row.Partition {
			n++
		}
	}
	return n
}

// UtilizationOf returns the utilization of what a holder has, or NaN. An exporter may measure it for each pod.
func (d *GPU) UtilizationOf(h Holder) float64 {
	if math.IsNaN(d.Utilization) {
		return d.Utilization
	}
	for _, p := range d.Partitions {
		if h.Row.Partition != "" && p.Partition == h.Row.Partition {
			return p.Value
		}
	}
	if h.Row.IsOfInstance() { // The GPU's average says nothing about this instance.
		return math.NaN()
	}
	// If there are several readings, each may belong to one pod. The holder's reading has the same labels as the holder's
	// own row.
	for _, u := range d.Utilizations {
		if len(d.Utilizations) > 1 && u.LabelSet == h.Row.LabelSet {
			return u.Value
		}
	}
	return d.Utilization
}

// Usage is what a workload holds and uses of one GPU.
type Usage struct {
	*Owner
	Share float64 // The fraction of the GPU that it holds.
	busy  float64 // That fraction, weighted by its utilization.
	// The parts of Share that are not idle, and that have no known activity.
	Active, Unknown float64
}

// recordOwners divides a GPU among its workloads. It returns nil if the size of a partition is unknown.
func recordOwners(out *output.Writer, d *GPU) (usages []Usage) {
	if !d.divideAmongHolders() {
		return nil
	}
	for _, h := range d.Holders {
		i := slices.IndexFunc(usages, func(u Usage) bool { return u.Key == h.Key })
		if i < 0 {
			i = len(usages)
			usages = append(usages, Usage{Owner: h.Owner})
		}
		share := h.Share
		activity := d.UtilizationOf(h)
		usages[i].Share += share
		usages[i].busy += share * activity
		if activity >= inventory.BusyThreshold {
			usages[i].Active += share
		} else if math.IsNaN(activity) {
			usages[i].Unknown += share
		}
	}
	for _, u := range usages {
		out.Add(MetricShare, u.Share, u.Labels...)
		out.Add(MetricWorkloadBusy, u.busy, u.Labels...)
		out.Add(MetricWorkloadPower, u.Share*d.Power, u.Labels...)
	}
	return usages
}
