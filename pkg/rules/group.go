// Package rules evaluates groups of Prometheus recording and alerting rules. It performs no I/O of its own.
//
// Unlike Prometheus' rules package, it evaluates a group over a range of steps, with one range query per rule. Live
// evaluation is the case of a single step, so recomputation and backtests share its code and its results. The
// state of alerts is plain data that can be saved and restored.
package rules

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql/parser"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// Group is a list of rules that are evaluated in order. It is immutable.
type Group struct {
	// File includes the group's PrometheusRule or mimirtool namespace, if any, as in "cluster.yml:monitoring/gpus".
	File, Name string
	// Interval separates the steps, whose timestamps are multiples of it.
	Interval time.Duration
	// Offset is how long after its timestamp a step is evaluated, so that its samples can arrive.
	Offset time.Duration
	// Limit is the most series or alerts that a rule may produce at one step. Zero means no limit.
	Limit int
	Rules []*Rule
	// Exclusive is set if nobody else can write the series that the rules record, so there is no need to check.
	Exclusive bool
	// Bytes is the approximate memory of the parsed rules.
	Bytes int64
}

// Rule is a recording or alerting rule. It is immutable.
type Rule struct {
	Name     string
	Expr     parser.Expr
	Alerting bool
	// Labels include those of the group. For alerting rules, their values and the annotations are templates.
	Labels, Annotations labels.Labels
	For, KeepFiringFor  time.Duration

	// Inputs select the series that the rule reads, and Output those that it records. Output is nil for an alert,
	// and otherwise starts with the matcher for the metric name.
	Inputs []Selector
	Output Selector
	// BuiltIn exempts a rule that ships with Varve from the limits on templates, alerts and results.
	BuiltIn bool
	// Lookback replaces the lookback delta of Expr, unless it is zero.
	Lookback time.Duration

	metered map[string]string // Each template, by its text, rewritten to limit its cost; see instrumentTemplates.
	// Parse sets these, so that loops which serve all tenants need not print or hash a rule.
	text   string
	digest [sha256.Size]byte
}

// Text returns the expression in PromQL.
func (r *Rule) Text() string {
	if r.text == "" {
		return r.Expr.String()
	}
	return r.text
}

// limited reports whether a tenant has written the rule, so that its results count toward a Quota.
func (r *Rule) limited() bool { return !r.BuiltIn }

// Defaults are the settings of groups that do not specify them.
type Defaults struct{ Interval, Offset time.Duration }

// MinInterval is the shortest interval that a group may have.
const MinInterval = time.Second

const (
	// MaxBytes limits the approximate memory of the groups of a file.
	MaxBytes = 128 << 20
	// maxNameBytes limits the names of groups and rules. Prometheus' validation copies them for each label and error.
	maxNameBytes = 1024
	// maxErrors limits the errors that Parse reports. Finding the position of each takes a pass over the file.
	maxErrors = 10
)

// Parse parses a rule file of Prometheus or mimirtool, or a file of PrometheusRule objects. Its errors are of kind
// series.Invalid, and name the file, the object and the line. The limits of a query's text apply to all of its
// expressions together.
func Parse(file string, content []byte, defaults Defaults) ([]*Group, error) {
	documents, err := parseYAML(content)
	if err != nil {
		return nil, series.Errorf(series.Invalid, "%s: %w", file, err)
	}
	sections, err := findSections(file, documents)
	if err != nil {
		return nil, series.Errorf(series.Invalid, "%s: %w", file, err)
	}
	p := fileParser{defaults: defaults, limiter: promparser.Limiter{MaxBytes: MaxBytes}}
	var groups []*Group
	for _, s := range sections {
		parsed, errs := p.parse(s)
		if len(errs) > 0 {
			for i, err := range errs {
				errs[i] = fmt.Errorf("%s: %w", s.name, err)
			}
			return nil, series.Errorf(series.Invalid, "%w", errors.Join(errs...))
		}
		groups = append(groups, parsed...)
	}
	return groups, nil
}

// fileParser parses the sections of a file, which share its limits.
type fileParser struct {
	defaults                      Defaults
	limiter                       promparser.Limiter
	templateBytes, inheritedBytes int
}

// parse takes the steps of rulefmt.Parse on a node instead of text, so that positions are those in the whole file.
func (p *fileParser) parse(s section) ([]*Group, []error) {
	var (
		specs   rulefmt.RuleGroups
		outline struct{ Groups []groupOutline }
		// Validate takes an unexported type, to which this struct is assignable because its field and tag are the same.
		nodes struct {
			Groups []rulefmt.RuleGroupNode `yaml:"groups"`
		}
	)
	for _, view := range []any{&specs, &outline, &nodes} {
		if err := s.node.Decode(view); err != nil {
			return nil, []error{withPosition(s.node, err)}
		}
	}
	if err := checkFields(s.node); err != nil {
		return nil, []error{err}
	}
	if err := p.checkSizes(outline.Groups); err != nil {
		return nil, []error{err}
	}
	if errs := specs.Validate(nodes, model.UTF8Validation, promparser.Parser{Limiter: &p.limiter}); len(errs) > 0 {
		errs = errs[:min(len(errs), maxErrors)]
		for i, err := range errs {
			errs[i] = withPosition(s.node, err)
		}
		return nil, errs
	}
	var groups []*Group
	for i, spec := range specs.Groups {
		g, err := newGroup(s.name, spec, outline.Groups[i], p.defaults)
		if err != nil {
			return nil, []error{err}
		}
		groups = append(groups, g)
	}
	return groups, nil
}

// checkFields rejects unknown fields. It allows those of other rulers that groupOutline has.
func checkFields(node *yaml.Node) error {
	var file struct{ Groups []yaml.Node }
	if err := node.Decode(&file); err != nil {
		return err
	}
	for _, g := range file.Groups {
		err := allowFields(&g, "name", "interval", "query_offset", "limit", "labels", "rules",
			"evaluation_delay", "source_tenants", "align_evaluation_time_on_interval", "partial_response_strategy")
		if err != nil {
			return err
		}
		var group struct{ Rules []yaml.Node }
		if err := g.Decode(&group); err != nil {
			return err
		}
		for _, r := range group.Rules {
			err := allowFields(&r, "record", "alert", "expr", "for", "keep_firing_for", "labels", "annotations")
			if err != nil {
				return err
			}
		}
	}
	return allowFields(node, "groups", "namespace")
}

// groupOutline holds what Varve checks in addition to Prometheus' parser. The nodes give errors their positions.
type groupOutline struct {
	Name     string
	Interval yaml.Node
	Limit    input.Int // Decoding it checks how the number is written.
	Labels   map[string]string
	Rules    []ruleOutline

	// These are Mimir's. EvaluationDelay is its former name for query_offset.
	EvaluationDelay yaml.Node `yaml:"evaluation_delay"`
	SourceTenants   []string  `yaml:"source_tenants"`
	// These have no effect, because steps are always aligned, and rules never accept a partial response.
	Align           bool   `yaml:"align_evaluation_time_on_interval"`
	PartialResponse string `yaml:"partial_response_strategy"`
}

type ruleOutline struct {
	Record              string
	Alert, Expr         yaml.Node
	Labels, Annotations map[string]string
}

// alertName returns the rule's name, even if it is a YAML alias, or "" for a recording rule.
func (r *ruleOutline) alertName() string { return cmp.Or(r.Alert.Alias, &r.Alert).Value }

// checkSizes rejects names, templates and inherited labels that are too large to be parsed safely.
func (p *fileParser) checkSizes(groups []groupOutline) error {
	for _, g := range groups {
		if len(g.Name) > maxNameBytes {
			return fmt.Errorf("group %.80q: name is longer than %d bytes", g.Name, maxNameBytes)
		}
		for i, r := range g.Rules {
			if len(r.Record)+len(r.alertName()) > maxNameBytes {
				return fmt.Errorf("group %q, rule %d: name is longer than %d bytes", g.Name, i+1, maxNameBytes)
			}
			if r.Alert.IsZero() {
				continue
			}
			if err := p.checkTemplates(g, r); err != nil {
				return err
			}
		}
		for name, value := range g.Labels {
			p.inheritedBytes += len(g.Rules) * (len(name) + len(value) + nodeBytes)
		}
	}
	if p.inheritedBytes > maxExpandedBytes {
		return fmt.Errorf("labels of groups take more than %d bytes once each rule has them", maxExpandedBytes)
	}
	return nil
}

// checkTemplates limits the labels and annotations of an alerting rule, and their total in the file so far.
func (p *fileParser) checkTemplates(g groupOutline, r ruleOutline) error {
	for _, texts := range []map[string]string{g.Labels, r.Labels, r.Annotations} {
		for name, text := range texts {
			p.templateBytes += len(name) + len(text) + templateOverhead
			if p.templateBytes > maxFileTemplateBytes {
				return fmt.Errorf("group %q: the labels and annotations of all alerts exceed the limit of %d bytes",
					g.Name, maxFileTemplateBytes)
			}
			if len(text) > maxTemplateBytes && isTemplate(text) {
				return fmt.Errorf("%d:%d: group %q: rule %q: template %q exceeds the limit of %d bytes",
					r.Alert.Line, r.Alert.Column, g.Name, r.alertName(), name, maxTemplateBytes)
			}
		}
	}
	return nil
}

var hasPosition = regexp.MustCompile(`^(yaml: |[1-9]\d*:\d+: )`)

// withPosition adds the line and column of the rule or group to those errors of Prometheus' parser that have none.
// It finds the culprit by what the error names, or else by decoding each node until one fails with the same message.
func withPosition(document *yaml.Node, err error) error {
	var file struct{ Groups []yaml.Node }
	if hasPosition.MatchString(err.Error()) || document.Decode(&file) != nil {
		return err
	}
	text := strings.ReplaceAll(err.Error(), "0:0: ", "")
	seen := map[string]bool{}
	at := func(n yaml.Node) error { return fmt.Errorf("%d:%d: %s", n.Line, n.Column, text) }
	causes := func(n yaml.Node, spec any) bool { return fmt.Sprint(n.Decode(spec)) == text }
	invalid, _ := errors.AsType[*rulefmt.Error](err)
	for _, node := range file.Groups {
		var g struct {
			Name  string
			Rules []yaml.Node
		}
		_ = node.Decode(&g) // Such errors have positions.
		for i, rule := range g.Rules {
			namedByError := invalid != nil && invalid.Group == g.Name && invalid.Rule == i+1
			if namedByError || causes(rule, new(rulefmt.Rule)) {
				return at(rule)
			}
		}
		// rulefmt has no types for these two errors, so they are recognized by their text.
		unnamed := g.Name == "" && strings.HasPrefix(text, "Groupname")
		duplicate := seen[g.Name] && strings.HasPrefix(text, `groupname: "`+g.Name+`"`)
		if causes(node, new(rulefmt.RuleGroup)) || unnamed || duplicate {
			return at(node)
		}
		seen[g.Name] = true
	}
	return err
}

func newGroup(file string, spec rulefmt.RuleGroup, nodes groupOutline, defaults Defaults) (*Group, error) {
	errorAt := func(n yaml.Node, format string, args ...any) error {
		return fmt.Errorf("%d:%d: group %q: %w", n.Line, n.Column, spec.Name, fmt.Errorf(format, args...))
	}
	g := &Group{
		File: file, Name: spec.Name, Limit: spec.Limit,
		Interval: cmp.Or(time.Duration(spec.Interval), defaults.Interval), Offset: defaults.Offset,
	}
	if len(nodes.SourceTenants) > 0 {
		return g, fmt.Errorf("group %q: source_tenants is not supported, because rules read only their own tenant", g.Name)
	}
	var delay *model.Duration
	if err := nodes.EvaluationDelay.Decode(&delay); err != nil {
		return g, errorAt(nodes.EvaluationDelay, "evaluation_delay: %w", err)
	}
	if delay != nil && spec.QueryOffset != nil && *delay != *spec.QueryOffset {
		return g, errorAt(nodes.EvaluationDelay, "evaluation_delay and query_offset differ; keep only query_offset")
	}
	if offset := cmp.Or(spec.QueryOffset, delay); offset != nil {
		g.Offset = time.Duration(*offset)
	}
	if g.Interval < MinInterval {
		return g, errorAt(nodes.Interval, "interval must be at least %s, got %s", MinInterval, g.Interval)
	}
	// Validate has applied the limits to the whole file. This limiter is here to measure the group for g.Bytes.
	var limiter promparser.Limiter
	for i, s := range spec.Rules {
		expr, err := promparser.Parser{Limiter: &limiter}.ParseExpr(s.Expr)
		if err != nil {
			return g, err
		}
		r, err := newRule(s, expr, spec.Labels)
		if err != nil {
			return g, errorAt(nodes.Rules[i].Expr, "rule %q: %w", s.Record+s.Alert, err)
		}
		g.Rules = append(g.Rules, r)
		for _, source := range r.metered {
			g.Bytes += int64(len(source))
		}
		// A running group keeps copies of some of this text, such as the labels in the keys of its rules.
		g.Bytes += int64(len(r.text) + 2*(budget.LabelsSize(r.Labels)+budget.LabelsSize(r.Annotations)))
	}
	g.Bytes += limiter.Bytes()
	return g, nil
}

// newRule converts a rule that has passed Prometheus' validation, and thus sets either Record or Alert.
func newRule(spec rulefmt.Rule, expr parser.Expr, groupLabels map[string]string) (*Rule, error) {
	if t := expr.Type(); t != parser.ValueTypeVector && t != parser.ValueTypeScalar {
		return nil, fmt.Errorf("expression must return an instant vector or a scalar, not a %s", parser.DocumentedType(t))
	}
	merged := map[string]string{}
	maps.Copy(merged, groupLabels)
	maps.Copy(merged, spec.Labels)
	r := &Rule{
		Name:          spec.Record + spec.Alert,
		Expr:          expr,
		text:          expr.String(),
		Alerting:      spec.Alert != "",
		Labels:        LabelsFromMap(merged),
		Annotations:   LabelsFromMap(spec.Annotations),
		For:           time.Duration(spec.For),
		KeepFiringFor: time.Duration(spec.KeepFiringFor),
	}
	for _, matchers := range parser.ExtractSelectors(expr) {
		r.Inputs = append(r.Inputs, matchers)
	}

	if r.Alerting {
		metered, err := instrumentTemplates(r)
		if err != nil {
			return nil, err
		}
		r.metered = metered
	} else {
		r.Output = Named(r.Name)
		r.Labels.Range(func(l labels.Label) {
			r.Output = append(r.Output, labels.MustNewMatcher(labels.MatchEqual, l.Name, l.Value))
		})
	}
	r.digest = sha256.Sum256(fmt.Appendf(nil, "%q %q %t %s %s %s %s",
		r.Name, r.text, r.Alerting, r.Labels, r.Annotations, r.For, r.KeepFiringFor))
	return r, nil
}

// Fingerprint is a hash that is equal for groups that give the same results.
func (g *Group) Fingerprint() string {
	h := sha256.New()
	fmt.Fprintf(h, "%s %s %d", g.Interval, g.Offset, g.Limit)
	for _, r := range g.Rules {
		h.Write(r.digest[:])
	}
	return fmt.Sprintf("%x", h.Sum(nil))
}

// MetricVersions returns, for each metric that g records, the fingerprint of g with only the rules that record it.
func (g *Group) MetricVersions() map[string]string {
	byMetric := map[string][]*Rule{}
	for _, r := range g.Recording().Rules {
		byMetric[r.Name] = append(byMetric[r.Name], r)
	}
	versions := map[string]string{}
	part := *g
	for metric, list := range byMetric {
		part.Rules = list
		versions[metric] = part.Fingerprint()
	}
	return versions
}

// Recording returns a copy of g without its alerting rules.
func (g *Group) Recording() *Group {
	clone := *g
	clone.Rules = slices.DeleteFunc(slices.Clone(g.Rules), func(r *Rule) bool { return r.Alerting })
	return &clone
}

// Reads reports whether r may read series that o records.
func (r *Rule) Reads(o *Rule) bool {
	return o.Output != nil && r.ReadsSeries(o.Output)
}

// ReadsSeries reports whether r may read series that s selects.
func (r *Rule) ReadsSeries(s Selector) bool { return slices.ContainsFunc(r.Inputs, s.Overlaps) }

// rangeDependent matches the PromQL whose result depends on the bounds of a range query. A match inside a string only
// costs time.
var rangeDependent = regexp.MustCompile(`\b(start|end|step|range)\(\)`)

// sequential reports whether evaluating the rules over a range could differ from evaluating them step by step.
func sequential(rules []*Rule) bool {
	for i, r := range rules {
		// A rule that reads itself or a later rule needs that rule's result of the previous step.
		if rangeDependent.MatchString(r.Text()) || slices.ContainsFunc(rules[i:], r.Reads) {
			return true
		}
	}
	return false
}
