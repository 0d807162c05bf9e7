package ruler

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Handler returns the handler of the rule endpoints. The caller must authorize requests and put their tenant into the
// context.
func (r *Ruler) Handler() http.Handler {
	mux := http.NewServeMux()
	routes := map[string]func(w http.ResponseWriter, req *http.Request, tenant string) error{
		"GET /api/v1/rules":            r.serveRules,
		"GET /api/v1/alerts":           r.serveAlerts,
		"GET /api/v1/alertmanagers":    r.serveAlertmanagers,
		"POST /api/v1/rules/backtest":  r.serveBacktest,
		"POST /api/v1/rules/backfill":  r.serveBackfill,
		"GET /api/v1/silences":         r.serveSilences,
		"POST /api/v1/silences/create": r.createSilence,
		"POST /api/v1/silences/expire": r.expireSilence,
		"GET /api/v1/gpu/doctor":       r.serveDoctor,
		// Mimir's ruler configuration API.
		"GET /config/v1/rules":                        r.getGroups,
		"GET /config/v1/rules/{namespace}":            r.getGroups,
		"GET /config/v1/rules/{namespace}/{group}":    r.getGroups,
		"POST /config/v1/rules/{namespace}":           r.setGroup,
		"DELETE /config/v1/rules/{namespace}":         r.deleteGroups,
		"DELETE /config/v1/rules/{namespace}/{group}": r.deleteGroups,
	}
	for pattern, serve := range routes {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, req *http.Request) {
			name, _ := tenant.FromContext(req.Context()) // The list of Alertmanagers has none.
			req.Body = http.MaxBytesReader(w, req.Body, maxGroupBytes)
			if err := serve(w, req, name); err != nil {
				writeError(w, err)
			}
		})
	}
	return mux
}

var (
	errNotFound  = errors.New("not found")
	errForbidden = errors.New("forbidden")
)

func writeError(w http.ResponseWriter, err error) {
	switch kind := series.KindOf(err); {
	case errors.Is(err, errNotFound):
		auth.WriteError(w, http.StatusNotFound, "not_found", err.Error())
	case errors.Is(err, errForbidden):
		auth.WriteError(w, http.StatusForbidden, "forbidden", err.Error())
	case kind == series.Invalid:
		auth.WriteError(w, http.StatusBadRequest, "bad_data", err.Error())
	default:
		auth.WriteError(w, http.StatusServiceUnavailable, "unavailable", err.Error())
	}
}

func respond(w http.ResponseWriter, data any, warnings []string) error {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(struct { // This fails only if the client has disconnected.
		Status   string   `json:"status"`
		Data     any      `json:"data"`
		Warnings []string `json:"warnings,omitempty"`
	}{Status: "success", Data: data, Warnings: warnings})
	return nil
}

func respondAccepted(w http.ResponseWriter, warnings ...string) error {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusAccepted)
	return respond(w, nil, warnings)
}

// storedGroups returns the tenant's stored groups that the path names, sorted by name. Naming none that exists is an
// error. An object that has never been read may belong to any namespace, so it is included.
func (r *Ruler) storedGroups(req *http.Request, tenant string) ([]*entry, error) {
	if err := r.source.sync(req.Context(), tenant); err != nil {
		return nil, err
	}
	namespace, name := req.PathValue("namespace"), req.PathValue("group")
	isNamed := func(e *entry) bool {
		switch {
		case name != "" && e.key != groupID(tenant, namespace, name):
			return false
		case e.stored.Name == "": // The object has never been read.
			return e.readErr != nil
		}
		return namespace == "" || e.stored.Namespace == namespace
	}
	_, found := r.source.entries(tenant)
	found = slices.DeleteFunc(found, func(e *entry) bool { return !isNamed(e) })
	slices.SortFunc(found, func(a, b *entry) int { return strings.Compare(a.stored.Name, b.stored.Name) })
	switch { // Grafana recognizes these messages.
	case len(found) == 0 && name != "":
		return nil, fmt.Errorf("group does not exist: %w", errNotFound)
	case len(found) == 0 && namespace != "":
		return nil, fmt.Errorf("no rule groups found: %w", errNotFound)
	}
	return found, nil
}

// getGroups fails if a group cannot be read, because clients that synchronize rules take the listing for complete.
func (r *Ruler) getGroups(w http.ResponseWriter, req *http.Request, tenant string) error {
	found, err := r.storedGroups(req, tenant)
	if err != nil {
		return err
	}
	byNamespace := map[text][]groupSpec{}
	var result any = byNamespace
	for _, e := range found {
		spec, err := e.spec()
		if err != nil {
			return series.Errorf(series.Unavailable, "%w", err)
		}
		namespace := text(e.stored.Namespace)
		byNamespace[namespace] = append(byNamespace[namespace], spec)
		if req.PathValue("group") != "" {
			result = spec // A single group is returned without its namespace.
		}
	}
	body, err := yaml.Marshal(result)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/yaml")
	_, _ = w.Write(body) // This fails only if the client has disconnected.
	return nil
}

// spec returns the current content of a stored group.
func (e *entry) spec() (groupSpec, error) {
	if e.readErr != nil {
		return groupSpec{}, e.readErr
	}
	var file fileSpec
	if err := yaml.Unmarshal([]byte(e.stored.File), &file); err != nil || len(file.Groups) != 1 {
		return groupSpec{}, fmt.Errorf("stored rule group %s is corrupt", groupsPrefix+e.key)
	}
	return file.Groups[0], nil
}

// authorize returns an error unless the client may store, replace or delete the groups.
func authorize(ctx context.Context, groups ...*rules.Group) error {
	if auth.FromContext(ctx).HasScope(auth.Admin) {
		return nil
	}
	for _, g := range groups {
		if err := gpu.NeedsAdmin(g); err != nil {
			return fmt.Errorf("%w: %w", errForbidden, err)
		}
	}
	return nil
}

const maxNameLength = 1024

func (r *Ruler) setGroup(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return invalid("read rule group: %w", err)
	}
	slot := r.uploads.Request(fair.Reader(req.Context()))
	defer slot.Release()
	if err := slot.Wait(req.Context()); err != nil {
		return err
	}
	s, group, err := r.parseGroup(req.PathValue("namespace"), body)
	if err != nil {
		return err
	}
	if err := r.source.sync(req.Context(), tenant); err != nil {
		return err
	}
	if err := r.checkUpload(req.Context(), tenant, group); err != nil {
		return err
	}

	data, err := format.Marshal(s)
	if err != nil {
		return err
	}
	if len(data) > maxObjectBytes { // Escaping can make it six times as large.
		return invalid("rule group is larger than %d bytes once it is encoded", maxObjectBytes)
	}
	ctx, cancel := context.WithTimeout(req.Context(), bucketTimeout)
	defer cancel()
	name := groupsPrefix + groupID(tenant, s.Namespace, s.Name)
	if err := format.CheckObjects(ctx, r.opts.Bucket, name); err != nil {
		return fmt.Errorf("store rule group: %w", err)
	}
	if err := bucket.WriteObject(ctx, r.opts.Bucket, name, data); err != nil {
		return fmt.Errorf("store rule group: %w", err)
	}
	_ = r.source.sync(req.Context(), tenant) // If this fails, the group takes effect at the next poll.
	return respondAccepted(w, r.model.Clashes(group)...)
}

// validName reports whether a later request can name a namespace or a group in its path.
func validName(name string) bool {
	return len(name) <= maxNameLength && utf8.ValidString(name) && !slices.Contains([]string{".", "..", "/"}, name)
}

// parseGroup validates the body of a request. Unknown fields are errors, so a tenant can name no files or URLs.
func (r *Ruler) parseGroup(namespace string, body []byte) (s storedGroup, _ *rules.Group, err error) {
	if !validName(namespace) || slices.Contains(strings.Split(namespace, "/"), "..") || namespace == gpu.File {
		return s, nil, invalid("invalid namespace: it is reserved, too long, not UTF-8, or has the element ..")
	}
	if err := rules.CheckYAML(body); err != nil {
		return s, nil, invalid("parse rule group: %w", err)
	}
	var spec groupSpec
	decoder := yaml.NewDecoder(bytes.NewReader(body))
	decoder.KnownFields(true)
	if err := decoder.Decode(&spec); err != nil {
		return s, nil, invalid("parse rule group: %w", err)
	}
	if len(spec.Rules) == 0 {
		return s, nil, invalid("a rule group needs at least one rule")
	}
	if !validName(string(spec.Name)) {
		return s, nil, invalid(`group name must be at most %d bytes of UTF-8, and not ".", ".." or "/"`, maxNameLength)
	}

	file, err := yaml.Marshal(fileSpec{Groups: []groupSpec{spec}})
	if err != nil {
		return s, nil, invalid("encode rule group: %w", err)
	}
	if len(file) > maxGroupBytes { // YAML aliases can expand a small request.
		return s, nil, invalid("rule group is larger than %d bytes", maxGroupBytes)
	}
	groups, err := gpu.Parse(namespace, file, r.cfg.Defaults)
	if err != nil { // The positions refer to the file, which the client has not seen. The rule's number remains.
		return s, nil, invalid("%s", position.ReplaceAllString(err.Error(), "$1"))
	}
	return storedGroup{Namespace: namespace, Name: string(spec.Name), File: string(file)}, groups[0], nil
}

// position matches the lines and columns in an error such as `5:11: group "g", rule 1`.
var position = regexp.MustCompile(`(?:\d+:\d+: )+([gG]roup)`)

// maxTenantBytes limits the memory of a tenant's stored groups, which every ruler holds.
const maxTenantBytes = 2 * rules.MaxBytes

// checkUpload returns an error unless the client may store g, and remove the group that g replaces.
func (r *Ruler) checkUpload(ctx context.Context, tenant string, g *rules.Group) error {
	files, objects := r.source.entries(tenant)
	isSame := func(e *entry) bool {
		return slices.ContainsFunc(e.groups, func(o *rules.Group) bool { return o.File == g.File && o.Name == g.Name })
	}
	total := g.Bytes
	affected := []*rules.Group{g}
	for _, e := range objects {
		if isSame(e) {
			affected = append(affected, e.groups...)
		} else if len(e.groups) > 0 {
			total += e.groups[0].Bytes
		}
	}
	if err := authorize(ctx, affected...); err != nil {
		return err
	}

	switch l := r.opts.Limits.For(tenant); {
	case total > maxTenantBytes:
		return invalid("the tenant's stored groups would take %d bytes once parsed, limit is %d", total, maxTenantBytes)
	case slices.ContainsFunc(files, isSame):
		return invalid("group %q is defined by the file %s in --rules.dir", g.Name, g.File)
	case g.Interval < min(l.MinRuleInterval, r.cfg.Interval):
		return invalid("group has the interval %s, but min_rule_interval is %s", g.Interval, l.MinRuleInterval)
	case l.MaxRulesPerGroup > 0 && len(g.Rules) > l.MaxRulesPerGroup:
		return invalid("group has %d rules, but max_rules_per_group is %d", len(g.Rules), l.MaxRulesPerGroup)
	case l.MaxRuleGroups > 0 && len(objects) >= l.MaxRuleGroups && !slices.ContainsFunc(objects, isSame):
		return invalid("tenant has %d stored groups, and max_rule_groups is %d", len(objects), l.MaxRuleGroups)
	}
	return nil
}

func (r *Ruler) deleteGroups(w http.ResponseWriter, req *http.Request, tenant string) error {
	found, err := r.storedGroups(req, tenant)
	if err != nil {
		return err
	}
	for _, e := range found {
		if errors.Is(e.readErr, format.ErrNewer) {
			return e.readErr
		}
		name := cmp.Or(req.PathValue("group"), e.stored.Name)
		if name == "" { // Whether it belongs to the namespace is unknown.
			return series.Errorf(series.Unavailable, "%w", e.readErr)
		}
		named := &rules.Group{Name: name} // The name counts even if the rules cannot be read.
		if err := authorize(req.Context(), named); err != nil {
			return err
		}
		if err := authorize(req.Context(), e.groups...); err != nil {
			return err
		}
	}
	for _, e := range found {
		if err := bucket.Delete(req.Context(), r.opts.Bucket, groupsPrefix+e.key); err != nil {
			return err
		}
	}
	_ = r.source.sync(req.Context(), tenant) // If this fails, the groups stop at the next poll.
	return respondAccepted(w)
}

// Event is one line of the response to a backtest or backfill. Such a response is complete only if it ends with Done.
type Event struct {
	// Progress is the fraction of the time range that has been evaluated.
	Progress float64 `json:"progress,omitempty"`
	// Alerts names the rules of a backtest, and Series describes what a backfill writes.
	Alerts  []string       `json:"alerts,omitempty"`
	Series  []string       `json:"series,omitempty"`
	Firings []rules.Firing `json:"firings,omitempty"`
	Day     *DayResult     `json:"day,omitempty"`
	Error   string         `json:"error,omitempty"`
	Done    bool           `json:"done,omitempty"`
}

// stream starts a response of newline-delimited JSON. finish sends the last event. It always returns nil, for the
// handler to return, because it is too late for an error status.
func stream(w http.ResponseWriter) (send func(Event), finish func(error) error) {
	w.Header().Set("Content-Type", "application/x-ndjson")
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Time{}) // The server's read timeout would cancel the request.
	send = func(e Event) {
		_ = control.SetWriteDeadline(time.Now().Add(time.Minute))
		// A failed write cancels the request's context.
		_ = json.NewEncoder(w).Encode(e)
		_ = control.Flush()
		_ = control.SetWriteDeadline(time.Time{}) // HTTP/2 would reset the stream while a day is being computed.
	}
	return send, func(err error) error {
		if err != nil {
			send(Event{Error: err.Error()})
		} else {
			send(Event{Done: true})
		}
		return nil
	}
}

// replayRequest is a request for a backtest or a backfill. Its body is a rule file.
type replayRequest struct {
	groups   []*rules.Group
	from, to int64 // Inclusive Unix milliseconds.
	// model is the tenant's GPU model, with the file's groups that extend it. It is nil unless the file has such
	// groups or the request has the parameter gpu=true.
	model *gpu.Spec
}

// minTime is the earliest timestamp that distributors accept, 2000-01-01.
const minTime = 946_684_800_000

// parseTimeParam converts a parameter in Unix seconds to Unix milliseconds.
func parseTimeParam(params url.Values, name string) (int64, error) {
	seconds, err := strconv.ParseFloat(params.Get(name), 64)
	inRange := seconds >= minTime/1000 && seconds < 1e12 // False for NaN.
	if err != nil || !inRange {
		return 0, invalid("%s must be a time after the year 2000 in Unix seconds, got %q", name, params.Get(name))
	}
	return int64(math.Round(seconds * 1000)), nil
}

func (r *Ruler) parseReplay(req *http.Request, tenantID string, body []byte) (p replayRequest, err error) {
	params := req.URL.Query()
	if p.from, err = parseTimeParam(params, "start"); err != nil {
		return p, err
	}
	if p.to, err = parseTimeParam(params, "end"); err != nil {
		return p, err
	}
	p.to = min(p.to, r.opts.Now().UnixMilli())
	if p.from > p.to {
		return p, invalid("start must be before end, and in the past")
	}

	groups, err := gpu.Parse(cmp.Or(params.Get("file"), "request"), body, r.cfg.Defaults)
	if err != nil {
		return p, err
	}
	var overrides []*rules.Group
	p.groups, overrides = splitOverrides(groups)
	var sources [][]byte
	if gpu.IsSource(body) {
		sources = append(sources, body)
	}

	needsModel := params.Get("gpu") == "true" || len(overrides) > 0 || len(sources) > 0
	if !needsModel {
		return p, nil
	}
	if r.model == nil {
		return p, invalid("the GPU model is disabled by --no-gpu.model")
	}
	// A restricted client may not list the tenant's extensions of the model, and results would reveal their names.
	if !tenant.RestrictionFromContext(req.Context()).Applies() {
		if err := r.source.sync(req.Context(), tenantID); err != nil {
			return p, err
		}
		stored, _ := r.source.groups(tenantID)
		_, stored = splitOverrides(stored)
		overrides = append(stored, overrides...)
		sources = append(r.source.exporters(tenantID), sources...)
	}
	p.model = r.model.Spec(overrides, sources)
	return p, nil
}

// serveBacktest reports when alerts would have fired. With other alerts in the file, the model only supplies series.
func (r *Ruler) serveBacktest(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return invalid("read rule file: %w", err)
	}
	_ = http.NewResponseController(w).SetReadDeadline(time.Time{}) // The server's read timeout would end the wait.
	slot := r.backtests.Request(fair.Reader(req.Context()))        // It also covers the memory of the parsed file.
	defer slot.Release()
	if err := slot.Wait(req.Context()); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(req.Context(), backtestTimeout,
		invalid("backtest takes longer than %s; shorten the time range or test fewer rules", backtestTimeout))
	defer cancel()
	p, err := r.parseReplay(req, tenant, body)
	if err != nil {
		return err
	}

	replay := rules.Replay{Groups: p.groups, From: p.from, To: p.to, Query: r.query, MaxBytes: r.maxResultBytes()}
	if p.model != nil && len(alertNames(p.groups)) > 0 {
		p.model.Recording().AddTo(&replay)
	} else if p.model != nil {
		p.model.AddTo(&replay)
	}
	p.groups = replay.Groups
	names := alertNames(p.groups)
	if len(names) == 0 {
		return invalid("the file has no alerting rules")
	}
	if err := r.checkBacktest(tenant, p); err != nil {
		return err
	}
	send, finish := stream(w)
	send(Event{Alerts: names})
	replay.Progress = func(t int64) { send(Event{Progress: float64(t-p.from+1) / float64(p.to-p.from+1)}) }
	firings, err := rules.Backtest(ctx, replay)
	for chunk := range slices.Chunk(firings, 1000) {
		if ctx.Err() == nil { // A client that reads slowly must not keep the slot either.
			send(Event{Firings: chunk})
		}
	}
	return finish(causeOr(ctx, err))
}

// backtestTimeout limits how long a backtest holds its slot.
const backtestTimeout = 10 * time.Minute

// maxBacktestSteps allows for almost four years at an interval of one minute.
const maxBacktestSteps = 2_000_000

// checkBacktest bounds the cost of a backtest, which any reader can request.
func (r *Ruler) checkBacktest(tenant string, p replayRequest) error {
	if limit := r.opts.Limits.For(tenant).MaxQueryLength; limit > 0 && p.to-p.from > limit.Milliseconds() {
		return invalid("time range is longer than max_query_length, which is %s", limit)
	}
	for _, g := range p.groups {
		if n := rules.StepsIn(p.from, p.to, g.Interval).Len(); n > maxBacktestSteps {
			return invalid("group %q has %d steps in the time range, but the limit is %d", g.Name, n, maxBacktestSteps)
		}
	}
	return nil
}

func alertNames(groups []*rules.Group) (names []string) {
	for _, g := range groups {
		for _, rule := range g.Rules {
			if rule.Alerting && !slices.Contains(names, rule.Name) {
				names = append(names, rule.Name)
			}
		}
	}
	return names
}

// serveBackfill computes recording rules over the days that overlap the time range.
func (r *Ruler) serveBackfill(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return invalid("read rule file: %w", err)
	}
	p, err := r.parseReplay(req, tenant, body)
	if err != nil {
		return err
	}
	params := req.URL.Query()
	dryRun, err := strconv.ParseBool(cmp.Or(params.Get("dry_run"), "false"))
	if err != nil {
		return invalid("dry_run must be true or false, got %q", params.Get("dry_run"))
	}
	mode := adding
	if params.Get("replace") == "true" {
		mode = replacing
	}
	if mode == replacing && !r.cfg.EnableAdminAPI {
		return fmt.Errorf("%w: replacing deletes series, so it needs --web.enable-admin-api", errForbidden)
	}
	backfills := r.newBackfills(tenant, p, mode)
	if len(backfills) == 0 {
		return invalid("the file has no recording rules")
	}

	days := r.cfg.BlockRanges.Days(block.TimeRange{From: p.from, To: max(p.to, p.from+1)})
	send, finish := stream(w)
	for _, b := range backfills {
		list, err := b.listSeries(req.Context(), days)
		if err != nil {
			return finish(err)
		}
		send(Event{Series: list})
	}
	if dryRun {
		return finish(nil)
	}

	for i, day := range days {
		res := DayResult{Day: time.UnixMilli(day.From).UTC(), Outcome: Unchanged}
		for _, b := range backfills {
			if err := b.day(req.Context(), day, &res); err != nil {
				return finish(fmt.Errorf("backfill %s: %w", res.Day.Format(time.DateOnly), err))
			}
		}
		res.Operation = *backfills[0].operation // All backfills of a request share it.
		send(Event{Day: &res, Progress: float64(i+1) / float64(len(days))})
	}
	return finish(nil)
}

// newBackfills returns one for the GPU model, and then one for the other groups, which may read it.
func (r *Ruler) newBackfills(tenant string, p replayRequest, m mode) (list []*backfill) {
	base := backfill{Ruler: r, tenant: tenant, mode: m, operation: new(int64)}
	if p.model != nil {
		list = append(list, base.ofModel(p.model.Recording(), nil))
	}
	if b := base.ofRules(p.groups); len(b.groups) > 0 {
		list = append(list, b)
	}
	return list
}

// maxListedSeries is how many stored series of each rule a backfill lists before it replaces them.
const maxListedSeries = 100

// listSeries returns the time range and the selectors of the rules, each followed by the stored series that it would
// replace. Those that have no other writer are not listed.
func (b *backfill) listSeries(ctx context.Context, days []block.TimeRange) (lines []string, _ error) {
	tr := block.TimeRange{From: days[0].From, To: min(days[len(days)-1].To, b.opts.Now().UnixMilli()+1)}
	lines = []string{fmt.Sprintf("from %s to %s UTC:", cliutil.Time(tr.From), cliutil.Time(tr.To))}
	for _, f := range b.flows {
		if b.mode != replacing || b.isExclusive() {
			for _, s := range f.output.ByMetric() {
				lines = append(lines, s.String())
			}
			continue
		}
		m, err := b.stored(ctx, f.output, tr)
		if err != nil {
			return nil, fmt.Errorf("list the stored series of %s: %w", f.output, err)
		}
		lines = append(lines, fmt.Sprintf("%s: %d stored series", f.output, len(m)))
		for _, s := range m[:min(len(m), maxListedSeries)] {
			lines = append(lines, "  "+s.Metric.String())
		}
		if len(m) > maxListedSeries {
			lines = append(lines, fmt.Sprintf("  and %d more", len(m)-maxListedSeries))
		}
	}
	return lines, nil
}
