package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/live"
)

// TenantStatus is what some rulers know about a tenant's groups.
type TenantStatus struct {
	Groups        []*live.Status
	Alertmanagers []string
	Incomplete    bool // Some ruler has not answered.

	warnings []warning
	// starting has the GPU model while Groups omits it only because it has not been evaluated yet, as after a restart.
	starting []*live.Status
}

// AlertingRules returns the alerting rules of all groups, including those that are starting.
func (s TenantStatus) AlertingRules() (alerting []*live.RuleStatus) {
	for _, g := range slices.Concat(s.Groups, s.starting) {
		for _, rule := range g.Rules {
			if rule.Type == "alerting" {
				alerting = append(alerting, rule)
			}
		}
	}
	return alerting
}

// localStatus lists all groups of a tenant. Those that this ruler has not evaluated have an unknown state.
func (r *Ruler) localStatus(tenant string) (s TenantStatus) {
	definitions, errs := r.definitionsOf(tenant)
	for _, err := range errs {
		s.warn(clusterpb.WarningKind_NOT_LOADED, "not loaded: "+err.Error())
	}
	s.Alertmanagers = r.Alertmanager.URLs()
	for _, d := range definitions {
		g := d.Group
		for _, clash := range r.Model.Clashes(g) {
			s.warn(clusterpb.WarningKind_OTHER, clash)
		}
		r.mu.Lock()
		run := r.runners[d.ID]
		r.mu.Unlock()
		status, overrun := d.Status(run)
		s.Groups = append(s.Groups, status)
		if overrun != nil {
			s.warnOf(g, overrun)
		}
		if status.LastEvaluation.IsZero() {
			continue
		}
		if status.Warning != nil {
			s.warnOf(g, status.Warning)
		}
		isFiring := func(rule *live.RuleStatus) bool { return rule.State == "firing" }
		if !r.Alertmanager.IsConfigured() && slices.ContainsFunc(status.Rules, isFiring) {
			s.warn(clusterpb.WarningKind_UNHEARD, alertmanager.NoAlertmanager)
		}
		isAlerting := func(rule *rules.Rule) bool { return rule.Alerting }
		if r.Alertmanager.Failing() && slices.ContainsFunc(g.Rules, isAlerting) {
			s.warn(clusterpb.WarningKind_UNHEARD, alertmanager.NoDelivery)
		}
	}
	return s
}

// ClusterStatus merges the states of all rulers. Each group appears once, as of its latest evaluation.
func (r *Ruler) ClusterStatus(ctx context.Context, tenant string) (s TenantStatus) {
	var parts []TenantStatus
	if r.opts.Peers != nil {
		responses, err := r.opts.Peers(ctx, tenant)
		for _, response := range responses {
			parts = append(parts, statusFromProto(response))
		}
		if err != nil {
			s.Incomplete = true
			s.warn(clusterpb.WarningKind_OTHER, fmt.Sprint("failed to get the state of some rulers: ", err))
		}
	}
	if len(parts) == 0 && !r.Host.Evaluates {
		s.warn(clusterpb.WarningKind_OTHER, "no ruler is running")
		if err := r.Groups.Sync(ctx, tenant); err != nil {
			s.warn(clusterpb.WarningKind_OTHER, err.Error())
		}
	}
	if len(parts) == 0 || r.Host.Evaluates {
		parts = append(parts, r.localStatus(tenant))
	}

	for _, p := range parts {
		s.Groups = append(s.Groups, p.Groups...)
		s.warnings = append(s.warnings, p.warnings...)
		s.Alertmanagers = append(s.Alertmanagers, p.Alertmanagers...)
	}
	// The latest evaluation of each group sorts first, and is thus the one that CompactFunc keeps.
	slices.SortFunc(s.Groups, func(a, b *live.Status) int {
		return cmp.Or(cmp.Compare(a.File, b.File), cmp.Compare(a.Name, b.Name), b.LastEvaluation.Compare(a.LastEvaluation))
	})
	s.Groups = slices.CompactFunc(s.Groups, func(a, b *live.Status) bool { return a.File == b.File && a.Name == b.Name })
	for _, g := range s.Groups {
		if g.Inactive && g.LastEvaluation.IsZero() && !s.Incomplete {
			s.starting = append(s.starting, g)
		}
	}
	// Omit the GPU model of a tenant without GPUs. But package live also marks a model as Inactive where it has
	// not been evaluated. If a ruler did not answer, it may be running that model, which is then listed as unknown.
	s.Groups = slices.DeleteFunc(s.Groups, func(g *live.Status) bool {
		mayRunElsewhere := s.Incomplete && g.LastEvaluation.IsZero()
		return g.Inactive && !mayRunElsewhere
	})
	if slices.ContainsFunc(s.Groups, func(g *live.Status) bool { return g.LastEvaluation.IsZero() }) {
		s.warn(clusterpb.WarningKind_OTHER, "the state of some groups is unknown, so alerts may be missing")
	}
	slices.SortFunc(s.warnings, func(a, b warning) int { return cmp.Compare(a.text, b.text) })
	slices.Sort(s.Alertmanagers)
	s.warnings = slices.CompactFunc(s.warnings, func(a, b warning) bool { return a.text == b.text })
	s.Alertmanagers = slices.Compact(s.Alertmanagers)
	return s
}

// Survey is a gpumodel.Survey.
func (r *Ruler) Survey(ctx context.Context, tenant string) (sources string, problems []gpu.Problem) {
	status := r.ClusterStatus(ctx, tenant)
	for _, g := range status.Groups {
		sources += g.Sources // Only the GPU model's group has any.
	}
	for _, w := range status.warnings {
		problems = append(problems, w.problem())
	}
	return sources, problems
}

// warning is something that the rules and alerts APIs tell a tenant beside their result.
type warning struct {
	kind clusterpb.WarningKind
	text string
}

func (s *TenantStatus) warn(kind clusterpb.WarningKind, text string) {
	s.warnings = append(s.warnings, warning{kind: kind, text: text})
}

// warnOf adds a warning about one group.
func (s *TenantStatus) warnOf(g *rules.Group, err error) {
	kind := clusterpb.WarningKind_OTHER
	if errors.Is(err, gpumodel.ErrIncomplete) {
		kind = clusterpb.WarningKind_INCOMPLETE_MODEL
	}
	s.warn(kind, fmt.Sprintf("%s: %q: %s", g.File, g.Name, err))
}

// Warnings returns the texts of the warnings.
func (s TenantStatus) Warnings() (texts []string) {
	for _, w := range s.warnings {
		texts = append(texts, w.text)
	}
	return texts
}

// problem adds a fix to the warning, for the doctor.
func (w warning) problem() gpu.Problem {
	switch w.kind {
	case clusterpb.WarningKind_UNHEARD:
		summary, fix, _ := strings.Cut(w.text, ": ")
		return gpu.Problem{Summary: strings.ToUpper(summary) + ".", Fix: "To have them delivered, " + fix + "."}
	case clusterpb.WarningKind_NOT_LOADED:
		return gpu.Problem{Summary: w.text, Fix: "Correct the file, and check it with varve rules check."}
	case clusterpb.WarningKind_INCOMPLETE_MODEL:
		const fix = "Some of the model's results are rejected. If a limit has been reached, raise it, or find what to " +
			"drop with varve usage."
		return gpu.Problem{Summary: w.text, Fix: fix}
	}
	return gpu.Problem{Summary: w.text, Fix: "If this names no remedy, check that the rulers run, and read their logs."}
}
