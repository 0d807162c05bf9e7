package ruler

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
)

// Verdict is what an operator says about a time range.
type Verdict string

// Verdicts.
const (
	Failure   Verdict = "failure"
	NoFailure Verdict = "no-failure"
	Withdrawn Verdict = "withdrawn" // Cancels the target's earlier decisions that lie within the range.
)

// Target is a node or a workload, as in the labels of the ledger.
type Target struct {
	Cluster   string `json:"cluster,omitempty"`
	Node      string `json:"node,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Workload  string `json:"workload,omitempty"`
}

// String returns the flags of "varve gpu correct" that name exactly t.
func (t Target) String() string {
	if t.Node != "" {
		return fmt.Sprintf("--cluster=%q --node=%q", t.Cluster, t.Node)
	}
	return fmt.Sprintf("--cluster=%q --namespace=%q --workload=%q", t.Cluster, t.Namespace, t.Workload)
}

// Decision is an operator's correction of a verdict of the GPU model, or its withdrawal.
//
// Decisions are objects in the bucket. As samples, they would be subject to retention, and could not be written at the
// time that they concern. They concern only the past, so live evaluation never reads them.
type Decision struct {
	Target
	Start   time.Time `json:"start"`
	End     time.Time `json:"end"` // Exclusive.
	Verdict Verdict   `json:"verdict"`
	Reason  string    `json:"reason,omitempty"`
	Decided time.Time `json:"decided"`
}

func (d Decision) timeRange() block.TimeRange {
	return block.TimeRange{From: d.Start.UnixMilli(), To: d.End.UnixMilli()}
}

func (d Decision) spans(o Decision) bool { return !o.Start.Before(d.Start) && !o.End.After(d.End) }

// decisionLog holds a tenant's decisions, oldest first. None is ever deleted, or a restore would bring it back.
type decisionLog struct {
	decisions []Decision
	last      int // The highest number of an object.
}

const maxDecisionBytes = 1 << 20

func decisionObject(tenant string, number int) string {
	return fmt.Sprintf("__varve__/corrections/%s/%06d.json", tenant, number)
}

func (r *Ruler) readDecisions(ctx context.Context, tenant string) (log decisionLog, _ error) {
	listCtx, cancel := withBucketTimeout(ctx)
	defer cancel()
	names, err := bucket.List(listCtx, r.opts.Bucket, path.Dir(decisionObject(tenant, 0))+"/")
	if err != nil {
		return log, fmt.Errorf("list the corrections: %w", err)
	}
	slices.Sort(names)
	for _, name := range names {
		var number int
		if _, err := fmt.Sscanf(path.Base(name), "%d.", &number); err != nil || name != decisionObject(tenant, number) {
			continue
		}
		data, err := readObject(ctx, r.opts.Bucket, name, maxDecisionBytes)
		if err != nil {
			return log, err
		}
		var d Decision
		err = format.Unmarshal(data, &d)
		if errors.Is(err, format.ErrNewer) {
			return log, fmt.Errorf("%s: %w", name, err)
		}
		if err != nil {
			return log, fmt.Errorf("decode %s (if it is corrupt, move it away and restore a backup): %w", name, err)
		}
		log.decisions = append(log.decisions, d)
		log.last = number
	}
	return log, nil
}

// appendDecision stores d, unless another decision has been stored since log was read.
func (r *Ruler) appendDecision(ctx context.Context, tenant string, log decisionLog, d Decision) error {
	data, err := format.Marshal(d)
	if err != nil {
		return err
	}
	return bucket.CreateObject(ctx, r.opts.Bucket, decisionObject(tenant, log.last+1), data)
}

// inForce returns the corrections that have not been withdrawn.
func (l decisionLog) inForce() []Decision {
	list := []Decision{}
	for _, d := range l.decisions {
		// A correction, like a withdrawal, leaves nothing of those within its range.
		list = slices.DeleteFunc(list, func(o Decision) bool { return o.Target == d.Target && d.spans(o) })
		if d.Verdict != Withdrawn {
			list = append(list, d)
		}
	}
	return list
}

// checkReplacement rejects a correction that would replace another, because withdrawing it would not bring that one
// back. The same verdict on the same range is allowed, so that a request can be repeated, or its reason reworded.
func (l decisionLog) checkReplacement(d Decision) error {
	if d.Verdict == Withdrawn {
		return nil
	}
	for _, o := range l.inForce() {
		replaces := o.Target == d.Target && d.spans(o)
		repeats := o.Verdict == d.Verdict && o.spans(d)
		if replaces && !repeats {
			return invalid("the range contains an earlier correction (%s: %s); "+
				"remove that first, with --withdraw %s --start=%s --end=%s",
				o.Verdict, o.Reason, o.Target, o.Start.Format(time.RFC3339), o.End.Format(time.RFC3339))
		}
	}
	return nil
}

// corrections converts the decisions in force for the model.
func (l decisionLog) corrections() (list []failure.Correction) {
	for _, d := range l.inForce() {
		list = append(list, failure.Correction{
			Cluster: d.Cluster, Node: d.Node, Namespace: d.Namespace, Workload: d.Workload,
			From: d.Start.UnixMilli(), To: d.End.UnixMilli(), IsFailure: d.Verdict == Failure, Reason: d.Reason,
		})
	}
	return list
}
