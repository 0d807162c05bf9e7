package gpu

import (
	"cmp"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// owner is a workload that holds a GPU or one of its partitions.
type owner struct {
	workload  string   // Empty if the GPU is in use, but the exporter does not say by whom.
	labels    []string // Names and values.
	partition string
	share     float64 // Of the partition in the GPU.
}

// workloadKey identifies a pod or a batch job.
type workloadKey struct{ cluster, namespace, name string }

func keyOfWorkload(cluster string, r *row) workloadKey {
	return workloadKey{cluster, r.get("namespace"), cmp.Or(r.get("pod"), r.get("workload"))}
}

// generatedSuffix matches what Kubernetes controllers and training operators append to the name of a workload to name
// its pods. Generated names contain no vowels.
var generatedSuffix = regexp.MustCompile(`(-(master|worker|launcher|chief))?(-\d{1,3})?` +
	`((-[b-df-hj-np-tv-z2-9]{8,10})?-[b-df-hj-np-tv-z2-9]{5})?$`)

// ownerOf describes the workload of a row, with the help of what its scheduler reports.
func (t *tracker) ownerOf(d *device, r *row) *owner {
	if r.ownerKey.name == "" {
		r.ownerKey = keyOfWorkload(d.cluster, r)
	}
	info := t.workloads[r.ownerKey]
	if r.owner != nil && slices.Equal(info, r.ownerInfo) {
		return r.owner
	}
	get := func(name string) string {
		value := r.get(name)
		for _, i := range info {
			value = cmp.Or(value, i.get(name))
		}
		return value
	}
	o := &owner{
		workload:  cmp.Or(get("workload"), generatedSuffix.ReplaceAllString(r.get("pod"), "")),
		partition: r.get("partition"), share: parseShare(r.get("share")),
	}
	if o.workload != "" {
		o.labels = []string{"workload", o.workload, "namespace", r.get("namespace"), "pod", r.get("pod"), "user", get("user")}
		team := ""
		for _, name := range t.cfg.TeamLabels { // A credential may be restricted by any of them.
			team, o.labels = cmp.Or(team, get(name)), append(o.labels, name, get(name))
		}
		o.labels = append(o.labels, "team", team)
	}
	r.owner, r.ownerInfo = o, info
	return o
}

// parseShare parses a fraction such as 3/7. Anything else stands for the whole GPU.
func parseShare(text string) float64 {
	numerator, denominator, _ := strings.Cut(text, "/")
	n, _ := strconv.ParseFloat(numerator, 64)
	d, _ := strconv.ParseFloat(denominator, 64)
	if share := n / d; share > 0 && share < 1 {
		return share
	}
	return 1
}

// usage is what a workload holds and uses of one GPU.
type usage struct {
	*owner
	share, busy float64
	active      float64 // The part of share that is not idle.
}

// recordOwners divides a GPU among its workloads. Those that share a partition get equal parts of it.
func (t *tracker) recordOwners(out *output, d *device, utilization, power float64) (usages []usage) {
	var holders []*owner
	for _, r := range d.owners {
		o := t.ownerOf(d, r)
		redundant := func(h *owner) bool {
			return h.partition == o.partition && (o.workload == "" || slices.Equal(h.labels, o.labels))
		}
		if !slices.ContainsFunc(holders, redundant) {
			holders = slices.DeleteFunc(holders, func(h *owner) bool { return h.partition == o.partition && h.workload == "" })
			holders = append(holders, o)
		}
	}
	total := 0.0
	for _, o := range holders {
		sharers, activity := 0.0, utilization
		for _, h := range holders {
			if h.partition == o.partition {
				sharers++
			}
		}
		for _, p := range d.partitions {
			if !math.IsNaN(utilization) && o.partition != "" && p.get("partition") == o.partition {
				activity = p.value
			}
		}
		i := slices.IndexFunc(usages, func(u usage) bool { return slices.Equal(u.labels, o.labels) })
		if i < 0 {
			i, usages = len(usages), append(usages, usage{owner: o})
		}
		share := o.share / sharers
		usages[i].share = usages[i].share + share
		usages[i].busy = usages[i].busy + share*activity
		total = total + share
		if activity >= busyThreshold {
			usages[i].active += share
		}
	}
	scale := 1 / max(1, total) // Sources may disagree, but a GPU is never counted twice.
	for i := range usages {
		u := &usages[i]
		u.share = u.share * scale
		u.busy = u.busy * scale
		u.active = u.active * scale
		out.add(metricShare, u.share, u.labels...)
		out.add(metricWorkloadBusy, u.busy, u.labels...)
		out.add(metricWorkloadPower, u.share*power, u.labels...)
	}
	return usages
}
