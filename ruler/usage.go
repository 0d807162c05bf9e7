package ruler

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler/live"
)

// Needs returns what the GPU model, Varve's pages and a tenant's rules read or write. The model counts even where it is
// not recorded, because it can be computed later. After an error, the result is valid but may be incomplete.
func (r *Ruler) Needs(ctx context.Context, tenant string) (needs []usage.Need, incomplete error) {
	all, incomplete := r.allGroups(ctx, tenant)
	var sources []string
	for _, g := range all {
		sources = append(sources, g.Sources)
	}
	needs, err := r.Model.Needs(tenant, sources)
	if err != nil {
		return nil, err
	}
	for _, g := range all {
		for _, rule := range g.Rules {
			selectors, err := selectorsOf(rule)
			incomplete = errors.Join(incomplete, err)
			by := "rule " + rule.Name
			if g.File == gpu.File && g.Name == gpu.GroupName {
				by = "model"
			}
			for _, selector := range selectors {
				needs = append(needs, usage.Need{By: by, Selector: selector})
			}
		}
	}
	return needs, incomplete
}

// allGroups returns the tenant's groups as this process and each ruler know them, with duplicates. Unlike
// ClusterStatus, it includes those that are inactive, or were stored a moment ago.
func (r *Ruler) allGroups(ctx context.Context, tenant string) (groups []*live.Status, _ error) {
	syncErr := r.Groups.Sync(ctx, tenant)
	local, errs := r.Groups.Groups(tenant)
	errs = append(errs, syncErr)
	for _, g := range local {
		groups = append(groups, live.Unevaluated(g))
	}
	if r.opts.Peers == nil {
		return groups, errors.Join(errs...)
	}

	responses, err := r.opts.Peers(ctx, tenant)
	if err == nil && len(responses) == 0 && !r.Host.Evaluates {
		err = errors.New("no ruler is running") // Only rulers are sure to have --rules.dir.
	}
	for _, response := range responses {
		status := statusFromProto(response)
		groups = append(groups, status.Groups...)
		for _, warning := range status.warnings {
			if warning.kind == clusterpb.WarningKind_NOT_LOADED {
				errs = append(errs, errors.New(warning.text))
			}
		}
	}
	return groups, errors.Join(append(errs, err)...)
}

// unusedModelFiles returns the sources and the rules that a tenant adds to the GPU model, if this ruler has no model
// whose status would show them. They form a group that is evaluated and inactive, which only allGroups keeps.
func (r *Ruler) unusedModelFiles(tenant string) []*live.Status {
	files := r.Model.Files(tenant) // localStatus reports the errors.
	if len(files.Overrides)+len(files.Sources) == 0 || len(r.Model.Define(files)) > 0 {
		return nil
	}
	status := &live.Status{Inactive: true, LastEvaluation: r.Host.Now(), Sources: gpu.JoinSources(files.Sources)}
	for _, g := range files.Overrides {
		status.Rules = append(status.Rules, live.Unevaluated(g).Rules...)
	}
	return []*live.Status{status}
}

// selectorsOf returns what a rule reads and writes. Relabeling that drops its results would make it fail.
func selectorsOf(r *live.RuleStatus) ([][]*labels.Matcher, error) {
	expr, err := promparser.Parser{}.ParseExpr(r.Query)
	if err != nil {
		return nil, fmt.Errorf("rule %s: %w", r.Name, err)
	}
	selectors := usage.AppendSelectors(nil, expr)
	if r.Type == "recording" {
		return append(selectors, rules.Named(r.Name)), nil
	}
	addTemplate := func(l labels.Label) { selectors = append(selectors, templateSelectors(l.Value)...) }
	r.Labels.Range(addTemplate)
	r.Annotations.Range(addTemplate)
	return selectors, nil
}

var (
	stringLiteral = regexp.MustCompile("`[^`]*`" + `|"(\\.|[^"\\])*"`)
	metricName    = regexp.MustCompile(`[a-zA-Z_:][\w:]*`)
)

// templateSelectors returns what the template of an alert may query. Those queries run only while the alert is active,
// so the record of reads may not have them. They are often assembled from pieces, as in printf "up{%s}", so any word
// may be a metric.
func templateSelectors(text string) (selectors [][]*labels.Matcher) {
	if !strings.Contains(text, "{{") || !strings.Contains(text, "query") {
		return nil
	}
	for _, word := range metricName.FindAllString(text, -1) {
		selectors = append(selectors, rules.Named(word))
	}
	parser := promparser.Parser{Limiter: &promparser.Limiter{}}
	for _, literal := range stringLiteral.FindAllString(text, -1) {
		unquoted, _ := strconv.Unquote(literal) // After an error it is empty, which is no expression.
		if expr, err := parser.ParseExpr(unquoted); err == nil {
			selectors = usage.AppendSelectors(selectors, expr)
		}
	}
	return selectors
}
