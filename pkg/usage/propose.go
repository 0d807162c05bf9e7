package usage

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

const bucketNote = "Direct reads of the bucket are not counted, such as those of DuckDB, varve export and " +
	"--read-only servers."

// Report describes the wanted metrics.
func (f Facts) Report(metrics []Metric, wanted func(name string) bool) *Report {
	r := &Report{RecordedSince: f.Record.Since(), Metrics: []Metric{}, Notes: []string{bucketNote}}
	for _, m := range metrics {
		if wanted(m.Name) {
			r.Metrics = append(r.Metrics, m)
		}
	}
	r.Total = sum(r.Metrics)
	if f.Record.Forgotten != 0 {
		r.Notes = append(r.Notes, "Earlier reads are forgotten, because the record was full or corrupt.")
	}
	if f.Lookback > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf(`A selector such as {job="node"} counts only for the metrics that it has `+
			`matched in the last %s.`, model.Duration(f.Lookback)))
	}
	return r
}

// Propose reports the families that nothing needs or has read for f.UnusedFor, and that have a wanted metric with
// active series. metrics must be all of the tenant's, after Describe.
func (f Facts) Propose(metrics []Metric, wanted func(name string) bool) (*Report, error) {
	if f.Lookback > 0 {
		return nil, series.Errorf(series.Invalid, "finding unused metrics takes all of history, so omit lookback")
	}
	cutoff := f.cutoff()
	if since := f.Record.Since(); cutoff.Before(since) {
		return nil, series.Errorf(series.Invalid, "%s is longer than the record of reads, which begins at %s and "+
			"omits any time in which Varve was stopped; ask for at most %s",
			model.Duration(f.UnusedFor), since.Format(time.RFC3339), model.Duration(f.Record.length(f.Now)))
	}
	existed, err := f.Lookup(nil, time.Unix(0, 0), cutoff)
	if err != nil {
		return nil, err
	}

	metrics = withFutureCosts(metrics)
	families := newFamilies(f.Aliases)
	used := f.usedFamilies(families, metrics, f.usedSince())
	proposed := map[string]bool{}
	for _, m := range metrics {
		if family := families.of(m.Name); wanted(m.Name) && m.arrives() && !used[family] {
			proposed[family] = true
		}
	}
	// A metric that was added yesterday has not been unused for a month.
	tooNew := 0
	for _, m := range metrics {
		family := families.of(m.Name)
		if _, isOld := slices.BinarySearch(existed, m.Name); !isOld && proposed[family] {
			delete(proposed, family)
			tooNew++
		}
	}

	r := f.Report(metrics, func(name string) bool { return proposed[families.of(name)] })
	if tooNew > 0 {
		r.Notes = append(r.Notes, fmt.Sprintf("Left out: %s with less than %s of history.",
			cliutil.Plural(tooNew, "unread metric"), model.Duration(f.UnusedFor)))
	}
	if len(f.Record.Patterns) > 0 {
		r.Notes = append(r.Notes, `Last reads omit the earlier ones by selectors such as {job="node"}.`)
	}
	r.Rules = formatRules(f.Tenant, r.Metrics, sum(metrics), f.UnusedFor)
	return r, nil
}

// cutoff returns the time since which reads have been recorded for f.UnusedFor.
func (f Facts) cutoff() time.Time { return f.Record.recordedBefore(f.Now, f.UnusedFor) }

// usedSince returns the time of the oldest read that keeps a metric from being proposed. That is before the cutoff,
// because the bucket may lack a read that has followed the recorded one within the resolution.
func (f Facts) usedSince() time.Time { return f.cutoff().Add(-resolution) }

func (m *Metric) arrives() bool { return m.ActiveSeries > 0 }

// withFutureCosts returns a copy in which the metrics that no longer arrive cost nothing. If x_bucket is already
// dropped, it is still listed with x_sum and x_count, but its bytes of yesterday cannot be saved again.
func withFutureCosts(metrics []Metric) []Metric {
	metrics = slices.Clone(metrics)
	for i, m := range metrics {
		if !m.arrives() {
			metrics[i].BytesPerDay = 0
		}
	}
	return metrics
}

// usedFamilies returns the families that are needed, or have been read since the given time.
func (f Facts) usedFamilies(families families, metrics []Metric, since time.Time) map[string]bool {
	used := map[string]bool{}
	for _, m := range metrics {
		if len(m.NeededBy) > 0 || !m.LastRead.Before(since) {
			used[families.of(m.Name)] = true
		}
	}
	// The name that is used need not be stored: a query of the native histogram x also keeps x_bucket.
	for name, t := range f.Record.Names {
		if t >= since.Unix() {
			used[families.of(name)] = true
		}
	}
	for _, need := range f.Needs {
		for _, name := range listedNames(need.Selector) {
			used[families.of(name)] = true
		}
	}
	return used
}

// families groups the metrics that are kept or dropped together: the parts of a histogram or a summary, and aliases.
// It maps a stem to another of the same family, except for the one stem that identifies the family.
type families map[string]string

func newFamilies(aliases *alias.Table) families {
	f := families{}
	for _, name := range aliases.Names() {
		for _, other := range aliases.Aliases(name) {
			if a, b := f.of(name), f.of(other.Name); a != b {
				f[a] = b
			}
		}
	}
	return f
}

func (f families) of(name string) string {
	family := stem(name)
	for {
		next, ok := f[family]
		if !ok {
			return family
		}
		family = next
	}
}

// stem removes the suffixes of the parts of histograms and summaries. It does not ask for a metric's type, because
// senders may omit metadata.
func stem(name string) string {
	for _, suffix := range []string{"_bucket", "_sum", "_count", "_gsum", "_gcount", "_created"} {
		if rest, ok := strings.CutSuffix(name, suffix); ok {
			return stem(rest) // The summary retry_count has the part retry_count_sum.
		}
	}
	return name
}

// formatRules returns Report.Rules. all is the total of the tenant.
func formatRules(tenant string, unused []Metric, all Total, unusedFor time.Duration) map[string]string {
	if len(unused) == 0 { // Not an empty list, which would replace the rules that the operator has.
		comment := fmt.Sprintf("# No metric with active series has been unused for %s.\n# %s\n",
			model.Duration(unusedFor), bucketNote)
		return map[string]string{"prometheus": comment, "varve": comment}
	}

	saved := sum(unused)
	saving := fmt.Sprintf("%s of %s active series", cliutil.Count(saved.ActiveSeries), cliutil.Count(all.ActiveSeries))
	if all.BytesPerDay > 0 {
		saving += fmt.Sprintf(", and %s of %s per day", cliutil.Bytes(saved.BytesPerDay), cliutil.Bytes(all.BytesPerDay))
	}
	header := fmt.Sprintf("# Drops %s that nothing has read from Varve for %s.\n# Saves %s.\n# %s\n",
		cliutil.Plural(saved.Metrics, "metric"), model.Duration(unusedFor), saving, bucketNote)

	// Unlike metric_relabel_configs, write_relabel_configs leaves Prometheus the metrics for its own rules.
	prometheus := "# Append to the rules of Prometheus' remote_write for Varve (varve-other in the examples).\n" +
		"# For the Prometheus Operator, write writeRelabelConfigs and sourceLabels.\n" +
		"write_relabel_configs:\n" + dropRule(unused, "  ")
	varve := "# Append to the tenant's rules in --limits.file. Its list replaces the one under defaults.\n" +
		fmt.Sprintf("tenants:\n  %q:\n    metric_relabel_configs:\n", tenant) + dropRule(unused, "      ")
	return map[string]string{"prometheus": header + prometheus, "varve": header + varve}
}

// dropRule returns a YAML list of one rule. It spells out each name, because a pattern would also drop the metrics of
// the future.
func dropRule(metrics []Metric, indent string) string {
	var names []string
	for _, m := range metrics {
		names = append(names, regexp.QuoteMeta(m.Name))
	}
	slices.Sort(names) // The regexp compiler merges the common prefixes of neighbors.
	var out strings.Builder
	fmt.Fprintf(&out, "%s- action: drop\n", indent)
	fmt.Fprintf(&out, "%s  source_labels: [__name__]\n", indent)
	fmt.Fprintf(&out, "%s  regex: %q\n", indent, strings.Join(names, "|")) // YAML has all of Go's escapes.
	return out.String()
}
