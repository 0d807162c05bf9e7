package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/rules"
)

// VerdictKind is what an operator says about a time range.
type VerdictKind string

// Kinds of verdicts.
const (
	Failure   VerdictKind = "failure"
	NoFailure VerdictKind = "no-failure"
	Withdrawn VerdictKind = "withdrawn" // Cancels the target's earlier verdicts that lie within the range.
)

// Target is a node or a workload, as in the labels of the ledger.
type Target struct {
	Cluster   string `json:"cluster,omitempty"`
	Node      string `json:"node,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Workload  string `json:"workload,omitempty"`
}

// String returns the flags of "varve gpu verdict" that name exactly t.
func (t Target) String() string {
	if t.Node != "" {
		return fmt.Sprintf("--cluster=%q --node=%q", t.Cluster, t.Node)
	}
	return fmt.Sprintf("--cluster=%q --namespace=%q --workload=%q", t.Cluster, t.Namespace, t.Workload)
}

// Verdict is an operator's statement that overrules the GPU model, or the withdrawal of such statements.
//
// Verdicts are objects in the bucket. As samples, they would be subject to retention, and could not be written at the
// time that they concern. They concern only the past, so live evaluation never reads them.
type Verdict struct {
	Number int `json:"number"` // Its position in the tenant's log, from 1.
	Target
	Start   time.Time   `json:"start"`
	End     time.Time   `json:"end"` // Exclusive.
	Kind    VerdictKind `json:"verdict"`
	Reason  string      `json:"reason,omitempty"`
	Decided time.Time   `json:"decided"`
	// Author is the name of the request's credential, or "anonymous". It is empty if it was not recorded.
	Author string `json:"author,omitempty"`

	// Failures has the IDs of the target's failures in the range, before the verdict took effect. The recomputation
	// can erase every other trace of them.
	Failures []string `json:"failures,omitempty"`
	// Parties are those whose bills the verdict can change.
	Parties []Party `json:"parties,omitempty"`

	// Skipped has the parts of the range that only a backfill could recompute when the verdict was given.
	Skipped []SkippedPart `json:"skipped,omitempty"`
	// Pending is the command of that backfill, for as long as it is needed. It is not stored; see markPending.
	Pending string `json:"pending,omitempty"`
}

// Party is a holder of GPUs, as in the labels of the ledger. The zero value is the operator, who pays for the time
// that has no owner.
type Party struct {
	Team      string `json:"team,omitempty"`
	Namespace string `json:"namespace,omitempty"`
}

func partyOf(ls labels.Labels) Party {
	return Party{Team: ls.Get("team"), Namespace: ls.Get("namespace")}
}

// ListedVerdict is a verdict, and what has become of it.
type ListedVerdict struct {
	Verdict
	// EndedBy is the withdrawal or the repetition that has taken its place. It is nil while the verdict is in force.
	EndedBy *Verdict `json:"endedBy,omitempty"`
}

// endWith notes the verdict or the withdrawal that has taken v's place.
func (v *ListedVerdict) endWith(end Verdict) {
	if v.Pending != "" && end.Kind == Withdrawn { // v has not taken effect, so there is nothing to take back.
		end.Pending = ""
	}
	v.Pending = ""
	v.EndedBy = &end
}

// Signature returns the number and the author, as in "verdict 3 by ada" or "withdrawal 4 by bo".
func (v Verdict) Signature() string {
	noun := "verdict"
	if v.Kind == Withdrawn {
		noun = "withdrawal"
	}
	return fmt.Sprintf("%s %d by %s", noun, v.Number, cmp.Or(v.Author, "an unknown author"))
}

// allParties returns the stored parties, and for a verdict on a node also the operator.
func (v Verdict) allParties() []Party {
	if v.Node == "" {
		return v.Parties
	}
	return append([]Party{{}}, v.Parties...)
}

// isVisibleTo reports whether a restricted credential stands for one of the verdict's parties.
func (v Verdict) isVisibleTo(restriction rules.Selector) bool {
	return slices.ContainsFunc(v.allParties(), func(p Party) bool {
		known := map[string]string{"cluster": v.Cluster, "team": p.Team, "namespace": p.Namespace}
		// A matcher on another label, such as node!="n1", must not pass merely because a party lacks that label.
		return !slices.ContainsFunc(restriction, func(m *labels.Matcher) bool {
			value, isKnown := known[m.Name]
			return !isKnown || !m.Matches(value)
		})
	})
}

func (v Verdict) timeRange() block.TimeRange {
	return block.TimeRange{From: v.Start.UnixMilli(), To: v.End.UnixMilli()}
}

func (v Verdict) spans(o Verdict) bool { return !o.Start.Before(v.Start) && !o.End.After(v.End) }

// replaces reports whether v leaves nothing of an earlier verdict.
func (v Verdict) replaces(o Verdict) bool { return o.Target == v.Target && v.spans(o) }

// verdictLog holds a tenant's verdicts, oldest first. None is ever deleted, or a restore would bring it back.
type verdictLog []Verdict

func (l verdictLog) nextNumber() int {
	if len(l) == 0 {
		return 1
	}
	return l[len(l)-1].Number + 1
}

const maxVerdictBytes = 1 << 20

func verdictObject(tenant string, number int) string {
	return fmt.Sprintf("__varve__/corrections/%s/%06d.json", tenant, number)
}

// storedVerdict identifies the content of an object. The name alone does not: a deleted tenant's names are used again,
// and an operator may replace a corrupt object.
type storedVerdict struct {
	name     string
	number   int
	modified int64 // Unix nanoseconds.
}

const (
	// verdictCacheBytes holds about 15,000 verdicts.
	verdictCacheBytes         = 8 << 20
	maxConcurrentVerdictReads = 32
)

// readVerdicts lists a tenant's verdicts. It downloads only those that it has not seen, because every recomputation of
// the GPU model needs all of them.
func (r *Ruler) readVerdicts(ctx context.Context, tenant string) (verdictLog, error) {
	objects, err := r.listVerdicts(ctx, tenant)
	if err != nil {
		return nil, fmt.Errorf("list the verdicts: %w", err)
	}
	if err := checkConsecutive(tenant, objects); err != nil {
		return nil, err
	}
	log := make(verdictLog, len(objects))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentVerdictReads)
	for i, object := range objects {
		if v, ok := r.verdicts.Get(object); ok {
			log[i] = v
			continue
		}
		group.Go(func() (err error) {
			log[i], err = r.loadVerdict(ctx, object)
			return err
		})
	}
	return log, group.Wait()
}

// checkConsecutive fails if a verdict is missing before the last one. Without it, bills would silently change.
func checkConsecutive(tenant string, objects []storedVerdict) error {
	for i, object := range objects {
		if object.number > i+1 {
			return fmt.Errorf(`%s is missing; restore a backup or, to do without that verdict, store `+
				`{"verdict": "withdrawn"} under its name`, verdictObject(tenant, i+1))
		}
	}
	return nil
}

// listVerdicts returns the objects of a tenant's verdicts, oldest first.
func (r *Ruler) listVerdicts(ctx context.Context, tenant string) (objects []storedVerdict, _ error) {
	ctx, cancel := withBucketTimeout(ctx)
	defer cancel()
	collect := func(o objstore.IterObjectAttributes) error {
		var number int
		if _, err := fmt.Sscanf(path.Base(o.Name), "%d.", &number); err == nil && o.Name == verdictObject(tenant, number) {
			modified, _ := o.LastModified() // All supported stores report it.
			objects = append(objects, storedVerdict{name: o.Name, number: number, modified: modified.UnixNano()})
		}
		return nil
	}
	dir := path.Dir(verdictObject(tenant, 0)) + "/"
	if err := r.opts.Bucket.IterWithAttributes(ctx, dir, collect, objstore.WithUpdatedAt()); err != nil {
		return nil, err
	}
	slices.SortFunc(objects, func(a, b storedVerdict) int { return cmp.Compare(a.number, b.number) })
	return objects, nil
}

// loadVerdict downloads a verdict, and adds it to the cache.
func (r *Ruler) loadVerdict(ctx context.Context, object storedVerdict) (v Verdict, _ error) {
	data, err := readObject(ctx, r.opts.Bucket, object.name, maxVerdictBytes)
	if err != nil {
		return v, err
	}
	err = format.Unmarshal(data, &v)
	if errors.Is(err, format.ErrNewer) {
		return v, fmt.Errorf("%s: %w", object.name, err)
	}
	if err != nil {
		return v, fmt.Errorf("decode %s (if it is corrupt, move it away and restore a backup): %w", object.name, err)
	}
	v.Number = object.number // The field is optional.
	approximateBytes := int64(len(data) + 256)
	r.verdicts.Put(object, v, approximateBytes)
	return v, nil
}

// appendVerdict stores v, unless another verdict has been stored under its number.
func (r *Ruler) appendVerdict(ctx context.Context, tenant string, v Verdict) error {
	// It needs no nonce. Equal content is the same verdict by one author at one instant, and both requests may succeed.
	data, err := format.Marshal(v)
	if err != nil {
		return err
	}
	return bucket.CreateObject(ctx, r.opts.Bucket, verdictObject(tenant, v.Number), data)
}

// list returns all verdicts, oldest first. A withdrawal appears only as the end of the verdicts that it has canceled.
func (l verdictLog) list() []ListedVerdict {
	list := []ListedVerdict{}
	byTarget := map[Target][]int{} // Indexes into list.
	for _, v := range l {
		for _, i := range byTarget[v.Target] {
			if list[i].EndedBy == nil && v.replaces(list[i].Verdict) {
				list[i].endWith(v)
			}
		}
		if v.Kind != Withdrawn {
			byTarget[v.Target] = append(byTarget[v.Target], len(list))
			list = append(list, ListedVerdict{Verdict: v})
		}
	}
	return list
}

// inForce returns the verdicts that have been neither withdrawn nor repeated, oldest first.
func (l verdictLog) inForce() (verdicts []Verdict) {
	for _, v := range l.list() {
		if v.EndedBy == nil {
			verdicts = append(verdicts, v.Verdict)
		}
	}
	return verdicts
}

// checkReplacement rejects a verdict that would replace another, because withdrawing it would not bring that one
// back. The same verdict on the same range is allowed, so that a request can be repeated, or its reason reworded.
func (l verdictLog) checkReplacement(v Verdict) error {
	if v.Kind == Withdrawn {
		return nil
	}
	for _, o := range l.inForce() {
		repeats := o.Kind == v.Kind && o.spans(v)
		if v.replaces(o) && !repeats {
			return invalid("the range contains an earlier verdict (%s: %s); "+
				"remove that first, with --withdraw %s --start=%s --end=%s",
				o.Kind, o.Reason, o.Target, o.Start.Format(time.RFC3339), o.End.Format(time.RFC3339))
		}
	}
	return nil
}

// forModel converts the verdicts in force for the model.
func (l verdictLog) forModel() (list []failure.Verdict) {
	for _, v := range l.inForce() {
		list = append(list, failure.Verdict{
			Cluster: v.Cluster, Node: v.Node, Namespace: v.Namespace, Workload: v.Workload,
			From: v.Start.UnixMilli(), To: v.End.UnixMilli(), IsFailure: v.Kind == Failure, Reason: v.Reason,
		})
	}
	return list
}
