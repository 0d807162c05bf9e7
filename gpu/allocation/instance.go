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

// instances returns the partitions that an exporter reports for some GPUs, in a stable order.
func (t *Tracker) instances(gpus []*GPU) (all []instance) {
	for _, d := range gpus {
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

// isUsedBy reports whether a holder uses the request. It may be a job inside the pod.
func (q Request) isUsedBy(o Holder) bool {
	isInPod := !q.Workload.IsJob() && o.Key.IsJob() && o.Row.Claims().Pod == q.Workload
	return o.Key == q.Workload || isInPod
}

// lackingProfiles returns the profiles that a workload has requested on a node, but does not hold. fits is false if it
// holds a partition that it has not requested. A workload that keeps a part of a silent GPU lacks nothing, because its
// share is all that is known of that GPU.
func (t *Tracker) lackingProfiles(h *Host, q Request) (lacking []string, fits bool) {
	lacking = slices.Clone(q.profiles)
	if q.gpus > 0 && h.countsPartitions() {
		lacking = append(lacking, slices.Repeat([]string{anyProfile}, q.gpus)...)
	}
	if len(lacking) == 0 || t.isJobHost(h.Cluster, q.row.Claims()) {
		return nil, true
	}
	fits = true
	silentShare := 0.0
	for _, d := range h.GPUs {
		if l := d.lease(q.Workload); l != nil && !d.Reporting(t.step.Time) {
			silentShare += l.Share
		}
		for _, o := range d.Holders {
			if !q.isUsedBy(o) || d.IsWhole() {
				continue
			}
			if i := slices.IndexFunc(lacking, instance{d, o.Row}.satisfies); i >= 0 && o.Row.Partition != "" {
				lacking = slices.Delete(lacking, i, i+1)
			} else {
				fits = false
			}
		}
	}
	if keepsPart := silentShare != 0 && silentShare != float64(q.gpus); keepsPart {
		return nil, fits
	}
	return lacking, fits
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

// dropVagueLabels deals with a job that is named on all instances of a GPU, as dcgm-exporter did before 4.8.2, and that
// has no request to say which it has. It keeps only those that are in use.
func (t *Tracker) dropVagueLabels(h *Host) {
	mayBeVague := func(o Holder) bool { return o.Key.IsJob() && o.Row.Partition != "" && !h.hasRequest(o.Key) }
	for _, d := range h.GPUs {
		if !slices.ContainsFunc(d.Holders, mayBeVague) || !d.Holders[0].Row.IsOfInstance() {
			continue
		}
		all := t.instances([]*GPU{d})
		d.Holders = slices.DeleteFunc(slices.Clone(d.Holders), func(o Holder) bool {
			lacksLabel := func(i instance) bool { return !i.isHeldBy(func(other Holder) bool { return other.Key == o.Key }) }
			isOnAll := len(all) > 1 && !slices.ContainsFunc(all, lacksLabel)
			return mayBeVague(o) && isOnAll && !instance{d, o.Row}.isInUse()
		})
	}
}

// fillInstances gives each request the partitions that it lacks. Workloads first take the instances in use that a hint
// ties to them, or an idle workload would take the busy instance of another.
func (t *Tracker) fillInstances(h *Host) {
	short := slices.DeleteFunc(slices.Clone(h.requests), func(q Request) bool {
		lacking, _ := t.lackingProfiles(h, q)
		return len(lacking) == 0 || h.hasJustEnded(q.Workload)
	})
	if len(short) == 0 {
		return
	}
	all := t.instances(h.GPUs)
	named := slices.DeleteFunc(slices.Clone(all), func(i instance) bool { return !i.isHeldBy(Holder.IsNamed) })
	for _, needsHint := range []bool{true, false} {
		for _, q := range short {
			lacking, _ := t.lackingProfiles(h, q)
			for _, profile := range lacking {
				// A pod that is named on such an instance may have two time slices of it, so a free one is not its own.
				isOwn := func(i instance) bool { return i.satisfies(profile) && i.isHeldBy(q.isUsedBy) }
				mayBeSlice := !q.Workload.IsJob() && slices.ContainsFunc(named, isOwn)
				i, ok := t.chooseInstance(q, profile, all, needsHint)
				if ok && (!mayBeSlice || (!needsHint && i.isInUse())) {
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
	return slices.MinFunc(candidates, func(a, b instance) int {
		return cmp.Or(
			TrueFirst(!a.isHeldBy(Holder.IsNamed), !b.isHeldBy(Holder.IsNamed)),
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
