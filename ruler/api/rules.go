package api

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

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/ruler/recompute"
)

// serveRules serves /api/v1/rules with the parameters of Prometheus.
func (h *handler) serveRules(w http.ResponseWriter, req *http.Request, tenant string) error {
	params := req.URL.Query()
	filter, err := newRuleFilter(params)
	if err != nil {
		return err
	}
	limit, err := strconv.Atoi(cmp.Or(params.Get("group_limit"), "0"))
	paginated := params.Has("group_limit") || params.Has("group_next_token")
	if err != nil || (paginated && limit <= 0) {
		return host.Invalid("group_limit must be a positive integer, got %q", params.Get("group_limit"))
	}
	status := h.ClusterStatus(req.Context(), tenant)
	warnings := status.Warnings()
	gaps, notes, err := h.gapsAndNotes(req.Context(), tenant)
	if err != nil {
		warnings = append(warnings, fmt.Sprint("failed to list gaps: ", err))
	}

	result := struct {
		Groups []*live.Status `json:"groups"`
		Next   string         `json:"groupNextToken,omitempty"`
		// Problems are those of the GPU model and of senders.
		Problems []gpu.Problem        `json:"problems,omitempty"`
		Outdated []recompute.Outdated `json:"outdated,omitempty"`
	}{Groups: []*live.Status{}, Problems: gpumodel.Problems(tenant, notes)}
	result.Outdated = recompute.ListOutdated(tenant, notes, recordedBy(status.Groups), h.Host.Now())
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
		id := groups.ID(tenant, g.File, g.Name)
		for _, gap := range gaps {
			if gap.Group == id {
				g.Gaps = append(g.Gaps, cliutil.Time(gap.MinTime)+" to "+cliutil.Time(gap.MaxTime))
			}
		}
		// A note reports steps that were not computed. Those about the GPU model are already in Problems.
		for _, n := range notes {
			if n.Group == id && id != gpumodel.ID(tenant) {
				warnings = append(warnings, noteWarning(n, g))
			}
		}
		result.Groups = append(result.Groups, g)
	}
	if skipTo != "" {
		return host.Invalid("group_next_token %q names no group; have the rules changed?", skipTo)
	}
	return respond(w, result, warnings)
}

// gapsAndNotes returns as much as it can read, and the first error.
func (h *handler) gapsAndNotes(ctx context.Context, tenant string) ([]late.Gap, []recompute.Note, error) {
	gaps, gapsErr := h.Recomputer.Gaps(ctx, tenant, h.Model.Rules)
	ctx, cancel := context.WithTimeout(ctx, host.StatusTimeout)
	defer cancel()
	notes, notesErr := h.Recomputer.Notes.Read(ctx, tenant)
	return gaps, notes, cmp.Or(gapsErr, notesErr)
}

// recordedBy returns the metrics that some groups record, each with the longest interval of its groups.
func recordedBy(list []*live.Status) map[string]time.Duration {
	metrics := map[string]time.Duration{}
	for _, g := range list {
		for _, r := range g.Rules {
			if r.Type == "recording" {
				metrics[r.Name] = max(metrics[r.Name], time.Duration(g.Interval*float64(time.Second)))
			}
		}
	}
	return metrics
}

// noteWarning converts a note about one of the tenant's own groups.
func noteWarning(n recompute.Note, g *live.Status) string {
	return fmt.Sprintf("%s: %q: some steps from %s to %s could not be filled: %s", g.File, g.Name, cliutil.Time(n.MinTime),
		cliutil.Time(n.MaxTime), n.Reason)
}

// pageToken returns the group_next_token of the page that starts with g, which is the hash in the group's ID.
func pageToken(g *live.Status) string {
	// An ID has the form "<tenant>/<hash>.json".
	name := strings.TrimPrefix(groups.ID("", g.File, g.Name), "/")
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
		return f, host.Invalid("type must be alert or record, got %q", f.kind)
	}
	parser := promparser.Parser{Limiter: &promparser.Limiter{MaxBytes: maxFilterBytes}}
	if f.selectors, err = parser.ParseMetricSelectors(params["match[]"]); err != nil {
		return f, host.Invalid("match[]: %w", err)
	}
	if f.excludeAlerts, err = httpapi.BoolParam(params, "exclude_alerts", false); err != nil {
		return f, err
	}
	f.params = params
	return f, nil
}

// apply returns the matching rules of g, or nil if there are none.
func (f ruleFilter) apply(g *live.Status) *live.Status {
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

func (h *handler) serveAlerts(w http.ResponseWriter, req *http.Request, tenant string) error {
	status := h.ClusterStatus(req.Context(), tenant)
	alerts := []*live.AlertStatus{}
	for _, g := range status.Groups {
		for _, rule := range g.Rules {
			alerts = append(alerts, rule.Alerts...)
		}
	}
	return respond(w, map[string]any{"alerts": alerts}, status.Warnings())
}

func (h *handler) serveAlertmanagers(w http.ResponseWriter, req *http.Request, _ string) error {
	active := []map[string]string{}
	for _, u := range h.ClusterStatus(req.Context(), h.Host.DefaultTenant).Alertmanagers {
		active = append(active, map[string]string{"url": u})
	}
	return respond(w, map[string]any{"activeAlertmanagers": active, "droppedAlertmanagers": []any{}}, nil)
}
