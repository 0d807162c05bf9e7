package failure

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Kinds of records in the model checkpoint. A healthy node has none.
const (
	recordFailure    = "failure"    // The value is lastOpen.
	recordRepair     = "repair"     // The lastBroken of a failure, if that differs.
	recordEvidence   = "evidence"   // The value is seen.
	recordHold       = "hold"       // The value is last.
	recordVictim     = "struck"     // An entry of Tracker.victims.
	recordOutage     = "outage"     // The value is since.
	recordWithdrawal = "withdrawal" // Likewise.
	recordUnlisted   = "unlisted"   // The value is lastListed.
	recordBlock      = "block"      // The value is seen.
)

func (t *Tracker) save() {
	for _, f := range t.failures {
		t.out.SaveOfNode(f.NodeKey, recordFailure, source.Seconds(f.lastOpen),
			"failure", f.ID, "rack", f.rack, "model", f.model, "reason", f.cause.Reason, "source", f.cause.Source,
			"since", formatInt(f.since), "had_outage", output.Flag(f.hadOutage))
		if f.lastBroken != f.lastOpen {
			t.out.SaveOfNode(f.NodeKey, recordRepair, source.Seconds(f.lastBroken), "failure", f.ID)
		}
	}
	for key, n := range t.nodes {
		for _, e := range n.faults {
			e.save(t.out, key)
		}
		for _, h := range n.holds {
			h.save(t.out, key)
		}
		n.outage.save(t.out, key, recordOutage)
		n.withdrawal.save(t.out, key, recordWithdrawal)
		if n.isUnlisted() {
			t.out.SaveOfNode(key, recordUnlisted, source.Seconds(n.lastListed))
		}
	}
	for w, f := range t.victims {
		t.out.SaveOfNode(f.NodeKey, recordVictim, 1, "namespace", w.Namespace, "workload", w.Name, "failure", f.ID)
	}
	for key, b := range t.blocks {
		pairs := key.job.Labels("of_gpu", key.gpuID, "failure", idOf(b.failure))
		t.out.SaveOfNode(source.NodeKey{Cluster: key.job.Cluster}, recordBlock, source.Seconds(b.seen), pairs...)
	}
}

func (e *evidence) save(out *output.Writer, key source.NodeKey) {
	out.SaveOfNode(key, recordEvidence, source.Seconds(e.seen),
		"reason", e.Reason, "source", e.Source, "kind", string(e.Kind), "of_gpu", e.GPUID,
		"since", formatInt(e.Since), "noticed", formatInt(e.noticed), "tolerated_since", formatInt(e.toleratedSince),
		"standing", output.Flag(e.standing), "failure", idOf(e.failure), "shared", e.sharedID,
		"ended_job", output.Flag(e.endedJob))
}

func (h hold) save(out *output.Writer, key source.NodeKey) {
	pairs := []string{"of_gpu", h.gpuID, "first", formatInt(h.first), "peers", h.Peers.Replica()}
	out.SaveOfNode(key, recordHold, source.Seconds(h.last), h.AppendWorkloadLabels(pairs)...)
}

func (t *Tracker) evidenceIn(r output.Record) *evidence {
	return &evidence{
		Fault: inventory.Fault{
			Statement: statementIn(r), Kind: inventory.FaultKind(r.Get("kind")), GPUID: r.Get("of_gpu"), Since: r.Int("since"),
		},
		seen: r.Time(), noticed: r.Int("noticed"), toleratedSince: r.Int("tolerated_since"),
		standing: r.Has("standing"), failure: t.failures[r.Get("failure")], sharedID: r.Get("shared"),
		endedJob: r.Has("ended_job"),
	}
}

func statementIn(r output.Record) source.Statement {
	return source.Statement{Reason: r.Get("reason"), Source: r.Get("source")}
}

func (o *outage) save(out *output.Writer, key source.NodeKey, kind string) {
	if o.since != 0 {
		out.SaveOfNode(key, kind, source.Seconds(o.since), "closed_at", formatInt(o.closedAt),
			"planned", output.Flag(o.planned), "excused", output.Flag(o.excused), "failure", idOf(o.failure))
	}
}

func (t *Tracker) outageIn(r output.Record) outage {
	return outage{
		since: r.Time(), closedAt: r.Int("closed_at"), planned: r.Has("planned"), excused: r.Has("excused"),
		failure: t.failures[r.Get("failure")],
	}
}

// HasRecords reports whether a checkpoint has any record of this stage.
func HasRecords(records output.Records) bool {
	kinds := []string{
		recordFailure, recordEvidence, recordHold, recordOutage, recordWithdrawal, recordUnlisted, recordBlock,
	}
	return slices.ContainsFunc(kinds, func(kind string) bool { return len(records[kind]) > 0 })
}

// Restore gives a new tracker the state after the current step. A deletion may have removed any of the records.
func (t *Tracker) Restore(held *allocation.Tracker, records output.Records) {
	t.previous = t.step.Time
	for _, r := range records[recordFailure] {
		t.add(&Failure{
			ID: r.Get("failure"), NodeKey: r.Node(), rack: r.Get("rack"), model: r.Get("model"), cause: statementIn(r),
			since: r.Int("since"), hadOutage: r.Has("had_outage"), lastBroken: r.Time(), lastOpen: r.Time(),
		})
	}
	for _, r := range records[recordRepair] {
		if f := t.failures[r.Get("failure")]; f != nil {
			f.lastBroken = r.Time()
		}
	}
	for _, r := range records[recordBlock] {
		if f := t.failures[r.Get("failure")]; f != nil || !r.Has("failure") {
			t.blocks[blockKey{r.Get("of_gpu"), allocation.JobIn(r)}] = block{failure: f, seen: r.Time()}
		}
	}
	for _, r := range records[recordVictim] {
		if f := t.failures[r.Get("failure")]; f != nil {
			t.victims[allocation.JobIn(r).Workload()] = f
		}
	}
	hasOutage := func(key source.NodeKey) bool {
		return slices.ContainsFunc(records[recordOutage], func(r output.Record) bool { return r.Node() == key })
	}
	t.restoreNodes(watchedHosts(held, hasOutage), records)
}

func (t *Tracker) restoreNodes(hosts map[source.NodeKey]*allocation.Host, records output.Records) {
	for key, h := range hosts {
		t.nodes[key] = &node{key: key}
		t.setHost(t.nodes[key], h)
	}
	for _, r := range records[recordEvidence] {
		if e := t.evidenceIn(r); hosts[r.Node()] != nil || e.failure != nil {
			n := cmp.Or(t.nodes[r.Node()], &node{key: r.Node()})
			n.faults = append(n.faults, e)
			t.nodes[n.key] = n
		}
	}
	for _, r := range records[recordHold] {
		if n := t.nodes[r.Node()]; n != nil {
			owner := allocation.OwnerIn(r, t.step.Config.TeamLabels)
			n.holds = append(n.holds, hold{Owner: owner, gpuID: r.Get("of_gpu"), first: r.Int("first"), last: r.Time()})
		}
	}
	for _, r := range slices.Concat(records[recordOutage], records[recordWithdrawal], records[recordUnlisted]) {
		n := t.nodes[r.Node()]
		switch kind := r.Get("record"); {
		case hosts[r.Node()] == nil:
		case kind == recordOutage:
			n.outage = t.outageIn(r)
		case kind == recordWithdrawal:
			n.withdrawal = t.outageIn(r)
		default:
			n.lastListed = r.Time()
		}
	}
}
