package ruler

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// These types have the JSON form of Prometheus' API, with additions.

type groupStatus struct {
	Name           string        `json:"name"`
	File           string        `json:"file"`
	Rules          []*ruleStatus `json:"rules"`
	Interval       float64       `json:"interval"`
	Limit          int           `json:"limit"`
	EvaluationTime float64       `json:"evaluationTime"`
	LastEvaluation time.Time     `json:"lastEvaluation"`
	// Gaps are the time ranges that have yet to be recomputed.
	Gaps []string `json:"gaps,omitempty"`
	// Quarantine says why the group is quarantined, if it is.
	Quarantine string `json:"quarantine,omitempty"`
	// Inactive is set for the GPU model of a tenant without GPUs. Such a group is not listed.
	Inactive bool `json:"inactive,omitempty"`
	// Sources holds the tenant's source files for the GPU model.
	Sources string `json:"sources,omitempty"`

	warning string // For the response as a whole.
}

type ruleStatus struct {
	Type           string        `json:"type"`
	Name           string        `json:"name"`
	Query          string        `json:"query"`
	Labels         labels.Labels `json:"labels"`
	Health         string        `json:"health"`
	LastError      string        `json:"lastError,omitempty"`
	EvaluationTime float64       `json:"evaluationTime"`
	LastEvaluation time.Time     `json:"lastEvaluation"`

	// Alerting rules only.
	State         string         `json:"state,omitempty"`
	Duration      *float64       `json:"duration,omitempty"`
	KeepFiringFor *float64       `json:"keepFiringFor,omitempty"`
	Annotations   *labels.Labels `json:"annotations,omitempty"`
	Alerts        []*alertStatus `json:"alerts,omitzero"`
}

type alertStatus struct {
	Labels          labels.Labels `json:"labels"`
	Annotations     labels.Labels `json:"annotations"`
	State           string        `json:"state"`
	ActiveAt        time.Time     `json:"activeAt"`
	KeepFiringSince time.Time     `json:"keepFiringSince,omitzero"`
	Value           rules.Value   `json:"value"`
}

// newGroupStatus describes a group that was last evaluated at the given time, or never if that is zero.
func newGroupStatus(e *rules.Evaluator, at time.Time, seconds float64, quarantine error) *groupStatus {
	g := &groupStatus{
		Name: e.Group.Name, File: e.Group.File, Rules: []*ruleStatus{}, Interval: e.Group.Interval.Seconds(),
		Limit: e.Group.Limit, EvaluationTime: seconds, LastEvaluation: at,
	}
	if quarantine != nil {
		g.Quarantine = quarantine.Error()
		g.warning = quarantine.Error()
	}
	for _, s := range e.States {
		r := &ruleStatus{
			Type: "recording", Name: s.Rule.Name, Query: s.Rule.Text(), Labels: s.Rule.Labels,
			Health: "ok", EvaluationTime: s.Duration.Seconds(), LastEvaluation: at,
		}
		if !s.Ran {
			r.Health = "unknown"
			r.LastEvaluation = time.Time{}
		} else if s.Err != nil {
			r.Health = "err"
			r.LastError = s.Err.Error()
		}
		g.Rules = append(g.Rules, r)
		if s.Rule.Alerting {
			r.addAlerts(s)
		}
	}
	return g
}

func (r *ruleStatus) addAlerts(s *rules.State) {
	r.Type = "alerting"
	r.State = "inactive"
	r.Annotations = &s.Rule.Annotations
	r.Alerts = []*alertStatus{}
	r.Duration = new(s.Rule.For.Seconds())
	r.KeepFiringFor = new(s.Rule.KeepFiringFor.Seconds())
	if r.Health == "unknown" {
		r.State = "unknown"
	}
	for _, a := range s.Alerts {
		if a.ResolvedAt != 0 {
			continue
		}
		status := &alertStatus{
			Labels: a.Labels, Annotations: a.Annotations, State: a.State(), ActiveAt: time.UnixMilli(a.ActiveAt).UTC(),
			Value: a.Value,
		}
		if a.KeepFiringSince != 0 {
			status.KeepFiringSince = time.UnixMilli(a.KeepFiringSince).UTC()
		}
		r.Alerts = append(r.Alerts, status)
		if r.State != "firing" {
			r.State = status.State
		}
	}
	slices.SortFunc(r.Alerts, func(a, b *alertStatus) int { return labels.Compare(a.Labels, b.Labels) })
}

// tenantStatus is what one process knows about a tenant's groups.
type tenantStatus struct {
	Groups        []*groupStatus
	Warnings      []string
	Alertmanagers []string

	incomplete bool // Some ruler has not answered.
	// starting has the GPU model while Groups omits it only because it has not been evaluated yet, as after a restart.
	starting []*groupStatus
}

// alertingRules returns the alerting rules of all groups, including those that are starting.
func (s tenantStatus) alertingRules() (alerting []*ruleStatus) {
	for _, g := range slices.Concat(s.Groups, s.starting) {
		for _, rule := range g.Rules {
			if rule.Type == "alerting" {
				alerting = append(alerting, rule)
			}
		}
	}
	return alerting
}

// Warnings of the rules and alerts APIs. The UI and the doctor recognize them by their text.
const (
	NoAlertmanager = "alerts are firing, but nobody is notified: set --alertmanager.url"
	NoDelivery     = "alerts reach no Alertmanager, so nobody is notified: check --alertmanager.url and the rulers' logs"
)

// notLoaded starts each warning that some rules or sources may be missing. Ruler.allGroups recognizes it.
const notLoaded = "not loaded: "

// localStatus lists all groups of a tenant. Those that this ruler has not evaluated have an unknown state.
func (r *Ruler) localStatus(tenant string) (s tenantStatus) {
	definitions, errs := r.definitionsOf(tenant)
	for _, err := range errs {
		s.Warnings = append(s.Warnings, notLoaded+err.Error())
	}
	s.Alertmanagers = r.sender.urls()
	for _, d := range definitions {
		g := d.group
		s.Warnings = append(s.Warnings, r.model.Clashes(g)...)
		r.mu.Lock()
		run := r.runners[groupID(tenant, g.File, g.Name)]
		r.mu.Unlock()
		if run == nil || run.status.Load() == nil {
			status := newGroupStatus(rules.NewEvaluator(g, rules.Env{}), time.Time{}, 0, nil)
			d.kind.describe(status)
			s.Groups = append(s.Groups, s.reportOverrun(run, status))
			continue
		}
		status := s.reportOverrun(run, run.status.Load())
		if status.warning != "" {
			s.Warnings = append(s.Warnings, fmt.Sprintf("%s: %q: %s", g.File, g.Name, status.warning))
		}
		isFiring := func(rule *ruleStatus) bool { return rule.State == "firing" }
		if len(r.cfg.AlertmanagerURLs) == 0 && slices.ContainsFunc(status.Rules, isFiring) {
			s.Warnings = append(s.Warnings, NoAlertmanager)
		}
		isAlerting := func(rule *rules.Rule) bool { return rule.Alerting }
		if r.sender.failing() && slices.ContainsFunc(g.Rules, isAlerting) {
			s.Warnings = append(s.Warnings, NoDelivery)
		}
		s.Groups = append(s.Groups, status)
	}
	return s
}

// clusterStatus merges the states of all rulers. Each group appears once, as of its latest evaluation.
func (r *Ruler) clusterStatus(ctx context.Context, tenant string) (s tenantStatus) {
	var parts []tenantStatus
	if r.opts.Peers != nil {
		responses, err := r.opts.Peers(ctx, tenant)
		for _, response := range responses {
			parts = append(parts, statusFromProto(response))
		}
		if err != nil {
			s.incomplete = true
			s.Warnings = append(s.Warnings, fmt.Sprint("failed to get the state of some rulers: ", err))
		}
	}
	if len(parts) == 0 && !r.cfg.Evaluates {
		s.Warnings = append(s.Warnings, "no ruler is running")
		if err := r.source.sync(ctx, tenant); err != nil {
			s.Warnings = append(s.Warnings, err.Error())
		}
	}
	if len(parts) == 0 || r.cfg.Evaluates {
		parts = append(parts, r.localStatus(tenant))
	}

	for _, p := range parts {
		s.Groups = append(s.Groups, p.Groups...)
		s.Warnings = append(s.Warnings, p.Warnings...)
		s.Alertmanagers = append(s.Alertmanagers, p.Alertmanagers...)
	}
	// The latest evaluation of each group sorts first, and is thus the one that CompactFunc keeps.
	slices.SortFunc(s.Groups, func(a, b *groupStatus) int {
		return cmp.Or(cmp.Compare(a.File, b.File), cmp.Compare(a.Name, b.Name), b.LastEvaluation.Compare(a.LastEvaluation))
	})
	s.Groups = slices.CompactFunc(s.Groups, func(a, b *groupStatus) bool { return a.File == b.File && a.Name == b.Name })
	for _, g := range s.Groups {
		if g.Inactive && g.LastEvaluation.IsZero() && !s.incomplete {
			s.starting = append(s.starting, g)
		}
	}
	// Omit the GPU model of a tenant without GPUs. But modelKind.describe also marks a model as Inactive where it has
	// not been evaluated. If a ruler did not answer, it may be running that model, which is then listed as unknown.
	s.Groups = slices.DeleteFunc(s.Groups, func(g *groupStatus) bool {
		mayRunElsewhere := s.incomplete && g.LastEvaluation.IsZero()
		return g.Inactive && !mayRunElsewhere
	})
	if slices.ContainsFunc(s.Groups, func(g *groupStatus) bool { return g.LastEvaluation.IsZero() }) {
		s.Warnings = append(s.Warnings, "the state of some groups is unknown, so alerts may be missing")
	}
	slices.Sort(s.Warnings)
	slices.Sort(s.Alertmanagers)
	s.Warnings = slices.Compact(s.Warnings)
	s.Alertmanagers = slices.Compact(s.Alertmanagers)
	return s
}

// serveRules serves /api/v1/rules with the parameters of Prometheus.
func (r *Ruler) serveRules(w http.ResponseWriter, req *http.Request, tenant string) error {
	params := req.URL.Query()
	filter, err := newRuleFilter(params)
	if err != nil {
		return err
	}
	limit, err := strconv.Atoi(cmp.Or(params.Get("group_limit"), "0"))
	paginated := params.Has("group_limit") || params.Has("group_next_token")
	if err != nil || (paginated && limit <= 0) {
		return invalid("group_limit must be a positive integer, got %q", params.Get("group_limit"))
	}
	status := r.clusterStatus(req.Context(), tenant)
	gaps, notes, err := r.gapsAndNotes(req.Context(), tenant)
	if err != nil {
		status.Warnings = append(status.Warnings, fmt.Sprint("failed to list gaps: ", err))
	}

	result := struct {
		Groups []*groupStatus `json:"groups"`
		Next   string         `json:"groupNextToken,omitempty"`
		// Problems are those of the GPU model and of senders.
		Problems []gpu.Problem `json:"problems,omitempty"`
	}{Groups: []*groupStatus{}, Problems: modelProblems(tenant, notes)}
	skipTo := params.Get("group_next_token")
	for _, g := range status.Groups {
		token := pageToken(g)
		if token == skipTo {
			skipTo = ""
		}
		g = filter.apply(g)
		if g == nil || skipTo != "" {
			continue
		}
		if limit > 0 && len(result.Groups) == limit {
			result.Next = token
			break
		}
		id := groupID(tenant, g.File, g.Name)
		for _, gap := range gaps {
			if gap.Group == id {
				g.Gaps = append(g.Gaps, cliutil.Time(gap.MinTime)+" to "+cliutil.Time(gap.MaxTime))
			}
		}
		// A note reports steps that were not computed. Those about the GPU model are already in Problems.
		for _, n := range notes {
			if n.Group == id && id != modelID(tenant) {
				status.Warnings = append(status.Warnings, n.warning(g))
			}
		}
		result.Groups = append(result.Groups, g)
	}
	if skipTo != "" {
		return invalid("group_next_token %q names no group; have the rules changed?", skipTo)
	}
	return respond(w, result, status.Warnings)
}

// gapsAndNotes returns as much as it can read, and the first error.
func (r *Ruler) gapsAndNotes(ctx context.Context, tenant string) ([]*gap, []note, error) {
	gaps, gapsErr := r.gaps(ctx, tenant)
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	notes, notesErr := r.readNotes(ctx, tenant)
	if gapsErr != nil {
		return gaps, notes, gapsErr
	}
	return gaps, notes, notesErr
}

// pageToken returns the group_next_token of the page that starts with g, which is the hash in the group's ID.
func pageToken(g *groupStatus) string {
	// An ID has the form "<tenant>/<hash>.json".
	name := strings.TrimPrefix(groupID("", g.File, g.Name), "/")
	return strings.TrimSuffix(name, ".json")
}

// ruleFilter holds the parameters of /api/v1/rules that select rules.
type ruleFilter struct {
	params        url.Values
	kind          string
	selectors     [][]*labels.Matcher
	excludeAlerts bool
}

// maxFilterBytes limits the memory of the parsed match[] parameters, which no query budget covers.
const maxFilterBytes = 1 << 20

func newRuleFilter(params url.Values) (f ruleFilter, err error) {
	f.kind = strings.ToLower(params.Get("type"))
	if f.kind != "" && f.kind != "alert" && f.kind != "record" {
		return f, invalid("type must be alert or record, got %q", f.kind)
	}
	parser := promparser.Parser{Limiter: &promparser.Limiter{MaxBytes: maxFilterBytes}}
	if f.selectors, err = parser.ParseMetricSelectors(params["match[]"]); err != nil {
		return f, invalid("match[]: %w", err)
	}
	if f.excludeAlerts, err = strconv.ParseBool(cmp.Or(params.Get("exclude_alerts"), "false")); err != nil {
		return f, invalid("exclude_alerts must be true or false, got %q", params.Get("exclude_alerts"))
	}
	f.params = params
	return f, nil
}

// apply returns the matching rules of g, or nil if there are none.
func (f ruleFilter) apply(g *groupStatus) *groupStatus {
	allows := func(param, value string) bool { return !f.params.Has(param) || slices.Contains(f.params[param], value) }
	if !allows("file[]", g.File) || !allows("rule_group[]", g.Name) {
		return nil
	}
	filtered := *g
	filtered.Rules = nil
	for _, r := range g.Rules {
		matches := func(s []*labels.Matcher) bool { return rules.Selector(s).Matches(r.Labels) }
		otherKind := f.kind != "" && f.kind+"ing" != r.Type // The types are "alerting" and "recording".
		if otherKind || !allows("rule_name[]", r.Name) {
			continue
		}
		if len(f.selectors) > 0 && !slices.ContainsFunc(f.selectors, matches) {
			continue
		}
		if f.excludeAlerts {
			r = new(*r) // Other requests share the original.
			r.Alerts = nil
		}
		filtered.Rules = append(filtered.Rules, r)
	}
	if len(filtered.Rules) == 0 {
		return nil
	}
	return &filtered
}

func (r *Ruler) serveAlerts(w http.ResponseWriter, req *http.Request, tenant string) error {
	status := r.clusterStatus(req.Context(), tenant)
	alerts := []*alertStatus{}
	for _, g := range status.Groups {
		for _, rule := range g.Rules {
			alerts = append(alerts, rule.Alerts...)
		}
	}
	return respond(w, map[string]any{"alerts": alerts}, status.Warnings)
}

func (r *Ruler) serveAlertmanagers(w http.ResponseWriter, req *http.Request, _ string) error {
	active := []map[string]string{}
	for _, u := range r.clusterStatus(req.Context(), r.cfg.DefaultTenant).Alertmanagers {
		active = append(active, map[string]string{"url": u})
	}
	return respond(w, map[string]any{"activeAlertmanagers": active, "droppedAlertmanagers": []any{}}, nil)
}

func invalid(format string, args ...any) error { return series.Errorf(series.Invalid, format, args...) }
