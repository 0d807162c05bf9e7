// Package verdict keeps the log of the verdicts with which operators overrule the GPU model about failures, and knows
// which of them are in force. Package gpumodel of the ruler applies them.
package verdict

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Kind is what an operator says about a time range.
type Kind string

// Kinds of verdicts.
const (
	Failure   Kind = "failure"
	NoFailure Kind = "no-failure"
	Withdrawn Kind = "withdrawn" // Cancels the target's earlier verdicts that lie within the range.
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
		return cliutil.Command("--cluster="+t.Cluster, "--node="+t.Node)
	}
	return cliutil.Command("--cluster="+t.Cluster, "--namespace="+t.Namespace, "--workload="+t.Workload)
}

// Verdict is an operator's statement that overrules the GPU model, or the withdrawal of such statements.
//
// Verdicts are objects in the bucket. As samples, they would be subject to retention, and could not be written at the
// time that they concern. They concern only the past, so live evaluation never reads them.
type Verdict struct {
	Number int `json:"number"` // Its position in the tenant's log, from 1.
	Target
	Start   time.Time `json:"start"`
	End     time.Time `json:"end"` // Exclusive.
	Kind    Kind      `json:"verdict"`
	Reason  string    `json:"reason,omitempty"`
	Decided time.Time `json:"decided"`
	// Author is the name of the request's credential, or "anonymous". It is empty if it was not recorded.
	Author string `json:"author,omitempty"`

	// Failures has the IDs of the target's failures in the range, before the verdict took effect. The recomputation
	// can erase every other trace of them.
	Failures []string `json:"failures,omitempty"`
	// Parties are those whose bills the verdict can change.
	Parties []Party `json:"parties,omitempty"`

	// Skipped has the parts of the range that only a backfill could recompute when the verdict was given.
	Skipped []SkippedPart `json:"skipped,omitempty"`
	// Pending is the command of that backfill, for as long as it is needed. It is not stored; see Log.MarkPending.
	Pending string `json:"pending,omitempty"`
}

// Party is a holder of GPUs, as in the labels of the ledger. The zero value is the operator, who pays for the time
// that has no owner.
type Party struct {
	Team      string `json:"team,omitempty"`
	Namespace string `json:"namespace,omitempty"`
}

// PartyOf returns the party of a series of the ledger.
func PartyOf(ls labels.Labels) Party {
	return Party{Team: ls.Get("team"), Namespace: ls.Get("namespace")}
}

// Listed is a verdict, and what has become of it.
type Listed struct {
	Verdict
	// EndedBy is the withdrawal or the repetition that has taken its place. It is nil while the verdict is in force.
	EndedBy *Verdict `json:"endedBy,omitempty"`
}

// endWith notes the verdict or the withdrawal that has taken v's place.
func (v *Listed) endWith(end Verdict) {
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

// AllParties returns the stored parties, and for a verdict on a node also the operator.
func (v Verdict) AllParties() []Party {
	if v.Node == "" {
		return v.Parties
	}
	return append([]Party{{}}, v.Parties...)
}

// isVisibleTo reports whether a restricted credential stands for one of the verdict's parties.
func (v Verdict) isVisibleTo(restriction rules.Selector) bool {
	return slices.ContainsFunc(v.AllParties(), func(p Party) bool {
		return restriction.Matches(labels.FromStrings("cluster", v.Cluster, "team", p.Team, "namespace", p.Namespace))
	})
}

// TimeRange returns the range of the steps on which the verdict can have an effect; see ForModel.
func (v Verdict) TimeRange() block.TimeRange {
	return block.Inclusive(v.Start.UnixMilli(), v.End.UnixMilli())
}

// Spans reports whether o's range lies within v's.
func (v Verdict) Spans(o Verdict) bool { return !o.Start.Before(v.Start) && !o.End.After(v.End) }

// Replaces reports whether v leaves nothing of an earlier verdict.
func (v Verdict) Replaces(o Verdict) bool { return o.Target == v.Target && v.Spans(o) }

// Log holds a tenant's verdicts, oldest first. None is ever deleted, or a restore would bring it back.
type Log []Verdict

// NextNumber returns the number of the next verdict.
func (l Log) NextNumber() int {
	if len(l) == 0 {
		return 1
	}
	return l[len(l)-1].Number + 1
}

// List returns all verdicts, oldest first. A withdrawal appears only as the end of the verdicts that it has canceled.
func (l Log) List() []Listed {
	list := []Listed{}
	byTarget := map[Target][]int{} // Indexes into list.
	for _, v := range l {
		for _, i := range byTarget[v.Target] {
			if list[i].EndedBy == nil && v.Replaces(list[i].Verdict) {
				list[i].endWith(v)
			}
		}
		if v.Kind != Withdrawn {
			byTarget[v.Target] = append(byTarget[v.Target], len(list))
			list = append(list, Listed{Verdict: v})
		}
	}
	return list
}

// inForce returns the verdicts that have been neither withdrawn nor repeated, oldest first.
func (l Log) inForce() (verdicts []Verdict) {
	for _, v := range l.List() {
		if v.EndedBy == nil {
			verdicts = append(verdicts, v.Verdict)
		}
	}
	return verdicts
}

// CheckReplacement rejects a verdict that would replace another, because withdrawing it would not bring that one
// back. The same verdict on the same range is allowed, so that a request can be repeated, or its reason reworded.
func (l Log) CheckReplacement(v Verdict) error {
	if v.Kind == Withdrawn {
		return nil
	}
	for _, o := range l.inForce() {
		repeats := o.Kind == v.Kind && o.Spans(v)
		if v.Replaces(o) && !repeats {
			return invalidf("the range contains an earlier verdict (%s: %s); "+
				"remove that first, with --withdraw %s --start=%s --end=%s",
				o.Kind, o.Reason, o.Target, o.Start.Format(time.RFC3339), o.End.Format(time.RFC3339))
		}
	}
	return nil
}

// ForModel converts the verdicts in force for the model.
//
// A step books the time that ends with it, so a verdict covers the steps after its start up to its end, as a report on
// that period does. A failure is dated by its first step, so a dismissal also covers the step at its start, unless any
// other verdict does.
func (l Log) ForModel() []failure.Verdict {
	var atStarts, all []failure.Verdict
	for _, v := range l.inForce() {
		covered := failure.Verdict{
			Cluster: v.Cluster, Node: v.Node, Namespace: v.Namespace, Workload: v.Workload,
			From: v.Start.UnixMilli() + 1, To: v.End.UnixMilli() + 1, IsFailure: v.Kind == Failure, Reason: v.Reason,
		}
		all = append(all, covered)
		if !covered.IsFailure {
			covered.From, covered.To = v.Start.UnixMilli(), covered.From
			atStarts = append(atStarts, covered)
		}
	}
	return append(atStarts, all...)
}

// Concerns reports whether the verdict has overruled a failure, or had declared it until a withdrawal.
func (v Listed) Concerns(failureID string) bool {
	if v.Kind == NoFailure {
		return slices.Contains(v.Failures, failureID)
	}
	isWithdrawn := v.EndedBy != nil && v.EndedBy.Kind == Withdrawn
	return isWithdrawn && slices.Contains(v.EndedBy.Failures, failureID)
}

// Restrict keeps the verdicts to which a credential is a party, and hides who else is. It modifies list.
func Restrict(list []Listed, restriction rules.Selector) []Listed {
	list = slices.DeleteFunc(list, func(v Listed) bool { return !v.isVisibleTo(restriction) })
	for i := range list {
		list[i].Parties = nil
		if end := list[i].EndedBy; end != nil {
			end.Parties = nil
		}
	}
	return list
}

const (
	maxVerdictDays = 92              // Keeps a mistyped year from recomputing the whole ledger.
	maxReasonBytes = 200             // The reason becomes a label.
	minTime        = 946_684_800_000 // The earliest timestamp that distributors accept, 2000-01-01.
)

// Parse returns the verdict that the parameters of a request describe. Its target may be incomplete.
func Parse(params url.Values, now time.Time) (v Verdict, _ error) {
	start, err := cliutil.ParseTime(params.Get("start"), now, 0)
	if err != nil {
		return v, invalidf("start: %w", err)
	}
	end, err := cliutil.ParseTime(params.Get("end"), now, 0)
	if err != nil {
		return v, invalidf("end: %w", err)
	}
	v = Verdict{
		Target:  TargetOf(params.Get),
		Start:   time.Unix(start/1000, 0).UTC(), // Whole seconds, as they are listed.
		End:     time.Unix(end/1000, 0).UTC(),
		Kind:    Kind(params.Get("verdict")),
		Reason:  strings.TrimSpace(params.Get("reason")),
		Decided: now.UTC(),
	}
	isPlainText := utf8.ValidString(v.Reason) && !strings.ContainsFunc(v.Reason, unicode.IsControl)
	switch {
	case (v.Node == "") == (v.Workload == ""):
		return v, invalidf("expected either a node or a workload")
	case v.Node != "" && v.Namespace != "":
		return v, invalidf("a node has no namespace")
	case start < minTime || !v.Start.Before(v.End):
		return v, invalidf("start must be after the year 2000, and before end")
	case v.End.After(now):
		return v, invalidf("end is in the future, but a verdict can concern only the past; try --end=now")
	case v.End.After(v.Start.AddDate(0, 0, maxVerdictDays)):
		return v, invalidf("the range is longer than %d days; give a verdict on each part", maxVerdictDays)
	case !slices.Contains([]Kind{Failure, NoFailure, Withdrawn}, v.Kind):
		return v, invalidf("verdict must be %s, %s or %s, got %q", Failure, NoFailure, Withdrawn, v.Kind)
	case v.Reason == "" && v.Kind != Withdrawn:
		return v, invalidf("a verdict needs a reason")
	case len(v.Reason) > maxReasonBytes || !isPlainText:
		return v, invalidf("reason must be one line of at most %d bytes", maxReasonBytes)
	}
	return v, nil
}

// TargetOf returns the target that some labels or parameters name.
func TargetOf(get func(name string) string) Target {
	return Target{Cluster: get("cluster"), Node: get("node"), Namespace: get("namespace"), Workload: get("workload")}
}

func invalidf(format string, args ...any) error {
	return series.Errorf(series.Invalid, format, args...)
}
