package allocation

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// A scheduler says how many partitions of which profiles a workload has on a node, but not which ones. Labels that fit
// that statement choose them. Labels that do not, such as a job's on every instance of a GPU, are only a hint.

// anyProfile stands for the profile of a partition that the scheduler counts as a GPU.
const anyProfile = ""

// migProfile finds the profile in names such as nvidia_com_mig_3g_40gb, h100_3g.40gb and gpu-0-mig-3g40gb-9-4.
var migProfile = regexp.MustCompile(`(?:^|[-_.])(\d)g[._]?(\d+)gb`)

// profileIn returns the MIG profile in a name, such as 3g.40gb, or anyProfile.
func profileIn(name string) string {
	if !strings.Contains(name, "gb") { // This spares the requests for whole GPUs the pattern.
		return anyProfile
	}
	match := migProfile.FindStringSubmatch(name)
	if match == nil {
		return anyProfile
	}
	return match[1] + "g." + match[2] + "gb"
}

// requestedProfile returns the MIG profile that a row of source.FieldRequest asks for, or anyProfile.
func requestedProfile(r *source.Row) string { return profileIn(r.First(r.Labels.Profile)) }

// instance is a partition of a reporting GPU.
type instance struct {
	gpu *GPU
	row *source.Row
}

func (i instance) profile() string { return profileIn(i.gpu.ProfileOf(i.row)) }

// satisfies compares only compute slices, because Slurm and DCGM round the memory of a profile differently.
func (i instance) satisfies(profile string) bool {
	return profile == anyProfile || strings.HasPrefix(i.profile(), profile[:len("3g")])
}

func (i instance) isHeldBy(matches func(Holder) bool) bool {
	holds := func(o Holder) bool { return o.Row.Partition == i.row.Partition && matches(o) }
	return slices.ContainsFunc(i.gpu.Holders, holds)
}

// isInUse reports whether the instance is busy, or has memory in use that nobody accounts for.
func (i instance) isInUse() bool {
	isBusy := func(p *source.Row) bool { return p.Partition == i.row.Partition && p.Value >= inventory.BusyThreshold }
	holdsMemory := func(r *source.Row) bool { return r.Partition == i.row.Partition && showsTakenPartition(r) }
	return slices.ContainsFunc(i.gpu.Partitions, isBusy) || slices.ContainsFunc(i.gpu.PartReadings, holdsMemory)
}

// instances returns the partitions that a node's exporter reports, in a stable order.
func (t *Tracker) instances(h *Host) (all []instance) {
	for _, d := range h.GPUs {
		if !d.Reporting(t.step.Time) || d.IsWhole() {
			continue
		}
		first := len(all)
		for _, r := range slices.Concat(d.Info, d.Partitions) {
			isKnown := slices.ContainsFunc(all[first:], func(i instance) bool { return i.row.Partition == r.Partition })
			if r.Partition != "" && !isKnown && (r.Field != source.FieldPresence || d.Current(r)) {
				all = append(all, instance{d, r})
			}
		}
	}
	return all
}

// countsPartitions reports whether what the scheduler calls the GPUs of a node are their partitions.
func (h *Host) countsPartitions() bool {
	showsWholeGPU := slices.ContainsFunc(h.GPUs, func(d *GPU) bool { return len(d.Info) > 0 && d.IsWhole() })
	countsBoards := h.capacity <= float64(len(h.GPUs))
	return !showsWholeGPU && !countsBoards && h.isPartitioned()
}

// isFor reports whether a holder uses a request. It may be a job inside the pod.
func (o Holder) isFor(q Request) bool {
	isInPod := !q.Workload.IsJob() && o.Key.IsJob() && o.Row.Claims().Pod == q.Workload
	return o.Key == q.Workload || isInPod
}

// lackingProfiles returns the profiles that a workload has requested on a node, but does not hold. fits is false if it
// holds a partition that it has not requested.
func (t *Tracker) lackingProfiles(h *Host, q Request) (lacking []string, fits bool) {
	lacking = slices.Clone(q.profiles)
	if q.gpus > 0 && h.countsPartitions() {
		lacking = append(lacking, slices.Repeat([]string{anyProfile}, q.gpus)...)
	}
	if len(lacking) == 0 || t.isJobHost(h.Cluster, q.row.Claims()) {
		return nil, true
	}
	fits = true
	for _, d := range h.GPUs {
		if l := d.lease(q.Workload); l != nil && !d.Reporting(t.step.Time) {
			lacking = t.withoutShare(lacking, d.Model, l.Share)
		}
		for _, o := range d.Holders {
			if !o.isFor(q) || d.IsWhole() {
				continue
			}
			if i := slices.IndexFunc(lacking, instance{d, o.Row}.satisfies); i >= 0 && o.Row.Partition != "" {
				lacking = slices.Delete(lacking, i, i+1)
			} else {
				fits = false
			}
		}
	}
	return lacking, fits
}

// withoutShare removes the profiles that a share of a silent GPU accounts for. A share that is too small for any is
// that of a shared instance.
func (t *Tracker) withoutShare(profiles []string, model string, share float64) []string {
	const tolerance = 1e-9
	total := len(profiles)
	profiles = slices.DeleteFunc(profiles, func(profile string) bool {
		size := source.Known(t.step.ShareOf(model, profile), 0)
		if size > share+tolerance {
			return false
		}
		share -= size
		return true
	})
	if len(profiles) == total && total > 0 {
		return profiles[1:]
	}
	return profiles
}

// dropMisfits takes the partitions of a node away from a workload whose labels contradict its request.
func (t *Tracker) dropMisfits(h *Host, q Request) {
	if _, fits := t.lackingProfiles(h, q); fits {
		return
	}
	for _, d := range h.GPUs {
		if !d.IsWhole() {
			d.Holders = slices.DeleteFunc(d.Holders, func(o Holder) bool { return o.Key == q.Workload })
		}
	}
}

// fillInstances gives each request the partitions that it lacks. Workloads first take the instances in use that a hint
// ties to them, or an idle workload would take the busy instance of another.
func (t *Tracker) fillInstances(h *Host) {
	var all []instance
	for _, needsHint := range []bool{true, false} {
		for _, q := range h.requests {
			lacking, _ := t.lackingProfiles(h, q)
			if len(lacking) == 0 || h.hasJustEnded(q.Workload) {
				continue
			}
			if all == nil {
				all = t.instances(h)
			}
			for _, profile := range lacking {
				if i, ok := t.chooseInstance(q, profile, all, needsHint); ok {
					t.grantInstance(q, i)
				}
			}
		}
	}
}

func (t *Tracker) chooseInstance(q Request, profile string, all []instance, needsHint bool) (_ instance, ok bool) {
	hasHint := func(i instance) bool {
		names := func(r *source.Row) bool { return r.Claims().Key() == q.Workload }
		return i.gpu.lastLease(q.Workload) != nil || slices.ContainsFunc(i.gpu.Info, names)
	}
	candidates := slices.DeleteFunc(slices.Clone(all), func(i instance) bool {
		return !t.canTakeInstance(q, i) || (needsHint && (!hasHint(i) || !i.isInUse())) || !i.satisfies(profile)
	})
	if len(candidates) == 0 {
		return instance{}, false
	}
	isNamed := func(o Holder) bool { return o.IsNamed() }
	return slices.MinFunc(candidates, func(a, b instance) int {
		return cmp.Or(
			TrueFirst(!a.isHeldBy(isNamed), !b.isHeldBy(isNamed)),
			TrueFirst(a.profile() == profile, b.profile() == profile),
			TrueFirst(a.isInUse(), b.isInUse()),
			TrueFirst(hasHint(a), hasHint(b)),
		)
	}), true
}

// canTakeInstance is like canTake.
func (t *Tracker) canTakeInstance(q Request, i instance) bool {
	h := i.gpu.Host
	if l := i.gpu.lastLease(q.Workload); q.row.IsLastKnown && (l == nil || l.basis != byRequest) {
		return false
	}
	return !i.isHeldBy(func(o Holder) bool {
		if o.Key.IsJob() && !q.Workload.IsJob() { // The job may run inside the pod.
			return o.IsNamed()
		}
		givesWay := !o.IsNamed() || o.Key.IsJob() || t.isOldStray(h, o.Key)
		return h.hasRequest(o.Key) || !givesWay
	})
}

func (t *Tracker) grantInstance(q Request, i instance) {
	d := i.gpu
	next := t.leaseByRequest(q, d, d.lastLease(q.Workload))
	if !next.IsNamed() {
		return
	}
	d.Holders = slices.DeleteFunc(d.Holders, func(o Holder) bool { return o.Row.Partition == i.row.Partition })
	d.Leases = slices.DeleteFunc(d.Leases, func(l Lease) bool { return !d.isHeldBy(l.Key) })
	if d.lease(q.Workload) == nil {
		d.Leases = append(d.Leases, next)
	}
	d.Holders = append(d.Holders, Holder{Owner: d.lease(q.Workload).Owner, Row: i.row})
}

// lastLease is like lease for the previous step.
func (d *GPU) lastLease(key source.WorkloadKey) *Lease {
	if i := slices.IndexFunc(d.LastLeases, func(l Lease) bool { return l.Key == key }); i >= 0 {
		return &d.LastLeases[i]
	}
	return nil
}
