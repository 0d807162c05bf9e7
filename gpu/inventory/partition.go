package inventory

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// A partition is a fixed part of a GPU, such as a MIG instance.

// ShareOf returns the fraction of the GPU that the partition of a row has, or NaN if that is unknown.
func (d *Device) ShareOf(r *source.Row) float64 {
	if r.Field == source.FieldHolder && r.Partition == "" { // The row does not say which partition is held.
		if !d.IsWhole() {
			return math.NaN()
		}
		return 1
	}
	if r.Partition == "" {
		return 1
	}
	return r.SizeOf(d.Model, d.ProfileOf(r))
}

// ProfileOf returns the name of the profile of a row's partition, or "".
func (d *Device) ProfileOf(r *source.Row) string {
	if profile := r.First(r.Labels.Profile); profile != "" {
		return profile
	}
	if profile := r.ProfileIn(d.partitionInfo); profile != "" {
		return profile
	}
	return r.ProfileIn(d.Info)
}

// IsWhole reports whether the GPU is not divided into partitions.
func (d *Device) IsWhole() bool {
	for _, r := range d.Info {
		if d.ShareOf(r) != 1 {
			return false
		}
	}
	isOfPart := func(r *source.Row) bool { return r.Partition != "" && d.ShareOf(r) != 1 }
	return !slices.ContainsFunc(d.Holds, isOfPart)
}

// findOtherClaims adds to Holds the readings that name a workload on a partition, or on the whole GPU, for which no
// presence row names one. Presence rows come first, because their timestamps tell a current label from an old one.
func (o *observation) findOtherClaims() {
	namesWorkload := func(r *source.Row) bool { return r.Claims().Key().Name != "" }
	isNamed := map[string]bool{} // By partition.
	for _, r := range o.Info {
		if namesWorkload(r) {
			isNamed[r.Partition] = true
		}
	}
	for _, r := range o.fields {
		repeatsPresence := len(o.Info) > 0 && r.LabelSet == o.Info[0].LabelSet // As nearly all rows do.
		if !repeatsPresence && namesWorkload(r) && r.IsCurrentReading() && !isNamed[r.Partition] {
			o.Holds = append(o.Holds, r)
		}
	}
}

// UnseenShare returns the fraction of a GPU that belongs to partitions that its exporter omits.
func (d *Device) UnseenShare() float64 {
	seen := map[string]bool{}
	unseen := 1.0
	for _, r := range d.Info {
		// Unless partitions always add up to the whole GPU, the remainder may simply be free.
		if !r.PartitionsAreComplete {
			return 0
		}
		if !seen[r.Partition] {
			seen[r.Partition] = true
			unseen -= d.ShareOf(r)
		}
	}
	// unseen is NaN if a partition's size is unknown. With 1, the ledger books all that nobody holds as Unknown.
	return max(0, source.Known(unseen, 1))
}
