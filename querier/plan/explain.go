package plan

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
)

// Explanation describes a node of a plan and its inputs.
type Explanation struct {
	Operator Op     `json:"operator"`
	Text     string `json:"text,omitempty"`
	// Shared numbers the nodes that are used more than once, from 1. Only the first use has the remaining fields.
	Shared  int            `json:"shared,omitempty"`
	Details []string       `json:"details,omitempty"`
	Stats   *Stats         `json:"stats,omitempty"`
	Inputs  []*Explanation `json:"inputs,omitempty"`
}

// Stats describes the execution of a node.
type Stats struct {
	Series  int64 `json:"series"`  // returned
	Samples int64 `json:"samples"` // returned
	// SamplesRead and BytesRead are the samples or aggregates that a scan decoded, and the bytes that it fetched from
	// the bucket, its cache and remote ingesters.
	SamplesRead int64 `json:"samplesRead,omitempty"`
	BytesRead   int64 `json:"bytesRead,omitempty"`
	// Bytes is the memory that the node reserved. That of the root includes the result.
	Bytes int64 `json:"bytes"`
	// Seconds includes the node's inputs and their lookups, and adds up the time of concurrent goroutines.
	Seconds float64 `json:"seconds"`
	// LookupSeconds is the part of Seconds that a scan took to find its series.
	LookupSeconds float64 `json:"lookupSeconds,omitempty"`
}

// Explain describes a plan. The observers can add what planning the reads and executing each node has shown.
func Explain(root *Node, observers ...func(*Node, *Explanation)) *Explanation {
	shared := map[*Node]int{}
	lookups := 0.0 // The total LookupSeconds of the nodes explained so far.
	var explain func(n *Node, outer Steps) *Explanation
	explain = func(n *Node, outer Steps) *Explanation {
		e := &Explanation{Operator: n.Op, Text: n.String(), Shared: shared[n]}
		if e.Shared > 0 {
			return e
		}
		if n.Shared {
			e.Shared = len(shared) + 1
			shared[n] = e.Shared
		}
		if n.Steps != outer && n.Op != OpNumber {
			e.Details = append(e.Details, "steps: "+n.Steps.String())
		}
		if n.Scan != nil {
			e.Details = append(e.Details, "labels: "+n.Scan.UsedLabels.String())
			e.Details = append(e.Details, n.Scan.Details()...)
		}
		if n.Op == OpFallback {
			e.Details = append(e.Details, DescribeFallback(n.Reason))
		}
		if n.Note != "" {
			e.Details = append(e.Details, n.Note)
		}
		if n.Op == OpVectorized {
			e.Details = append(e.Details, n.Vectorized.describe()...)
		}
		for _, observe := range observers {
			observe(n, e)
		}

		before := lookups
		for _, input := range n.Inputs {
			e.Inputs = append(e.Inputs, explain(input, n.Steps))
		}
		if e.Stats != nil { // Scans look up their series before any node runs, so observers report that time separately.
			lookups += e.Stats.LookupSeconds
			e.Stats.Seconds += lookups - before
		}
		return e
	}
	return explain(root, Steps{})
}

// describe returns a line for each run of adjacent segments, and for each operand without projections.
func (v *Vectorized) describe() (lines []string) {
	for rest := v.Segments; len(rest) > 0; rest = rest[1:] {
		from := rest[0].From
		for len(rest) > 1 && rest[1].From == rest[0].To {
			rest = rest[1:]
		}
		lines = append(lines, DescribeRead(v.Steps.At(from), v.Steps.At(rest[0].To-1), "projections"))
	}
	for _, n := range v.Nodes() {
		if n.Op == OpInput && n.Note != "" {
			lines = append(lines, fmt.Sprintf("not vectorized in input %d: %s", n.Input+1, n.Note))
		}
	}
	return lines
}

// DescribeFallback returns the line for a node that Prometheus' engine evaluates.
func DescribeFallback(reason string) string {
	return "evaluated by Prometheus' engine, reason: " + reason
}

// String formats the plan as a tree.
func (e *Explanation) String() string {
	var b strings.Builder
	e.format(&b, "", "")
	return b.String()
}

// maxIndent limits the bytes of indentation, which would otherwise be quadratic in the depth of the plan.
const maxIndent = 200

// format writes the tree under e. first is the prefix of its first line, and rest that of the others.
func (e *Explanation) format(b *strings.Builder, first, rest string) {
	b.WriteString(first + strings.TrimSpace(string(e.Operator)+" "+e.Text))
	if e.Shared > 0 {
		fmt.Fprintf(b, "  [shared #%d]", e.Shared)
	}
	b.WriteByte('\n')
	details := e.Details
	indent := rest + "    "
	if len(e.Inputs) > 0 {
		indent = rest + "│   "
	}
	if e.Stats != nil {
		details = append(slices.Clip(details), e.Stats.String())
	}
	for _, line := range details {
		b.WriteString(indent + line + "\n")
	}
	for i, input := range e.Inputs {
		switch {
		case len(rest) > maxIndent:
			input.format(b, rest+"… ", rest)
		case i+1 < len(e.Inputs):
			input.format(b, rest+"├─ ", rest+"│  ")
		default:
			input.format(b, rest+"└─ ", rest+"   ")
		}
	}
}

func (s *Stats) String() string {
	text := fmt.Sprintf("series=%d samples=%d bytes=%d time=%s", s.Series, s.Samples, s.Bytes, FormatSeconds(s.Seconds))
	if s.LookupSeconds > 0 {
		text += fmt.Sprintf(" lookup_time=%s samples_read=%d bytes_read=%d",
			FormatSeconds(s.LookupSeconds), s.SamplesRead, s.BytesRead)
	}
	return text
}

// FormatSeconds formats a measured duration.
func FormatSeconds(seconds float64) string {
	return time.Duration(seconds * float64(time.Second)).Round(time.Microsecond).String()
}

// String describes the node without its operation, inputs and steps, and without a scan's Usage and SkipBuckets. It
// includes everything else that the node's result depends on.
// sharingKey relies on that: nodes that differ in something left out here would be merged into one.
func (n *Node) String() string {
	switch {
	case n.Op == OpNumber:
		return formatFloat(n.Value)
	case n.Op == OpScan:
		operand := n.Scan.Selector()
		// The scan has absorbed a subquery over a comparison, as in sum_over_time((x > bool 3)[1d:5m]).
		if t := n.Scan.Threshold; t != nil {
			comparison := &parser.BinaryExpr{Op: t.Op, ReturnBool: t.ReturnBool}
			operand = fmt.Sprintf("(%s %s %s)", operand, comparison.ShortString(), formatFloat(t.Number))
			return n.Scan.format(operand, ":"+formatDuration(t.Steps.Step))
		}
		return n.Scan.format(operand, "")
	case n.Op == OpSlice:
		return ""
	case n.Op == OpSubquery:
		return n.Window.format("", ":"+formatDuration(n.Inputs[n.SubqueryInput()].Steps.Step))
	case n.Op == OpAbsent:
		return strings.TrimSuffix(labels.New(AbsentLabels(n.Expr.(*parser.Call))...).String(), "{}")
	case n.Op == OpVectorized, n.IsWholeFallback():
		return n.Expr.String()
	}
	switch e := n.Expr.(type) {
	case *parser.BinaryExpr:
		return e.ShortString()
	case *parser.AggregateExpr:
		if e.Op == parser.COUNT_VALUES {
			return strings.TrimSpace(e.ShortString()) + " " + strconv.Quote(StringArg(e.Param))
		}
		return strings.TrimSpace(e.ShortString())
	case *parser.Call:
		words := []string{e.Func.Name}
		for _, arg := range e.Args {
			if arg.Type() == parser.ValueTypeString {
				words = append(words, strconv.Quote(StringArg(arg)))
			}
		}
		if words[0] == string(n.Op) {
			words = words[1:]
		}
		return strings.Join(words, " ")
	}
	return ""
}

// SubqueryInput returns the index of the input that is the body of an OpSubquery node.
func (n *Node) SubqueryInput() int {
	i := slices.IndexFunc(n.Window.Args, func(arg parser.Expr) bool {
		_, ok := arg.(*parser.MatrixSelector)
		return ok
	})
	return max(0, i) // A subquery without a function has no Args, and its body is the only input.
}

// format writes the window as PromQL. step is what follows the range within the brackets.
func (w *Window) format(operand, step string) string {
	if !w.IsInstant() || step != "" {
		operand += "[" + formatDuration(w.Range) + step + "]"
	}
	if w.Offset != 0 {
		operand += " offset " + formatDuration(w.Offset)
	}
	if w.Func == "" {
		return operand
	}
	var args []string
	params := w.Params
	for _, arg := range w.Args {
		if _, ok := arg.(*parser.MatrixSelector); ok {
			args = append(args, operand)
		} else if w.Params == nil {
			args = append(args, "_") // an input
		} else {
			args = append(args, formatFloat(params[0]))
			params = params[1:]
		}
	}
	return w.Func + "(" + strings.Join(args, ", ") + ")"
}

// Selector formats the scan's selector.
func (s *Scan) Selector() string {
	i := slices.IndexFunc(s.Matchers, func(m *labels.Matcher) bool {
		return m.Name == model.MetricNameLabel && m.Type == labels.MatchEqual &&
			model.LegacyValidation.IsValidMetricName(m.Value)
	})
	switch {
	case i < 0:
		return block.Selector(s.Matchers).String()
	case len(s.Matchers) == 1:
		return s.Matchers[i].Value
	}
	return s.Matchers[i].Value + block.Selector(slices.Concat(s.Matchers[:i], s.Matchers[i+1:])).String()
}

func (u UsedLabels) String() string {
	switch {
	case u.All:
		return "all"
	case len(u.Names) == 0:
		return "none"
	}
	return strings.Join(u.Names, ", ")
}

// Details describes how the scan deduplicates HA replicas and names renamed labels.
func (s *Scan) Details() []string {
	lines := []string{"deduplication: off"}
	if len(s.ReplicaLabels) > 0 {
		lines[0] = "deduplication: " + strings.Join(s.ReplicaLabels, ", ")
	}
	var aliases []string
	for i, pair := range alias.RenamedLabels {
		both := pair[0] + "/" + pair[1]
		switch s.Spellings[i] {
		case alias.OldName:
			aliases = append(aliases, both+" as "+pair[0])
		case alias.NewName:
			aliases = append(aliases, both+" as "+pair[1])
		case alias.OldName | alias.NewName:
			aliases = append(aliases, both+" as both")
		}
	}
	if len(aliases) > 0 {
		lines = append(lines, "label aliases: "+strings.Join(aliases, ", "))
	}
	return lines
}

func (s Steps) String() string {
	if s.Len() == 1 {
		return FormatTime(s.Start)
	}
	text := fmt.Sprintf("%s to %s every %s", FormatTime(s.Start), FormatTime(s.At(s.Len()-1)), formatDuration(s.Step))
	if p := s.sparse; p != nil {
		text += fmt.Sprintf(", for %s of every %s from %s",
			formatDuration(p.Length), formatDuration(p.Period), FormatTime(p.Origin))
	}
	return text
}

// FormatTime formats a timestamp in Unix ms.
func FormatTime(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339Nano) }

func formatDuration(ms int64) string {
	return model.Duration(time.Duration(ms) * time.Millisecond).String()
}

func formatFloat(v float64) string { return strconv.FormatFloat(v, 'g', -1, 64) }

// Note says why a period is read the way it is.
type Note struct {
	block.TimeRange
	Reason string
}

// Note adds to req.Notes.
func (req *Request) Note(period block.TimeRange, reason string) {
	req.Notes = append(req.Notes, Note{TimeRange: period, Reason: reason})
}

// NoteExcluded adds a note for each of the periods that is not among the kept ones.
func (req *Request) NoteExcluded(periods, kept []*catalog.Period, reason string) {
	for _, p := range periods {
		if !slices.Contains(kept, p) {
			req.Note(p.TimeRange, reason)
		}
	}
}

// whyNotCoarser returns what kept the planner from choosing more compact data than r, or "" if there is none.
// histograms is set if the scan may read native histograms.
// r.Manifest is nil if no single block was chosen, so that the period is read as MergedSamples. c.Raw is nil if no raw
// block could answer the scan alone; see catalog.Choices.
func (req *Request) whyNotCoarser(c candidates, r scan.Range, histograms bool) string {
	next := 0 // the index of the next coarser resolution
	for r.Manifest != nil && next < len(downsample.Resolutions) && downsample.Resolutions[next].Width <= r.Resolution {
		next++
	}
	_, quantile := req.Quantile()
	switch {
	case r.Estimated:
		return "the aggregates were imported without raw samples, so sample times are estimated"
	case r.Coarse:
		return "raw samples have expired, so ranges are widened to whole intervals"
	case r.Manifest == nil && c.DownsampledOnly:
		return "omits expired samples, because aggregates cannot replace them here"
	case r.Distributions || next == len(downsample.Resolutions):
		return ""
	case r.Manifest == nil && c.Raw != nil && histograms:
		return "native histograms are read directly only from aligned aggregates"
	case r.Manifest == nil && c.Raw == nil && req.MergesLabels:
		return "raw samples of renamed series must be merged"
	case r.Manifest == nil && c.Raw == nil && len(req.Aliases) > 0:
		return "aliases of the metric must be merged"
	case req.Inner().Traits().Columns == nil && !quantile:
		return req.Inner().Func + " cannot be computed from aggregates"
	case downsample.Resolutions[next].Width > req.MaxResolution:
		return "limited by max_source_resolution"
	}

	i := slices.IndexFunc(c.Downsampled, func(m *block.Manifest) bool {
		return m.Resolution >= downsample.Resolutions[next].Width
	})
	switch {
	case i < 0 && c.To-c.From < DayMillis:
		return "aggregates are written after the day ends"
	case i < 0:
		return "the day has no coarser aggregates of the selected series"
	case quantile:
		return fmt.Sprintf("daily value distributions are used only for whole days, beyond %d days", MaxSampleDays)
	}
	// Only a corrupt block has an unknown width, and chooseAggregates selects such a block so that reading it fails.
	// Should one get here, res is zero, and max prevents a division by zero.
	res, _ := downsample.ByWidth(c.Downsampled[i].Resolution)
	if exact, _ := req.Inner().isAligned(max(1, res.Width), res.BoundaryWidth, c.TimeRange); exact {
		return "the " + res.Name + " block does not give the exact result"
	}
	return "steps or ranges are not multiples of " + res.Name
}

// Describe returns a line for each period of the scan that is read in a different way, or for a different reason.
func (req *Request) Describe() (lines []string) {
	// The description can change only where a range or a note starts or ends.
	whole := block.Inclusive(req.Bounds())
	cuts := []int64{whole.From, whole.To}
	for _, r := range req.Ranges {
		cuts = append(cuts, r.TimeRange.From, r.TimeRange.To)
	}
	for _, note := range req.Notes {
		cuts = append(cuts, note.From, note.To)
	}
	slices.Sort(cuts)
	cuts = slices.DeleteFunc(slices.Compact(cuts), func(t int64) bool { return t < whole.From || t > whole.To })

	for i := 0; i+1 < len(cuts); {
		from := cuts[i]
		how := req.describeAt(from)
		i++
		for i+1 < len(cuts) && req.describeAt(cuts[i]) == how {
			i++
		}
		period := block.TimeRange{From: from, To: cuts[i]}
		lines = append(lines, DescribeRead(period.From, period.MaxTime(), how))
	}
	return lines
}

// MergedSamples describes the data in the merged ranges, which lie between the compacted ones.
const MergedSamples = "samples merged from the ingesters and the bucket"

// DescribeRead returns the line for a closed interval in Unix ms. It omits milliseconds that would only reflect
// whether the interval is open or closed.
func DescribeRead(mint, maxt int64, how string) string {
	if mint == maxt {
		return fmt.Sprintf("read at %s: %s", FormatTime(mint), how)
	}
	if mint%1000 == 1 {
		mint--
	}
	if maxt%1000 == 999 {
		maxt++
	}
	return fmt.Sprintf("read %s to %s: %s", FormatTime(mint), FormatTime(maxt), how)
}

// describeAt says which data the scan reads for time t, and why.
func (req *Request) describeAt(t int64) string {
	how := MergedSamples
	reason := "recent, or no compacted block"
	for _, r := range req.Ranges {
		if r.TimeRange.From <= t && t < r.TimeRange.To {
			how = describeRange(r)
			reason = ""
		}
	}
	for _, note := range req.Notes {
		if note.From <= t && t < note.To {
			reason = note.Reason
		}
	}
	if reason == "" {
		return how
	}
	return how + " (" + reason + ")"
}

func describeRange(r scan.Range) string {
	text := formatDuration(r.Resolution) + " aggregates"
	switch {
	case r.Resolution <= 0:
		return "raw samples from compacted blocks"
	case r.Distributions:
		text = "daily value distributions"
	case r.Histograms:
		text = formatDuration(r.Resolution) + " native histograms"
	case r.Boundary:
		text += " and boundary samples"
	}
	if r.Coarse {
		text += ", approximate"
	}
	return text
}
