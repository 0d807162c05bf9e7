package capacity

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu"
)

// The ledger's sums tell only in which hours a node lost time. If it was also out of service, the model has recorded
// exactly when and why. This file joins the two.
//
// A loss is one series' sum over one hour: of GPU-seconds if it has a state label, and otherwise of new faults. See
// failures.go.

// outage is a period in which a node was out of service.
type outage struct {
	span               // From its first step to the first step after it.
	booked        span // A step earlier, because the ledger books the interval that ends at each step.
	cluster, node string
	kind          string  // See gpu.OutageFailure.
	ongoing       bool    // It had not ended by the end of the range.
	reports       amounts // The series of gpu.LedgerOutages that have this kind.
}

// readOutages starts to read the series from which outagesOf makes the outages of the range.
func (r *Request) readOutages(rd *reader, dst *amounts) {
	by := strings.Fields("cluster node model since step kind cause reason source")
	rd.startInstant(dst, r.peak(gpu.LedgerOutages, by), r.End)
}

// outagesOf returns the outages in the order of time. current has the series at AsOf.
//
// A series of gpu.LedgerOutages has the start of its outage in the label "since", and the end as its peak value, both
// in Unix seconds.
func (r *Request) outagesOf(reports, current amounts) (outages []*outage) {
	location := r.Start.Location()
	open := current.groups("since", "cluster", "node")
	groups := reports.groups("since", "cluster", "node")
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		group := groups[key]
		since, err := strconv.ParseInt(group[0].Get("since"), 10, 64)
		if err != nil || group.peak() <= float64(since) { // An import can hold anything.
			continue
		}
		o := &outage{cluster: group[0].Get("cluster"), node: group[0].Get("node")}
		o.Start = time.Unix(since, 0).In(location)
		o.End = time.Unix(int64(group.peak()), 0).In(location)
		millis, _ := strconv.Atoi(group.latest().Get("step"))
		step := time.Duration(millis) * time.Millisecond
		o.booked = span{o.Start.Add(-step), o.End.Add(-step)}
		o.ongoing = o.End.After(r.End) || len(open[key]) > 0
		o.kind = group.latest().Get("kind") // The reason may have become known a step late.
		o.reports = group.where("kind", o.kind)
		outages = append(outages, o)
	}
	return outages
}

// latest returns the amount with the largest value, which is a time.
func (a amounts) latest() amount {
	return slices.MaxFunc(a, func(x, y amount) int { return cmp.Compare(x.value, y.value) })
}

func (o *outage) cause() string { return o.reports.latest().Get("cause") }

// joinOutages makes one failure of each outage that has a fault as its cause. It moves the losses of the given
// failures to those, and keeps the failures whose node stayed in service. So an XID, a cordon and a second fault during
// the repair become one failure, while two drains within an hour become two.
func joinOutages(byHour []*failure, outages []*outage) (failures []*failure) {
	byNode := map[[2]string][]*failure{}
	for _, o := range outages {
		if o.kind == gpu.OutageFailure {
			f := &failure{start: hourStart(o.Start), end: hourEnd(o.End), cluster: o.cluster, node: o.node, outage: o}
			node := [2]string{o.cluster, o.node}
			byNode[node] = append(byNode[node], f)
			failures = append(failures, f)
		}
	}

	for _, f := range byHour {
		// An outage that begins up to gpu's failureMemory after the last loss can still have that fault as its cause.
		explained := span{f.start, f.end.Add(time.Hour)}
		// parts are the node's failures with an outage, among which f is divided. A negative overlap is a distance.
		isUnrelated := func(part *failure) bool { return part.outage.overlap(explained) < 0 }
		parts := slices.DeleteFunc(slices.Clone(byNode[[2]string{f.cluster, f.node}]), isUnrelated)
		if len(parts) == 0 {
			failures = append(failures, f)
			continue
		}
		related, unrelated := splitLosses(f.losses, parts)
		failures = append(failures, groupLosses(unrelated, f.start)...)
		// The failure begins with its first loss, which may be hours before the node was taken out of service.
		// outagesOf and groupLosses have put both parts and related in the order of time.
		if first := parts[0]; len(related) > 0 && related[0].start <= first.start.Unix() {
			first.start = time.Unix(related[0].start, 0).In(f.start.Location())
			first.beginsWithLoss = true
		}
		for _, x := range related {
			divideLoss(x, parts)
		}
	}
	slices.SortStableFunc(failures, func(a, b *failure) int { return a.start.Compare(b.start) })
	return failures
}

// splitLosses sets apart the losses of the GPUs and ports that have failed near some outages, but have nothing to do
// with them.
func splitLosses(losses amounts, outages []*failure) (related amounts, unrelated timeline) {
	// Here, a part is a GPU or a port; see amount.part.
	byPart := map[string]amounts{}
	for _, x := range losses {
		byPart[x.part()] = append(byPart[x.part()], x)
	}
	isRelated := map[string]bool{}
	for part, ofPart := range byPart {
		isRelated[part] = slices.ContainsFunc(outages, func(f *failure) bool { return f.outage.explains(ofPart) })
	}
	unrelated = timeline{}
	for _, x := range losses {
		if isRelated[x.part()] {
			related = append(related, x)
		} else {
			unrelated[x.start] = append(unrelated[x.start], x)
		}
	}
	return related, unrelated
}

// explains reports whether the losses of one GPU or port belong to an outage.
func (o *outage) explains(losses amounts) bool {
	if len(losses.where("state", gpu.Unavailable)) > 0 { // The model has named this GPU or port as the cause.
		return true
	}
	// An outage lists the reason of each fault before and during it. Any other was over long before, or came after.
	// The losses without a state are the counts of faults.
	if counted := losses.where("state", ""); len(counted) > 0 {
		return slices.ContainsFunc(counted, func(x amount) bool { return o.hasReason(x.Get("reason")) })
	}
	// A GPU that merely stopped reporting has no reason label, so it is matched by time.
	return slices.ContainsFunc(losses, func(x amount) bool { return o.booked.overlap(hourAt(x.start)) >= 0 })
}

func (o *outage) hasReason(reason string) bool {
	return slices.ContainsFunc(o.reports, func(x amount) bool { return x.Get("reason") == reason })
}

// divideLoss adds a loss to the failures whose outage overlaps its hour, in proportion, or else to the nearest.
// There must be at least one, and each must have an outage.
func divideLoss(x amount, parts []*failure) {
	lacksReason := func(f *failure) bool { return !f.outage.hasReason(x.Get("reason")) }
	if withReason := slices.DeleteFunc(slices.Clone(parts), lacksReason); len(withReason) > 0 {
		parts = withReason
	}
	overlap := func(f *failure) float64 { return f.outage.booked.overlap(hourAt(x.start)).Seconds() }
	total := 0.0
	for _, f := range parts {
		total += max(0, overlap(f))
	}
	if total == 0 {
		// The overlap of disjoint spans is minus their distance.
		nearest := slices.MaxFunc(parts, func(a, b *failure) int { return cmp.Compare(overlap(a), overlap(b)) })
		nearest.losses = append(nearest.losses, x)
		return
	}
	for _, f := range parts {
		if overlap(f) > 0 {
			part := x
			part.value *= overlap(f) / total
			f.losses = append(f.losses, part)
		}
	}
}

// downtime returns the hours within a range in which a failure's node, or one of its GPUs, could not be used.
func (f *failure) downtime(within span) float64 {
	type gpuHour struct {
		uuid  string
		start int64
	}
	byGPU := map[gpuHour]float64{}
	worst := map[int64]float64{} // The seconds of the GPU that has lost the most, by hour.
	for _, x := range f.losses.where("state", gpu.Unhealthy, gpu.Unknown, gpu.Unavailable) {
		if !x.Has("uuid") && f.outage != nil { // It is a sum over GPUs, for which the outage has the time.
			continue
		}
		key := gpuHour{x.Get("uuid"), x.start}
		byGPU[key] += x.value
		worst[x.start] = max(worst[x.start], min(3600, byGPU[key]))
	}

	outageDuring := func(s span) float64 {
		if f.outage == nil {
			return 0
		}
		return max(0, f.outage.booked.overlap(s).Seconds())
	}
	// Count the outage in full, and of each hour's loss only what exceeds the outage's part of that hour.
	seconds := outageDuring(within)
	for start, lost := range worst {
		seconds += max(0, lost-outageDuring(hourAt(start)))
	}
	return seconds / 3600
}

// outageTable lists the outages of a kind that are not failures.
func (b builder) outageTable(kind, title, note string) *Table {
	isFailure := map[*outage]bool{}
	for _, f := range b.nodeFailures {
		isFailure[f.outage] = true
	}
	hours := map[string]float64{}
	for _, o := range b.outages {
		// A silence that was too short to be a failure is unexplained too.
		isMaintenance := o.kind == gpu.OutageMaintenance
		wantsMaintenance := kind == gpu.OutageMaintenance
		if isFailure[o] || isMaintenance != wantsMaintenance {
			continue
		}
		t := timing{span: o.span, ongoing: o.ongoing}
		row := append(t.cells(), o.cluster, o.node, o.reports.list("reason"))
		hours[strings.Join(row, keySeparator)] = max(0, o.booked.overlap(b.span()).Hours())
	}
	downtime := measure{downtimeColumn(), func(row string) float64 { return hours[row] }}
	by := strings.Fields("from to status cluster node reasons")
	t := table(kind, title, by, slices.Collect(maps.Keys(hours)), []measure{downtime}, downtime)
	t.Note = note
	return t
}

func downtimeColumn() Column { return Column{ID: "downtime", Title: "Downtime", Unit: unitDuration} }

func (b builder) unexplained() *Table {
	return b.outageTable(gpu.OutageUnexplained, "Out of service for an unknown reason",
		"No source has named a fault or maintenance for these. If they were failures, the other tables are too favorable.")
}

func (b builder) maintenance() *Table {
	return b.outageTable(gpu.OutageMaintenance, "Maintenance", "This includes nodes that were powered down on purpose.")
}
