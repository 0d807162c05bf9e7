package ruler

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/usage"
)

// Needs returns what the GPU model, Varve's pages and a tenant's rules read or write. The model counts even where it is
// not recorded, because it can be computed later. After an error, the result is valid but may be incomplete.
func (r *Ruler) Needs(ctx context.Context, tenant string) (needs []usage.Need, incomplete error) {
	gpuModel, err := r.doctorModel()
	if err != nil {
		return nil, err
	}
	add := func(by string, selectors ...[]*labels.Matcher) {
		for _, selector := range selectors {
			needs = append(needs, usage.Need{By: by, Selector: selector})
		}
	}
	groups, incomplete := r.allGroups(ctx, tenant)

	specs := []*gpu.Spec{gpuModel.Spec(nil, nil), gpuModel.Spec(nil, r.source.exporters(tenant))}
	for _, g := range groups {
		if g.Sources != "" {
			specs = append(specs, gpuModel.Spec(nil, gpu.SplitSources(g.Sources)))
		}
	}
	for _, spec := range slices.Compact(specs) {
		for _, name := range spec.InputMetrics() {
			add("model", rules.Named(name))
		}
	}
	add("model", rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, series.ModelPrefix+".*")})
	for _, name := range gpu.PageMetrics() {
		add("pages", rules.Named(name))
	}

	for _, g := range groups {
		for _, rule := range g.Rules {
			selectors, err := rule.selectors()
			incomplete = errors.Join(incomplete, err)
			by := "rule " + rule.Name
			if g.File == gpu.File && g.Name == gpu.GroupName {
				by = "model"
			}
			add(by, selectors...)
		}
	}
	return needs, incomplete
}

// allGroups returns the tenant's groups as this process and each ruler know them, with duplicates. Unlike
// clusterStatus, it includes those that are inactive, or were stored a moment ago.
func (r *Ruler) allGroups(ctx context.Context, tenant string) (groups []*groupStatus, _ error) {
	syncErr := r.source.sync(ctx, tenant)
	local, errs := r.source.groups(tenant)
	errs = append(errs, syncErr)
	for _, g := range local {
		groups = append(groups, newGroupStatus(rules.NewEvaluator(g, rules.Env{}), time.Time{}, 0, nil))
	}
	if r.opts.Peers == nil {
		return groups, errors.Join(errs...)
	}

	responses, err := r.opts.Peers(ctx, tenant)
	if err == nil && len(responses) == 0 && !r.cfg.Evaluates {
		err = errors.New("no ruler is running") // Only rulers are sure to have --rules.dir.
	}
	for _, response := range responses {
		groups = append(groups, statusFromProto(response).Groups...)
		for _, warning := range response.Warnings {
			if strings.HasPrefix(warning, notLoaded) {
				errs = append(errs, errors.New(warning))
			}
		}
	}
	return groups, errors.Join(append(errs, err)...)
}

// unusedModelFiles returns the sources and the rules that a tenant adds to the GPU model, if this ruler has no model
// whose status would show them. They form a group that is evaluated and inactive, which only allGroups keeps.
func (r *Ruler) unusedModelFiles(tenant string) []*groupStatus {
	groups, _ := r.source.groups(tenant) // localStatus reports the errors.
	_, overrides := splitOverrides(groups)
	sources := r.source.exporters(tenant)
	if len(overrides)+len(sources) == 0 || len(r.defineModel(tenant, overrides)) > 0 {
		return nil
	}
	status := &groupStatus{Inactive: true, LastEvaluation: r.opts.Now(), Sources: gpu.JoinSources(sources)}
	for _, g := range overrides {
		unevaluated := newGroupStatus(rules.NewEvaluator(g, rules.Env{}), time.Time{}, 0, nil)
		status.Rules = append(status.Rules, unevaluated.Rules...)
	}
	return []*groupStatus{status}
}

// selectors returns what a rule reads and writes. Relabeling that drops its results would make it fail.
func (r *ruleStatus) selectors() ([][]*labels.Matcher, error) {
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
