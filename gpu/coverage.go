package gpu

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// This file derives what each alert needs from the expressions of the rules.

// AlertCoverage says how well an alert works on some of the reporting GPUs.
type AlertCoverage struct {
	Alert  string   `json:"alert"`
	Status Coverage `json:"status"`
	GPUs   int      `json:"gpus"`
	// Lacks lists the fields and labels that are absent.
	Lacks []string `json:"lacks,omitempty"`
}

// Coverage is the degree to which an expression has the data that it reads.
type Coverage int

// The degrees of Coverage, from best to worst.
const (
	Covered     Coverage = iota
	Fallback             // Only a later operand of "or" has data.
	Unconfirmed          // A field is absent that exporters omit until the first error.
	CannotFire           // The result is always empty.
)

func (c Coverage) String() string {
	return [...]string{"ok", "fallback", "unconfirmed", "cannot fire"}[c]
}

// MarshalText implements encoding.TextMarshaler.
func (c Coverage) MarshalText() ([]byte, error) { return []byte(c.String()), nil }

// lack is something that a GPU does not have. exporter is set for a field that an exporter could report.
type lack struct {
	name     string
	exporter *exporter
}

// need reports whether an expression has data for a GPU, and what it lacks.
type need func(*examinee) (Coverage, []lack)

func requires(l lack, has func(*examinee) bool) need {
	return func(g *examinee) (Coverage, []lack) {
		if has(g) {
			return Covered, nil
		}
		return CannotFire, []lack{l}
	}
}

func allOf(needs ...need) need {
	return func(g *examinee) (worst Coverage, lacks []lack) {
		for _, n := range needs {
			if c, l := n(g); c > worst {
				worst, lacks = c, l
			} else if c == worst {
				lacks = append(lacks, l...)
			}
		}
		return worst, lacks
	}
}

// firstOf is covered if its first need is. The others are fallbacks.
func firstOf(needs ...need) need {
	return func(g *examinee) (_ Coverage, lacks []lack) {
		for i, n := range needs {
			c, l := n(g)
			if lacks = append(lacks, l...); c != CannotFire {
				return max(c, Coverage(min(i, 1))), lacks
			}
		}
		return CannotFire, lacks
	}
}

// anyOf is as well covered as the best of its needs.
func anyOf(needs ...need) need {
	return func(g *examinee) (best Coverage, lacks []lack) {
		best = CannotFire
		for _, n := range needs {
			if c, l := n(g); c < best {
				best, lacks = c, l
			} else if c == best {
				lacks = append(lacks, l...)
			}
		}
		return best, lacks
	}
}

// needOf combines the needs of an expression's selectors.
func needOf(node parser.Node, ofSelector func(rules.Selector) need) need {
	var operands []need
	switch n := node.(type) {
	case *parser.VectorSelector:
		return ofSelector(n.LabelMatchers)
	case *parser.Call:
		if strings.HasPrefix(n.Func.Name, "absent") {
			return allOf()
		}
	case *parser.BinaryExpr:
		switch n.Op {
		case parser.LUNLESS:
			return needOf(n.LHS, ofSelector)
		case parser.LOR:
			return firstOf(needOf(n.LHS, ofSelector), needOf(n.RHS, ofSelector))
		}
	}
	for child := range parser.ChildrenIter(node) {
		operands = append(operands, needOf(child, ofSelector))
	}
	return allOf(operands...)
}

// Lacks that are not fields.
const (
	lackWorkload    = "workload labels"
	lackUnsupported = "support by the exporter"
)

// needOfSeries returns the need of a selector in a rule. It may read the given rules.
func (d *doctor) needOfSeries(s rules.Selector, earlier []*rules.Rule) need {
	var needs, recorded []need
	for _, m := range s {
		if slices.Contains([]string{"cluster", "rack", "node"}, m.Name) && !m.Matches("") {
			has := func(g *examinee) bool { return g.labels.Has(m.Name) }
			needs = append(needs, requires(lack{name: m.Name + " label"}, has))
		}
	}
	for i, r := range earlier {
		if r.Custom == nil && r.Output != nil && r.Output.Overlaps(s) {
			recorded = append(recorded, needOf(r.Expr, func(s rules.Selector) need { return d.needOfSeries(s, earlier[:i]) }))
		}
	}
	if len(recorded) == 0 {
		for _, one := range s.ByMetric() {
			recorded = append(recorded, d.needOfTracked(one))
		}
	}
	return allOf(append(needs, anyOf(recorded...))...)
}

// needOfTracked returns the need of one metric that no ordinary rule records. It mirrors tracker.record.
func (d *doctor) needOfTracked(s rules.Selector) need {
	owned := requires(lack{name: lackWorkload}, func(g *examinee) bool { return g.allocationKnown })
	switch name := fieldName(s); name {
	case metricInfo, metricHealthy, metricHeartbeat, "ALERTS":
		return allOf()
	case metricAllocated, metricShare:
		return owned
	case metricWorkloadBusy:
		return allOf(owned, d.needOfSignals(fieldUtilization, fieldPartition))
	case metricWorkloadPower:
		return allOf(owned, d.needOfSignals(fieldPower))
	case metricUtilization:
		return d.needOfSignals(fieldUtilization, fieldPartition)
	case metricXID:
		return d.needOfSignals(fieldXID)
	case metricFault:
		var reasons []need
		for reason, n := range map[string]need{
			reasonMissing: allOf(), reasonFrozen: d.needOfSignals(fieldPower), reasonXID: d.needOfSignals(fieldXID),
			reasonReported: d.needOfSignals(fieldUnhealthy, fieldRemapFailed),
		} {
			// Only XID faults have a code and a class.
			other := func(m *labels.Matcher) bool { return (m.Name == "xid" || m.Name == "class") && !m.Matches("") }
			if s.Overlaps(rules.Selector{labels.MustNewMatcher(labels.MatchEqual, "reason", reason)}) &&
				(reason == reasonXID || !slices.ContainsFunc(s, other)) {
				reasons = append(reasons, n)
			}
		}
		return anyOf(reasons...)
	case fieldHeadroom.metricName():
		return anyOf(d.needOfSignals(fieldHeadroom), d.needOfHeadroom(fieldTemperature, fieldTemperatureLimit))
	case fieldMemoryHeadroom.metricName():
		return d.needOfHeadroom(fieldMemoryTemperature, fieldMemoryLimit)
	case fieldPCIeWidthRatio.metricName():
		return allOf(d.needOfSignals(fieldPCIeWidth), d.needOfSignals(fieldPCIeMaxWidth))
	default:
		return d.needOfSignals(field(strings.TrimPrefix(name, modelPrefix)))
	}
}

// needOfHeadroom falls back to the limit in the source if a GPU does not report its own.
func (d *doctor) needOfHeadroom(temperature, limit field) need {
	reported := firstOf(d.needOfSignals(limit), allOf())
	return allOf(d.needOfSignals(temperature), func(g *examinee) (Coverage, []lack) {
		if !slices.ContainsFunc(g.exporters, func(e *exporter) bool { return len(e.source.Fields[limit]) > 0 }) {
			return Covered, nil
		}
		return reported(g)
	})
}

// needOfSignals is covered if one of a GPU's exporters supplies one of the fields.
func (d *doctor) needOfSignals(signals ...field) need {
	byExporter := map[*exporter][]need{}
	for _, e := range d.found {
		for _, r := range e.reads {
			if slices.Contains(signals, r.field) {
				byExporter[e] = append(byExporter[e], d.needOfMetric(r, e))
			}
		}
	}
	return func(g *examinee) (Coverage, []lack) {
		var needs []need
		for _, e := range g.exporters {
			needs = append(needs, byExporter[e]...)
		}
		if len(needs) == 0 {
			return CannotFire, []lack{{name: lackUnsupported}}
		}
		c, lacks := anyOf(needs...)(g)
		if c == CannotFire && signals[0] == fieldXID {
			c = Unconfirmed
		}
		return c, lacks
	}
}

// needOfMetric is covered if a GPU has the metric of a read, whatever its value.
func (d *doctor) needOfMetric(r *read, e *exporter) need {
	name := fieldName(r.inputs[0])
	ids := d.fields[name]
	if ids == nil {
		ids = map[string]bool{}
		for _, s := range d.instant("group by (%s) (%s)", r.grouping(d.model.cfg, 0), r.inputs[0][:1]) {
			ids[(&row{Series: s, read: r}).identify(&d.model.cfg)] = true
		}
		d.fields[name] = ids
	}
	return requires(lack{r.Selector[0].Value, e}, func(g *examinee) bool { return ids[g.id] })
}

// fieldName returns the metric name of a selector.
func fieldName(s rules.Selector) string {
	for _, m := range s {
		if m.Name == model.MetricNameLabel {
			return m.Value
		}
	}
	return ""
}

// checkAlerts fills in the coverage of each alert, and the configuration that would complete it.
func (d *doctor) checkAlerts() {
	all := d.model.Group(nil).Rules
	needs, lacking := map[string][]need{}, map[string]map[string]bool{}
	for i, r := range all {
		if r.Alerting && len(d.found) > 0 {
			needs[r.Name] = append(needs[r.Name], needOf(r.Expr, func(s rules.Selector) need {
				return d.needOfSeries(s, all[:i])
			}))
		}
	}
	for _, alert := range slices.Sorted(maps.Keys(needs)) {
		cases := map[string]AlertCoverage{}
		for _, g := range d.gpus {
			if g.missing || len(g.exporters) == 0 || g.labels.IsEmpty() {
				continue
			}
			status, lacks := anyOf(needs[alert]...)(g)
			var names []string
			for _, l := range lacks {
				if names = append(names, l.name); l.exporter != nil {
					l.exporter.lacked[l.name] = true
				} else if lacking[l.name] == nil {
					lacking[l.name] = map[string]bool{g.id: true}
				} else {
					lacking[l.name][g.id] = true
				}
			}
			slices.Sort(names)
			names = slices.Compact(names)
			key := fmt.Sprint(status, names)
			cases[key] = AlertCoverage{alert, status, cases[key].GPUs + 1, names}
		}
		for _, key := range slices.Sorted(maps.Keys(cases)) {
			if c := cases[key]; c.Status != Covered || len(cases) == 1 {
				d.Alerts = append(d.Alerts, c)
			}
		}
	}
	for _, e := range d.found {
		known, ok := knownExporters[e.source.Name]
		for _, field := range slices.Sorted(maps.Keys(e.lacked)) {
			if ok {
				e.Where, e.Enable = known.where, slices.Compact(append(e.Enable, known.line(field)))
			}
		}
	}
	for _, fix := range labelFixes {
		if n := len(lacking[fix[0]]); n > 0 {
			d.report(fix[1], "Some alerts lack the %s on %s.", fix[0], cliutil.Plural(n, "GPU"))
		}
	}
}

var labelFixes = [][2]string{
	{"rack label", "Add the label rack to the exporter's targets, or name another label with --gpu.rack-labels."},
	{lackWorkload, "Run dcgm-exporter with --kubernetes or --hpc-job-mapping-dir. A cluster without jobs looks the same."},
}

// knownExporters describe the built-in sources. line returns the configuration that enables a field.
var knownExporters = map[string]struct {
	where string
	line  func(field string) string
}{
	"dcgm": {"Add to the counters file of dcgm-exporter (--collectors)", dcgmLine},
	"amd": {
		"Add to GPUConfig.Fields in the config.json of device-metrics-exporter",
		func(field string) string { return fmt.Sprintf("%q,", strings.ToUpper(field)) },
	},
	"nvidia-smi": {
		"XIDs and energy need the NVML backend of nvidia_gpu_exporter. For other fields, pass",
		func(string) string { return "--query-field-names=AUTO" },
	},
}

var dcgmCounter = regexp.MustCompile(`TOTAL_|_(TOTAL|VIOLATION|COUNTER|ROWS)$`)

func dcgmLine(field string) string {
	kind := "gauge"
	if dcgmCounter.MatchString(field) {
		kind = "counter"
	}
	help := strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(field, "DCGM_FI_DEV_"), "_", " "))
	return fmt.Sprintf("%s, %s, %s", field, kind, help)
}
