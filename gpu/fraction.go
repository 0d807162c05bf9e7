package gpu

import (
	"math"
	"slices"
)

// statedShare returns the part of a GPU that a scheduler such as HAMi has given a workload, or 0 if none says so. It is
// the larger of its parts of the cores and of the memory: a pod with 10% of the cores and half of the memory leaves
// room for only one more like it.
func (d *device) statedShare(workload workloadKey) float64 {
	if len(d.grants) == 0 || !d.isWhole() {
		return 0
	}
	// Memory is granted in bytes, and cores as a fraction. known returns its second argument if the first is NaN.
	memory := d.granted(workload, fieldHolderMemory) / known(d.reading(fieldSharedMemory), d.totalMemory())
	if !isFinite(memory) {
		memory = 0
	}
	return min(1, max(memory, d.granted(workload, fieldHolderCores)))
}

// granted returns the sum of a field over the containers of a workload. To count no container twice, it uses only the
// first metric (read) that supplies the field, and skips the rows that another replica of the exporter repeats.
func (d *device) granted(workload workloadKey, f field) (sum float64) {
	var counted []*row
	for _, r := range d.grants {
		if r.field != f || r.claims().key() != workload {
			continue
		}
		isOtherMetric := len(counted) > 0 && counted[0].read != r.read
		if !isOtherMetric && !slices.ContainsFunc(counted, r.repeats) {
			counted = append(counted, r)
			sum += r.value
		}
	}
	return sum
}

// divideAmongHolders sets the share of each holder. Those without a stated one get equal parts of their partition or
// GPU. It returns false if the size of a partition is unknown.
func (d *device) divideAmongHolders() (ok bool) {
	total := 0.0
	for i := range d.holders {
		h := &d.holders[i]
		if stated := d.statedShare(h.key); stated > 0 {
			h.share = stated
		} else if h.share == 0 { // A holder from keepOwnersWhileBusy keeps its last share.
			h.share = d.shareOf(h.row) / d.sharers(*h)
		}
		total += h.share
	}
	// A scheduler may oversubscribe a GPU, and sources may disagree, but a GPU is never counted twice.
	for i := range d.holders {
		d.holders[i].share /= max(1, total)
	}
	// shareOf returns NaN for a partition of unknown size.
	return !math.IsNaN(total)
}
