package source

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
)

// Lookback is the lookback delta of sources. It allows for scrape intervals of up to ten minutes. GPUs that are
// scraped more often go missing sooner.
const Lookback = 15 * time.Minute

// Scan describes how stored series become one value per step. It combines no series that have different labels, so no
// input can make it fail, and narrowing it leaves the other results as they are.
type Scan struct {
	Inputs    []rules.Selector // Each names one metric. Only scrapeTime and the functions of histograms have several.
	function  Function
	window    time.Duration // Of the functions of histograms. Others look back that much further.
	ahead     time.Duration // How long after each step the scan is evaluated; see descriptionDelay.
	bits      bitMask
	condition condition // It may be empty.
	// endsWithSeries drops the result once the series is stale, because the result would otherwise count for the next
	// workload on the node.
	endsWithSeries bool
}

// Function turns the recent samples of a series into a value. The empty Function takes the current sample.
type Function string

// The functions of source files.
const (
	average  Function = "average"
	increase Function = "increase"
	rate     Function = "rate"
	// HistogramMean is the mean of the recent observations of a histogram. Several series count by their observations.
	HistogramMean Function = "histogram_mean"
	// Percentiles of the recent observations. The inputs are a native histogram and the buckets of a classic one.
	histogramP95 Function = "histogram_p95"
	histogramP99 Function = "histogram_p99"
	// The number and the sum of all observations. The inputs are a native histogram and the _count or _sum series of a
	// classic histogram.
	histogramCount Function = "histogram_count"
	histogramSum   Function = "histogram_sum"
)

// The functions that only the model uses.
const (
	scrapeTime    Function = "scrape_time"     // The timestamp of the first input that has a sample, in seconds.
	successTime   Function = "success_time"    // The timestamp of a sample that is not 0.
	lastValue     Function = "last_value"      // Unlike the current sample, it bridges a failed scrape.
	sinceLastStep Function = "since_last_step" // The last value since the previous step, even of an ended series.
	recentMinimum Function = "recent_minimum"
	stepIncrease  Function = "step_increase" // It is negative at a counter reset.
	// These three read the samples since the previous step, of each HA replica; see evidence.go.
	stepMaximum Function = "step_maximum"
	stepMinimum Function = "step_minimum"
	stepChanges Function = "step_changes"
	// The rates of a histogram. The inputs are its native series, and the sum and count of its classic series.
	sumRate   Function = "sum_rate"
	countRate Function = "count_rate"
)

// maxNamed is how many targets or GPUs a scan is narrowed to. It keeps the matcher within the limits of a query.
const maxNamed = 500

// narrow returns the scan of those series that also satisfy m, which may be nil.
func (s Scan) narrow(m *labels.Matcher) Scan {
	if m == nil {
		return s
	}
	s.Inputs = slices.Clone(s.Inputs)
	for i, input := range s.Inputs {
		s.Inputs[i] = append(slices.Clip(input), m)
	}
	return s
}

// acrossRenames makes a series continue when an upgrade of dcgm-exporter renames a label. Without a stale marker, the
// old series' last reading would otherwise count for the whole lookback.
//
// It adds matchers such as Hostname=~".*", which exclude nothing: a query merges the two spellings of a label only if
// it mentions one; see alias.Spelling. If the schema keeps only one of the two names, the label is left as it is
// stored.
func (s Scan) acrossRenames(kept *Schema) Scan {
	isDCGM := func(input rules.Selector) bool { return alias.IsDCGM(input[0].Value) }
	if !slices.ContainsFunc(s.Inputs, isDCGM) || s.joinsOperands() {
		return s
	}
	for _, pair := range alias.RenamedLabels {
		if slices.Contains(kept.Names, pair[0]) == slices.Contains(kept.Names, pair[1]) {
			// The matcher is only printed. NewMatcher would compile its pattern for every read and step.
			s = s.narrow(&labels.Matcher{Type: labels.MatchRegexp, Name: pair[0], Value: ".*"})
		}
	}
	return s
}

// joinsOperands reports whether Expr has a binary operator between vectors. acrossRenames skips such scans: they have
// always ended a series at a rename, and recomputing the past must give the results that were recorded.
func (s Scan) joinsOperands() bool {
	hasOperator := s.function == average || s.function == rate || s.function == stepIncrease
	return len(s.Inputs) > 1 || s.endsWithSeries || hasOperator
}

// Expr returns the scan in PromQL, for steps that are interval milliseconds apart. Going through the query engine gives
// it deduplication, aliases and deletions.
func (s Scan) Expr(interval int64) string {
	input := s.Inputs[0].String()
	expr := input
	switch s.function { // 25 minutes hold two samples at the longest scrape interval.
	case average:
		// Here and for rate, the right side of "or" serves the series that are scraped too rarely for 5m.
		expr = fmt.Sprintf("(avg_over_time(%s[5m]) or %[1]s)", input)
	case increase:
		expr = fmt.Sprintf("increase(%s[25m])", input)
	case recentMinimum:
		expr = fmt.Sprintf("min_over_time(%s[25m])", input)
	case rate:
		expr = fmt.Sprintf("(rate(%s[5m]) or irate(%[1]s[25m]))", input)
	case scrapeTime:
		expr = fmt.Sprintf("timestamp(%s)", input)
		for _, next := range s.Inputs[1:] {
			expr += fmt.Sprintf(" or timestamp(%s)", next)
		}
	case successTime:
		expr = fmt.Sprintf("(timestamp(%s) and %[1]s > 0)", input)
	case lastValue:
		// The query runs s.ahead after the step, so the longer range still starts one lookback before the step.
		expr = fmt.Sprintf("last_over_time(%s[%s])", input, model.Duration(s.window+Lookback+s.ahead))
	case sinceLastStep:
		expr = fmt.Sprintf("last_over_time(%s[%dms])", input, interval)
	case stepMaximum:
		expr = fmt.Sprintf("max_over_time(%s[%dms])", input, interval+s.window.Milliseconds())
	case stepMinimum:
		expr = fmt.Sprintf("min_over_time(%s[%dms])", input, interval+s.window.Milliseconds())
	case stepChanges:
		expr = fmt.Sprintf("changes(%s[%dms])", input, interval)
	case stepIncrease:
		expr = fmt.Sprintf("last_over_time(%s[%s]) - last_over_time(%[1]s[%[2]s] offset %[3]dms)",
			input, model.Duration(Lookback), interval)
	case histogramCount, histogramSum:
		expr = fmt.Sprintf("(%s or %s(%s))", s.Inputs[1], s.function, input)
	case histogramP95:
		expr = s.histogramQuantile(0.95)
	case histogramP99:
		expr = s.histogramQuantile(0.99)
	case sumRate:
		// "and" drops the rate as soon as the series is stale.
		expr = fmt.Sprintf("(rate(%[1]s[%[3]s]) and %[1]s or histogram_sum(rate(%[2]s[%[3]s]) and %[2]s))",
			s.Inputs[1], input, model.Duration(s.window))
	case countRate: // A count is used only together with its sum, and thus ends with the series too.
		expr = fmt.Sprintf("(rate(%[1]s[%[3]s]) or histogram_count(rate(%[2]s[%[3]s])))",
			s.Inputs[2], input, model.Duration(s.window))
	}
	if s.endsWithSeries {
		expr = fmt.Sprintf("(%s and %s)", expr, input)
	}
	return s.bits.apply(expr) + " " + string(s.condition)
}

func (s Scan) histogramQuantile(q float64) string {
	of := func(input rules.Selector) string {
		return fmt.Sprintf("histogram_quantile(%g, rate(%s[%s]))", q, input, model.Duration(s.window))
	}
	return fmt.Sprintf("(%s or %s)", of(s.Inputs[0]), of(s.Inputs[1]))
}

func (f Function) isPercentile() bool { return f == histogramP95 || f == histogramP99 }

func (f Function) isOfHistogram() bool { return strings.HasPrefix(string(f), "histogram_") }

// Schema lists the sorted names of the labels that some reads of a source keep.
type Schema struct {
	Names []string
	// keepsOthers keeps all further labels as well, but apart. Any of them may tell two schedulers apart; see feedKey.
	keepsOthers bool
}

func newSchema(names []string) *Schema {
	slices.Sort(names)
	names = slices.Compact(names)
	names = slices.DeleteFunc(names, func(name string) bool {
		// Label sets are cached by the ID of a series, which does not cover the metric name.
		return name == "" || name == model.MetricNameLabel
	})
	return &Schema{Names: names}
}

// keySeparator is not valid UTF-8, and makes keys sort like their labels.
const keySeparator = "\x00\xff"

// appendKey appends the LabelSet.key of a series.
func (s *Schema) appendKey(dst []byte, ls rules.LabelReader) []byte {
	for _, name := range s.Names {
		if v := ls.Get(name); v != "" {
			dst = append(append(dst, name...), keySeparator...)
			dst = append(append(dst, v...), keySeparator...)
		}
	}
	if !s.keepsOthers {
		return dst
	}
	dst = append(append(dst, keySeparator...), keySeparator...) // A label without a name precedes the others.
	s.rangeOthers(ls, func(l labels.Label) {
		dst = append(append(dst, l.Name...), keySeparator...)
		dst = append(append(dst, l.Value...), keySeparator...)
	})
	return dst
}

// rangeOthers calls f with each label of a series that the schema does not name.
func (s *Schema) rangeOthers(ls rules.LabelReader, f func(labels.Label)) {
	ls.Range(func(l labels.Label) {
		if _, isNamed := slices.BinarySearch(s.Names, l.Name); !isNamed && l.Name != model.MetricNameLabel {
			f(l)
		}
	})
}

// newLabelSet parses a key that appendKey has built. The labels share the memory of the set's key.
func newLabelSet(key []byte) *LabelSet {
	s := &LabelSet{key: string(key)}
	s.labels = make([]labels.Label, strings.Count(s.key, keySeparator)/2)
	rest := s.key
	for i := range s.labels {
		s.labels[i].Name, rest, _ = strings.Cut(rest, keySeparator)
		s.labels[i].Value, rest, _ = strings.Cut(rest, keySeparator)
	}
	if i := slices.Index(s.labels, labels.Label{}); i >= 0 {
		s.labels, s.others = s.labels[:i], s.labels[i+1:]
	}
	return s
}
