package ledger

import (
	"fmt"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// These series say how much workloads use of the GPUs that they pay for. Like the ledger's, their samples hold the
// amount for one step. They are not recorded for each GPU, which would take many more series.
const (
	// Active seconds are GPU-seconds times the reading that the label "reading" names. Dividing them by the measured
	// seconds, in which that reading was known, gives its mean.
	WorkloadActiveSeconds   = "varve:usage_workload_active_seconds"
	WorkloadMeasuredSeconds = "varve:usage_workload_measured_seconds"
	TeamActiveSeconds       = "varve:usage_team_active_seconds"
	TeamMeasuredSeconds     = "varve:usage_team_measured_seconds"
	// These are the memory in use on the fullest GPU or partition.
	WorkloadMemoryBytes = "varve:usage_workload_memory_bytes"
	TeamMemoryBytes     = "varve:usage_team_memory_bytes"
	// WorkloadOversizedSeconds are the GPU-seconds in which a workload had the MIG profile in the label "held", but
	// would have fitted the profile in the label "fits".
	WorkloadOversizedSeconds = "varve:usage_workload_oversized_seconds"
)

// Values of the label "reading".
const (
	ReadingUtilization = "utilization"
	ReadingSM          = "sm"
	ReadingTensor      = "tensor"
)

// Profile is a size of a MIG instance. A whole GPU has the largest.
type Profile struct{ Slices, GiB int }

// ParseProfile parses a name such as 1g.10gb.
func ParseProfile(name string) (p Profile, ok bool) {
	_, err := fmt.Sscanf(name, "%dg.%dgb", &p.Slices, &p.GiB)
	return p, err == nil && p.Slices > 0
}

func (p Profile) String() string { return fmt.Sprintf("%dg.%dgb", p.Slices, p.GiB) }

// maxFill is how much of a profile's memory and compute a workload may use to fit it. An instance has up to a tenth
// less memory than its name says, and samples miss short peaks.
const maxFill = 0.8

// Holds reports whether some bytes of memory fit the profile.
func (p Profile) Holds(bytes float64) bool { return bytes <= maxFill*float64(p.GiB<<30) }

// profileMemory has, by the compute slices of a GPU, the fractions of its memory that come with one slice, two, and so
// on. They are from NVIDIA's MIG user guide.
var profileMemory = map[int][]float64{7: {1. / 8, 2. / 8, 4. / 8, 4. / 8}, 4: {1. / 4, 2. / 4}}

// usageRecorder records the usage of one step.
type usageRecorder struct {
	out     *output.Writer
	seconds float64                // The length of the step.
	gpus    map[allocation.Job]int // The number of GPUs in each job.
	slices  map[string]int         // Caches slicesOf by model.

	workload, team []string // The labels of the current holder.
}

func newUsageRecorder(gpus []*allocation.GPU, out *output.Writer) *usageRecorder {
	u := &usageRecorder{
		out: out, seconds: source.Seconds(out.Steps.Interval), gpus: map[allocation.Job]int{}, slices: map[string]int{},
	}
	for _, d := range gpus {
		for _, l := range d.Leases {
			// Leases also remember former owners. Count only those that are confirmed at this step.
			if l.Confirmed == out.Time {
				u.gpus[d.JobOf(l.Owner)]++
			}
		}
	}
	return u
}

// add records the usage of those holders of a GPU who pay for one of its entries in the ledger.
func (u *usageRecorder) add(d *allocation.GPU, entries []entry) {
	for _, h := range d.Holders {
		pays := func(e entry) bool {
			return e.isBilled() && e.share > 0 && e.owner != nil && e.owner.Key == h.Key
		}
		if !h.IsNamed() || !slices.ContainsFunc(entries, pays) {
			continue
		}
		u.selectHolder(d, h)
		sharers := d.Sharers(h)
		share := h.Share
		activity := d.UtilizationOf(h)
		sm := readingOf(d, h, source.FieldSMActivity)
		u.addReading(ReadingUtilization, share, activity)
		u.addReading(ReadingSM, share, sm)
		u.addReading(ReadingTensor, share, readingOf(d, h, source.FieldTensorActivity))

		memory := partReading(d, h, source.FieldMemoryUsed)
		if sharers > 1 || math.IsNaN(memory) { // The exporter does not say whose the memory of a shared GPU is.
			continue
		}
		u.out.Add(metricHeldMemory, memory, h.Labels...)
		u.out.MaxTotal(WorkloadMemoryBytes, memory, u.workload...)
		u.out.MaxTotal(TeamMemoryBytes, memory, u.team...)
		if sm > 0 { // SM activity is more precise than utilization, but can be stuck at 0.
			activity = sm
		}
		// The busiest resource decides what would fit: compute, video engines or memory bandwidth.
		load := max(activity, d.MediaActivity(), source.Known(d.Reading(source.FieldMemoryActivity), 0))
		if len(d.Grants) == 0 { // With a scheduler's grant, the holder already pays for only part of the GPU.
			u.addOversized(d, h, share, memory, load)
		}
	}
}

// selectHolder sets the labels under which the usage of a holder's workload and team is recorded.
func (u *usageRecorder) selectHolder(d *allocation.GPU, h allocation.Holder) {
	u.workload = append(u.workload[:0], "cluster", d.Cluster, "model", d.Model)
	u.workload = h.AppendWorkloadLabels(u.workload)
	u.team = u.team[:0]
	for pair := range slices.Chunk(u.workload, 2) {
		if pair[0] != "workload" && pair[0] != "user" {
			u.team = append(u.team, pair...)
		}
	}
	// Leave room for the label that addReading appends, so that it does not allocate.
	u.workload = slices.Grow(u.workload, 2)
	u.team = slices.Grow(u.team, 2)
}

func (u *usageRecorder) addReading(name string, share, v float64) {
	if math.IsNaN(v) {
		return
	}
	measured := u.secondsOf(share)
	active := u.secondsOf(share * min(1, max(0, v)))
	u.out.AddTotal(WorkloadMeasuredSeconds, measured, append(u.workload, "reading", name)...)
	u.out.AddTotal(WorkloadActiveSeconds, active, append(u.workload, "reading", name)...)
	u.out.AddTotal(TeamMeasuredSeconds, measured, append(u.team, "reading", name)...)
	u.out.AddTotal(TeamActiveSeconds, active, append(u.team, "reading", name)...)
}

// secondsOf returns a fraction of the step, rounded to 1/1024 s. Such values add up exactly in a float64, so sums do
// not depend on their order.
func (u *usageRecorder) secondsOf(fraction float64) float64 {
	const unit = quantum / 16
	return math.Round(fraction*u.seconds/unit) * unit
}

// addOversized records the smallest profile that has room for a holder's memory and load, if the holder has a larger
// profile.
func (u *usageRecorder) addOversized(d *allocation.GPU, h allocation.Holder, share, memory, load float64) {
	if u.gpus[d.JobOf(h.Owner)] != 1 { // A job on several GPUs cannot move to MIG instances.
		return
	}
	total := u.slicesOf(d)
	fractions := profileMemory[total]
	held := Profile{Slices: total, GiB: int(math.Ceil(source.Known(d.TotalMemory(), 0) / (1 << 30)))}
	if h.Row.Partition != "" {
		held, _ = ParseProfile(d.ProfileOf(h.Row))
	}

	// Derive the smaller profiles from the held one. For example, 3g.40gb has half of the memory, so the GPU has
	// 80 GiB, and its smaller profiles are 1g.10gb and 2g.20gb.
	wholeGiB := float64(held.GiB)
	if i := held.Slices - 1; i >= 0 && i < len(fractions) {
		wholeGiB /= fractions[i]
	}
	for i, fraction := range fractions {
		p := Profile{Slices: i + 1, GiB: int(math.Round(fraction * wholeGiB))}
		isSmaller := p.Slices < held.Slices && p.GiB > 0
		// load is a fraction of the held profile. For example, 20% of 7 slices is 1.4, which fits 80% of 2 slices.
		hasCompute := load*float64(held.Slices) <= maxFill*float64(p.Slices)
		if isSmaller && hasCompute && p.Holds(memory) {
			pairs := slices.Concat(u.workload, []string{"held", held.String(), "fits", p.String()})
			u.out.AddTotal(WorkloadOversizedSeconds, u.secondsOf(share), pairs...)
			return
		}
	}
}

// slicesOf returns the number of a GPU's compute slices, or 0 if its source knows no MIG profiles for its model.
func (u *usageRecorder) slicesOf(d *allocation.GPU) int {
	n, ok := u.slices[d.Model]
	if !ok {
		// A profile of one slice is 1/7 of a GPU with seven. The share is NaN if it is unknown.
		sliceShare := d.Info[0].Share(d.Model, Profile{Slices: 1}.String())
		n = int(math.Round(source.Known(1/sliceShare, 0)))
		u.slices[d.Model] = n
	}
	return n
}

// readingOf returns a reading of a holder's MIG instance, or else of the GPU. It may be NaN.
func readingOf(d *allocation.GPU, h allocation.Holder, f source.Field) float64 {
	if h.Row.IsOfInstance() {
		return partReading(d, h, f)
	}
	return d.Reading(f)
}

// partReading returns a holder's value of a field that is kept for each partition, or NaN.
func partReading(d *allocation.GPU, h allocation.Holder, f source.Field) float64 {
	for _, r := range d.PartReadings {
		if r.Field == f && (r.Partition == h.Row.Partition || (h.Row.Partition == "" && d.IsWhole())) {
			return r.Value
		}
	}
	return math.NaN()
}
