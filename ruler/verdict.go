package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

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

// storedDecision identifies the content of an object. The name alone does not: a deleted tenant's names are used again,
// and an operator may replace a corrupt object.
type storedDecision struct {
	name     string
	modified int64 // Unix nanoseconds.
}

const (
	// decisionCacheBytes holds about 20,000 decisions.
	decisionCacheBytes         = 8 << 20
	maxConcurrentDecisionReads = 32
)

// readDecisions lists a tenant's decisions. It downloads only those that it has not seen, because every correction of
// the GPU model needs all of them.
func (r *Ruler) readDecisions(ctx context.Context, tenant string) (decisionLog, error) {
	objects, last, err := r.listDecisions(ctx, tenant)
	if err != nil {
		return decisionLog{}, fmt.Errorf("list the corrections: %w", err)
	}
	log := decisionLog{decisions: make([]Decision, len(objects)), last: last}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentDecisionReads)
	for i, object := range objects {
		if d, ok := r.decisions.Get(object); ok {
			log.decisions[i] = d
			continue
		}
		group.Go(func() (err error) {
			log.decisions[i], err = r.loadDecision(ctx, object)
			return err
		})
	}
	return log, group.Wait()
}

// listDecisions returns the objects of a tenant's decisions, oldest first, and their highest number.
func (r *Ruler) listDecisions(ctx context.Context, tenant string) (objects []storedDecision, last int, _ error) {
	ctx, cancel := withBucketTimeout(ctx)
	defer cancel()
	collect := func(o objstore.IterObjectAttributes) error {
		var number int
		if _, err := fmt.Sscanf(path.Base(o.Name), "%d.", &number); err == nil && o.Name == decisionObject(tenant, number) {
			modified, _ := o.LastModified() // All supported stores report it.
			objects = append(objects, storedDecision{name: o.Name, modified: modified.UnixNano()})
			last = max(last, number)
		}
		return nil
	}
	dir := path.Dir(decisionObject(tenant, 0)) + "/"
	if err := r.opts.Bucket.IterWithAttributes(ctx, dir, collect, objstore.WithUpdatedAt()); err != nil {
		return nil, 0, err
	}
	slices.SortFunc(objects, func(a, b storedDecision) int { return cmp.Compare(a.name, b.name) })
	return objects, last, nil
}

// loadDecision downloads a decision, and adds it to the cache.
func (r *Ruler) loadDecision(ctx context.Context, object storedDecision) (d Decision, _ error) {
	data, err := readObject(ctx, r.opts.Bucket, object.name, maxDecisionBytes)
	if err != nil {
		return d, err
	}
	err = format.Unmarshal(data, &d)
	if errors.Is(err, format.ErrNewer) {
		return d, fmt.Errorf("%s: %w", object.name, err)
	}
	if err != nil {
		return d, fmt.Errorf("decode %s (if it is corrupt, move it away and restore a backup): %w", object.name, err)
	}
	approximateBytes := int64(len(data) + 256)
	r.decisions.Put(object, d, approximateBytes)
	return d, nil
}

// appendDecision stores d, unless another decision has been stored since log was read.
func (r *Ruler) appendDecision(ctx context.Context, tenant string, log decisionLog, d Decision) error {
	data, err := format.Marshal(d)
	if err != nil {
		return err
	}
	return bucket.CreateObject(ctx, r.opts.Bucket, decisionObject(tenant, log.last+1), data)
}

// inForce returns the corrections that have not been withdrawn, oldest first.
func (l decisionLog) inForce() []Decision {
	list := []Decision{}
	later := map[Target][]Decision{}
	for _, d := range slices.Backward(l.decisions) {
		// A correction, like a withdrawal, leaves nothing of the earlier ones within its range.
		isReplaced := slices.ContainsFunc(later[d.Target], func(o Decision) bool { return o.spans(d) })
		if !isReplaced && d.Verdict != Withdrawn {
			list = append(list, d)
		}
		later[d.Target] = append(later[d.Target], d)
	}
	slices.Reverse(list)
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
func (l decisionLog) corrections() (list []failure.Verdict) {
	for _, d := range l.inForce() {
		list = append(list, failure.Verdict{
			Cluster: d.Cluster, Node: d.Node, Namespace: d.Namespace, Workload: d.Workload,
			From: d.Start.UnixMilli(), To: d.End.UnixMilli(), IsFailure: d.Verdict == Failure, Reason: d.Reason,
		})
	}
	return list
}
