package api

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// Event is one line of the response to a backtest or backfill. Such a response is complete only if it ends with Done.
type Event struct {
	// Progress is the fraction of the time range that has been evaluated.
	Progress float64 `json:"progress,omitempty"`
	// Alerts names the rules of a backtest, and Series describes what a backfill writes.
	Alerts  []string             `json:"alerts,omitempty"`
	Series  []string             `json:"series,omitempty"`
	Firings []rules.Firing       `json:"firings,omitempty"`
	Day     *recompute.DayResult `json:"day,omitempty"`
	// Warnings say why a backtest may have found too little.
	Warnings []string `json:"warnings,omitempty"`
	Error    string   `json:"error,omitempty"`
	Done     bool     `json:"done,omitempty"`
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
	groups     []*rules.Group
	start, end int64 // The parameters of those names, in Unix milliseconds, cut off at the present.
	// asked is their range as it was given. Its end is exclusive, so that midnight does not include the next day.
	asked block.TimeRange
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
		return 0, host.Invalid("%s must be a time after the year 2000 in Unix seconds, got %q", name, params.Get(name))
	}
	return int64(math.Round(seconds * 1000)), nil
}

func (h *handler) parseReplay(req *http.Request, tenant string, body []byte) (p replayRequest, err error) {
	params := req.URL.Query()
	if p.start, err = parseTimeParam(params, "start"); err != nil {
		return p, err
	}
	if p.end, err = parseTimeParam(params, "end"); err != nil {
		return p, err
	}
	p.asked = block.TimeRange{From: p.start, To: max(p.end, p.start+1)}
	p.end = min(p.end, h.Host.Now().UnixMilli())
	if p.start > p.end {
		return p, host.Invalid("start must be before end, and in the past")
	}

	withModel, err := httpapi.BoolParam(params, "gpu", false)
	if err != nil {
		return p, err
	}

	file := cmp.Or(params.Get("file"), "request")
	if body, err = input.Text(body); err != nil {
		return p, host.Invalid("%s: %w", file, err)
	}
	p.groups, p.model, err = h.Model.ParseReplay(req.Context(), tenant, file, body, withModel)
	return p, err
}

// serveBacktest reports when alerts would have fired. The GPU model's alerts are tested only if the file has no alerts
// outside the model. Otherwise, the model just supplies series.
func (h *handler) serveBacktest(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return host.Invalid("read rule file: %w", err)
	}
	_ = http.NewResponseController(w).SetReadDeadline(time.Time{}) // The server's read timeout would end the wait.
	release, err := h.backtests.Acquire(req.Context())             // It also covers the memory of the parsed file.
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeoutCause(req.Context(), backtestTimeout,
		host.Invalid("backtest takes longer than %s; shorten the time range or test fewer rules", backtestTimeout))
	defer cancel()
	p, err := h.parseReplay(req, tenant, body)
	if err != nil {
		return err
	}

	replay := rules.Replay{
		Groups: p.groups, MinTime: p.start, MaxTime: p.end, Query: h.Host.QueryInTurn, MaxBytes: h.Host.MaxResultBytes(),
	}
	if p.model != nil && len(alertNames(p.groups)) > 0 {
		p.model.Recording().AddTo(&replay)
	} else if p.model != nil {
		p.model.AddTo(&replay)
	}
	p.groups = replay.Groups
	names := alertNames(p.groups)
	if len(names) == 0 {
		return host.Invalid("the file has no alerting rules")
	}
	if err := checkBacktest(p, h.Host.Limits.For(tenant).MaxQueryLength); err != nil {
		return err
	}
	send, finish := stream(w)
	send(Event{Alerts: names})
	replay.Progress = func(t int64) { send(Event{Progress: float64(t-p.start+1) / float64(p.end-p.start+1)}) }
	firings, err := rules.Backtest(ctx, replay)
	if err == nil {
		send(Event{Warnings: replay.CheckInputs(ctx)})
	}
	for chunk := range slices.Chunk(firings, 1000) {
		if ctx.Err() == nil { // A client that reads slowly must not keep the slot either.
			send(Event{Firings: chunk})
		}
	}
	return finish(cmp.Or(context.Cause(ctx), err))
}

// backtestTimeout limits how long a backtest holds its slot.
const backtestTimeout = 10 * time.Minute

// maxBacktestSteps allows for almost four years at an interval of one minute.
const maxBacktestSteps = 2_000_000

// checkBacktest bounds the cost of a backtest, which any reader can request.
func checkBacktest(p replayRequest, maxLength time.Duration) error {
	if maxLength > 0 && p.end-p.start > maxLength.Milliseconds() {
		return host.Invalid("time range is longer than max_query_length, which is %s", maxLength)
	}
	for _, g := range p.groups {
		if n := rules.StepsIn(p.start, p.end, g.Interval).Len(); n > maxBacktestSteps {
			return host.Invalid("group %q has %d steps in the time range, but the limit is %d", g.Name, n, maxBacktestSteps)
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

// loadedRules returns the tenant's own groups with the rules that record the metrics.
func (h *handler) loadedRules(ctx context.Context, tenant string, metrics []string) ([]*rules.Group, error) {
	current, err := h.Model.Rules(ctx, tenant)
	if err != nil {
		return nil, err
	}
	for _, name := range metrics {
		if len(current.Recording(name)) == 0 {
			return nil, host.Invalid("no rule that this server has loaded records %q; pass its file instead", name)
		}
	}
	return current.Recording(metrics...), nil
}

// serveBackfill computes recording rules over the past, one day at a time.
func (h *handler) serveBackfill(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return host.Invalid("read rule file: %w", err)
	}
	p, err := h.parseReplay(req, tenant, body)
	if err != nil {
		return err
	}
	params := req.URL.Query()
	if metrics := params["rule"]; len(metrics) > 0 {
		if len(body) > 0 {
			return host.Invalid("expected either a rule file or the names of rules, got both")
		}
		if p.groups, err = h.loadedRules(req.Context(), tenant, metrics); err != nil {
			return err
		}
	}
	dryRun, err := httpapi.BoolParam(params, "dry_run", false)
	if err != nil {
		return err
	}
	replace, err := httpapi.BoolParam(params, "replace", false)
	if err != nil {
		return err
	}
	mode := recompute.Adding
	if replace {
		mode = recompute.Replacing
	}
	var past *recompute.Model
	if p.model != nil {
		past = h.Model.Past(tenant, p.model)
	}
	backfills, err := h.Recomputer.NewRequest(tenant, mode, past, p.groups, params.Has("rule"))
	if err != nil {
		return err
	}

	days := h.Recomputer.Days(block.TimeRange{From: p.start, To: max(p.end, p.start+1)})
	send, finish := stream(w)
	for _, b := range backfills {
		list, err := b.ListSeries(req.Context(), b.Range(p.asked))
		if err != nil {
			return finish(err)
		}
		send(Event{Series: list})
	}
	if dryRun {
		return finish(nil)
	}

	for i, day := range days {
		res := recompute.DayResult{Day: time.UnixMilli(day.From).UTC(), Outcome: recompute.Unchanged}
		for _, b := range backfills {
			if err := b.Day(req.Context(), day.Intersect(b.Range(p.asked)), &res); err != nil {
				return finish(fmt.Errorf("backfill %s: %w", res.Day.Format(time.DateOnly), err))
			}
		}
		send(Event{Day: &res, Progress: float64(i+1) / float64(len(days))})
	}
	return finish(nil)
}
