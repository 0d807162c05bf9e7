package api

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage/remote"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/upstream"
)

const apiPath = "/api/v1"

type endpoint struct {
	name    string // value of the "endpoint" metric label
	methods []string
	handler http.Handler
	// gate limits concurrency. It is nil for cheap endpoints.
	gate *gate
	// remoteRead is set for the only endpoint with protobuf requests and responses.
	remoteRead bool
	// noWarnings is set if the response format cannot carry warnings, which rules out partial responses.
	noWarnings bool
}

// labelValuesPath is the only parameterized path.
const labelValuesPath = "/label/:name/values"

// routes returns the endpoints by path, with the same methods as in Prometheus. Each also needs a policy in
// cmd/varve/routes.go.
func (a *API) routes(promAPI http.Handler) map[string]*endpoint {
	api := a.compress(promAPI.ServeHTTP)
	get := []string{http.MethodGet}
	getPost := []string{http.MethodGet, http.MethodPost}
	postPut := []string{http.MethodPost, http.MethodPut}
	table := map[string]*endpoint{}
	add := func(h http.Handler, g *gate, methods []string, paths ...string) {
		for _, p := range paths {
			table[apiPath+p] = &endpoint{name: strings.TrimPrefix(p, "/"), methods: methods, handler: h, gate: g}
		}
	}

	// Endpoints that are served by Prometheus' handlers.
	add(api, a.queryGate, getPost, "/query", "/query_range", "/query_exemplars", "/labels", "/series")
	add(a.compress(a.serveExplain(promAPI)), a.queryGate, getPost, "/explain")
	add(api, a.queryGate, get, labelValuesPath)
	add(api, a.queryGate, getPost, "/format_query", "/parse_query")
	add(a.compress(a.withMetadata(promAPI)), a.queryGate, getPost, "/search/metric_names")
	add(api, a.queryGate, getPost, "/search/label_names", "/search/label_values")
	add(api, nil, get, "/scrape_pools", "/scrape_pools/config", "/targets", "/targets/metadata", "/targets/relabel_steps",
		"/features", "/notifications", "/notifications/live",
		"/status/runtimeinfo", "/status/self_metrics", "/status/walreplay")
	add(a.compress(upstream.NewOpenAPIHandler(a.log)), nil, get, "/openapi.yaml")

	// The admin API.
	add(a.admin(a.deleteSeries), a.queryGate, postPut, "/admin/tsdb/delete_series")
	add(a.admin(a.listDeletions), a.queryGate, get, "/admin/tsdb/deletions")
	add(a.admin(a.cancelDeletion), nil, postPut, "/admin/tsdb/cancel_deletion")
	add(a.admin(a.cleanTombstones), nil, postPut, "/admin/tsdb/clean_tombstones")
	add(a.admin(a.serveLog), nil, get, "/admin/log")
	add(a.admin(a.undo), nil, postPut, "/admin/undo")
	add(a.admin(a.erase), nil, postPut, "/admin/erase")
	add(a.admin(a.deleteTenant), nil, postPut, "/admin/delete_tenant")
	add(a.admin(rejectSnapshot), nil, postPut, "/admin/tsdb/snapshot")

	// Metadata and status, served by Varve's own handlers.
	add(a.wrap(a.serveMetadata), a.queryGate, get, "/metadata")
	add(a.forTenant(a.tsdbStatus), a.queryGate, get, "/status/tsdb")
	add(a.forTenant(a.serveBlocks), a.queryGate, get, "/status/tsdb/blocks")
	add(a.forTenant(a.serveUsage), a.queryGate, get, "/status/usage")
	add(a.wrap(a.serveActiveQueries), nil, get, "/status/active_queries")
	add(a.wrap(a.serveAllActiveQueries), nil, get, "/admin/active_queries")
	add(a.wrap(a.cancelQuery), nil, postPut, "/admin/cancel_query")
	add(a.wrap(a.serveBuildInfo), nil, get, "/status/buildinfo")
	add(a.wrap(a.serveConfig), nil, get, "/status/config")
	add(a.wrap(a.serveFlags), nil, get, "/status/flags")

	// Endpoints that copy data to other servers.
	add(promAPI, a.remoteReadGate, []string{http.MethodPost}, "/read") // handles its own compression
	table[apiPath+"/read"].remoteRead = true
	table["/federate"] = &endpoint{name: "federate", methods: get, handler: a.compress(a.serveFederate), gate: a.queryGate}

	for _, p := range []string{apiPath + "/read", apiPath + "/query_exemplars", "/federate"} {
		table[p].noWarnings = true
	}
	return table
}

// compressionLevel takes about half the CPU time of the default level, for query results that are 5% larger.
const compressionLevel = 2

// compress adds gzip compression. It hides Accept-Encoding from h because Prometheus' API allocates a new compressor
// for every response, which takes more memory than most queries.
func (a *API) compress(h http.HandlerFunc) http.Handler {
	return a.gzip(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r = r.WithContext(r.Context()) // copy, since handlers must not modify the request
		r.Header = maps.Clone(r.Header)
		r.Header.Del("Accept-Encoding")
		a.withSender(h, w, r)
	}))
}

// ServeHTTP serves /federate and /api/v1. Unknown paths and methods get a JSON error, as Prometheus clients expect. The
// caller must authorize the request and put its tenants into the context.
func (a *API) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	start := time.Now()
	dw := newDeadlineWriter(w, a.cfg.WriteTimeout)
	name := "unknown"
	e := a.lookup(r.URL.Path)
	if e != nil {
		name = e.name
	}
	defer func() {
		dw.extend() // allow time to flush buffered output
		a.metrics.duration.WithLabelValues(name, strconv.Itoa(dw.code)).Observe(time.Since(start).Seconds())
	}()
	switch {
	case e == nil:
		httpapi.WriteFailure(dw, httpapi.NotFound, fmt.Sprintf("unknown endpoint %s", r.URL.Path))
	case !slices.Contains(e.methods, r.Method):
		dw.Header().Set("Allow", strings.Join(append(slices.Clone(e.methods), http.MethodOptions), ", "))
		message := fmt.Sprintf("%s supports %s, not %s", r.URL.Path, strings.Join(e.methods, " and "), r.Method)
		httpapi.WriteFailure(dw, httpapi.MethodNotAllowed, message)
	default:
		if err := a.serve(dw, r, e); err != nil {
			a.respondError(dw, r, err)
		}
	}
}

func (a *API) lookup(urlPath string) *endpoint {
	if ok, _ := path.Match(apiPath+"/label/?*/values", urlPath); ok {
		urlPath = apiPath + labelValuesPath
	}
	return a.endpoints[urlPath]
}

// requestTimeoutFactor limits a whole request, including writing the response, to this multiple of the query timeout.
const requestTimeoutFactor = 5

// serve applies the size, memory, concurrency and time limits and calls the endpoint's handler. If it returns an error,
// it has not responded.
func (a *API) serve(w *deadlineWriter, r *http.Request, e *endpoint) (err error) {
	ctx := r.Context()
	if e.gate == nil {
		ctx, err = a.prepare(ctx, w, r, e)
		if err != nil {
			return err
		}
		e.call(ctx, w, r)
		return nil
	}

	// Admission comes before reading the body, so that the body counts against the memory budget.
	admitted, q, err := a.admit(ctx, description{ID: newQueryID(), Endpoint: e.name, Client: r.RemoteAddr})
	if err != nil {
		return err
	}
	defer func() { a.finish(q, w.code) }()
	if err := a.serveAdmitted(admitted, w, r, e, q); err != nil {
		a.respondError(w, r.WithContext(admitted), err) // Only this context tells whether the query was interrupted.
	}
	return nil
}

// serveAdmitted is the part of serve during which the request q is among the active queries.
func (a *API) serveAdmitted(
	admitted context.Context, w *deadlineWriter, r *http.Request, e *endpoint, q *request,
) error {
	w.receiving.Store(r.ContentLength != 0)
	stopWatching := w.abortOnInterruption(admitted)
	defer stopWatching()

	ctx, err := a.prepare(admitted, w, r, e)
	w.receiving.Store(false)
	if r.ContentLength != 0 && admitted.Err() != nil {
		w.Header().Set("Connection", "close") // After a read that has timed out, net/http cancels all later requests.
	}
	q.setParameters(r.Form) // Even on error, because finish may log the request.
	if err != nil {
		return err
	}
	if err := a.acquire(ctx, q, e.gate); err != nil {
		return err
	}

	// The engine has its own timeout, but other endpoints rely on this one. Remote read keeps reading data while it
	// streams the response, so it gets the longer timeout.
	timeout := a.cfg.Timeout
	requestTimeout := requestTimeoutFactor * a.cfg.Timeout
	if e.remoteRead {
		timeout = requestTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	w.end = time.Now().Add(requestTimeout)
	e.call(ctx, w, r)
	return nil
}

func (e *endpoint) call(ctx context.Context, w http.ResponseWriter, r *http.Request) {
	inner := r.WithContext(ctx)
	u := *r.URL
	u.Path = strings.TrimPrefix(u.Path, apiPath) // Prometheus' router expects no prefix
	u.RawPath = ""
	inner.URL = &u
	e.handler.ServeHTTP(w, inner)
}

func bodyError(op string, err error) error {
	if errors.Is(err, budget.ErrExceeded) {
		return err
	}
	return series.Errorf(series.Invalid, "%s: %w", op, err)
}

// maxReadRequestBytes is the decoded size above which Prometheus rejects a remote read request.
const maxReadRequestBytes = 32 << 20

// decodedReadFactor is the approximate memory of a decoded remote read request per byte.
const decodedReadFactor = 8

// decodeReadRequest decodes a remote read request, if its size allows that.
func decodeReadRequest(body []byte, memory *budget.Budget) (*prompb.ReadRequest, error) {
	reserve := func(size int) error { return memory.Reserve(int64(size) * decodedReadFactor) }
	encoded, err := remotewrite.Decompress(nil, body, maxReadRequestBytes, reserve)
	if err != nil {
		return nil, err
	}
	if err := checkReadRequest(encoded); err != nil {
		return nil, err
	}
	var req prompb.ReadRequest
	if err := req.Unmarshal(encoded); err != nil {
		return nil, series.Errorf(series.Invalid, "decode remote read request: %w", err)
	}
	return &req, nil
}

// rewriteReadRequest rewrites a remote read's matchers from (a|b) to the faster a|b. It also validates them, because
// Prometheus' handler reports invalid matchers as internal errors.
func (a *API) rewriteReadRequest(ctx context.Context, body []byte) ([]byte, error) {
	memory := budget.FromContext(ctx)
	req, err := decodeReadRequest(body, memory)
	if err != nil {
		return nil, err
	}
	limiter := promparser.Limiter{Reserve: memory.Reserve}
	for _, query := range req.Queries {
		if h := query.Hints; h != nil && h.StartMs == 0 && h.EndMs == 0 {
			// The range of the hints replaces that of the query, so hints without one would select nothing.
			h.StartMs = query.StartTimestampMs
			h.EndMs = query.EndTimestampMs
		}
		if err := a.querier.CheckLength(ctx, readMillis(query)); err != nil {
			return nil, err
		}
		var regexps []string
		for _, m := range query.Matchers {
			if m.Type == prompb.LabelMatcher_RE || m.Type == prompb.LabelMatcher_NRE {
				m.Value = promparser.UnwrapSet(m.Value)
				regexps = append(regexps, m.Value)
			}
		}
		if err := limiter.CheckMatchers(len(query.Matchers), regexps); err != nil {
			return nil, err
		}
	}

	// Compile the matchers only after the whole request has passed the limits.
	for i, query := range req.Queries {
		if _, err := remote.FromLabelMatchers(query.Matchers); err != nil {
			return nil, series.Errorf(series.Invalid, "remote read query %d: %w", i+1, err)
		}
	}
	encoded, err := req.Marshal()
	if err != nil {
		return nil, fmt.Errorf("encode remote read request: %w", err)
	}
	return snappy.Encode(nil, encoded), nil
}

// readMillis returns the length of the time range whose samples a remote read query reads. Hints can override its
// bounds.
func readMillis(q *prompb.Query) float64 {
	if q.Hints.GetFunc() == "series" { // Like /api/v1/series, it reads no samples, and is unbounded by default.
		return 0
	}
	start, end := q.StartTimestampMs, q.EndTimestampMs
	if h := q.Hints; h != nil {
		start = min(start, h.StartMs)
		end = max(end, h.EndMs)
	}
	return float64(end) - float64(start)
}

// prepare reads, validates and normalizes the request, and adds its options to ctx.
func (a *API) prepare(ctx context.Context, w *deadlineWriter, r *http.Request, e *endpoint) (context.Context, error) {
	memory := budget.FromContext(ctx)
	memory.LimitBody(w.ResponseWriter, r, a.cfg.MaxBodyBytes)
	if e.remoteRead {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return nil, bodyError("read body", err)
		}
		if body, err = a.rewriteReadRequest(ctx, body); err != nil {
			return nil, err
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		// Prometheus' handler reports storage errors as 500. This records the right status for w to send instead.
		w.errStatus = &errorStatus{}
		return parseOptions(ctx, w, e, r.Header, r.URL.Query())
	}

	if err := r.ParseForm(); err != nil {
		return nil, bodyError("parse form", err)
	}
	if err := dedupSelectors(r.Form); err != nil {
		return nil, err
	}
	echoesExpression := e.name == "format_query" || e.name == "parse_query"
	if !echoesExpression {
		unwrapSets(r.Form["query"])
		unwrapSets(r.Form["match[]"])
	}
	if err := checkQueries(r.Form, e.name == "format_query", memory); err != nil {
		return nil, err
	}
	timeLimit := float64(maxSelectionTime)
	if e.name == "query" || e.name == "query_range" || e.name == "explain" {
		timeLimit = maxEvaluationTime
	}
	if err := checkTimes(r.Form, timeLimit); err != nil {
		return nil, err
	}
	if e.name == "query_range" || e.name == "explain" {
		if err := checkStep(r.Form); err != nil {
			return nil, err
		}
	}
	return parseOptions(ctx, w, e, r.Header, r.Form)
}

// unwrapSets rewrites the matchers of each expression from (a|b) to the faster a|b, in place.
func unwrapSets(exprs []string) {
	for i := range exprs {
		exprs[i] = promparser.UnwrapSets(exprs[i])
	}
}

// parseOptions adds the parameters that extend Prometheus' API to ctx.
func parseOptions(
	ctx context.Context, w *deadlineWriter, e *endpoint, header http.Header, form url.Values,
) (context.Context, error) {
	partial, err := httpapi.BoolParam(form, "partial_response", false)
	if err != nil {
		return nil, err
	}
	dedup, err := httpapi.BoolParam(form, "dedup", true)
	if err != nil {
		return nil, err
	}
	aliases, err := httpapi.BoolParam(form, "aliases", true)
	if err != nil {
		return nil, err
	}
	recordRead, err := httpapi.BoolParam(form, "record_read", true)
	if err != nil {
		return nil, err
	}

	isFederation := e.name == "federate"
	copiesData := e.remoteRead || isFederation
	opts := querier.RequestOptions{
		PartialResponse: partial && !e.noWarnings,
		NoDedup:         !dedup,
		Unrecorded:      !recordRead,
		// Remote read and federation copy data to other servers, so they get each metric only under its stored name.
		NoAliases: !aliases || copiesData,
		// NoWarnings makes a bucket outage an error. Federation is exempt, because the ingesters hold all that it reads.
		NoWarnings: e.noWarnings && !isFederation,
		// Statistics describe the evaluation of all steps.
		NoCache: hasNoStore(header) || form.Get("stats") != "",
	}
	if q := requestFromContext(ctx); q != nil {
		opts.QueryID = q.desc.ID
	}
	if e.remoteRead {
		allowExpired, err := httpapi.BoolParam(form, "allow_expired", false)
		if err != nil {
			return nil, err
		}
		opts.RemoteRead = true
		opts.RequireComplete = !allowExpired
		opts.OnError = w.errStatus.record
	}
	resolution, err := parseMaxResolution(form.Get("max_source_resolution"))
	if err != nil {
		return nil, err
	}
	opts.MaxResolution = resolution
	return querier.WithRequestOptions(ctx, opts), nil
}

// parseMaxResolution parses Thanos' max_source_resolution for querier.RequestOptions.MaxResolution. Nil leaves the
// choice to the querier, and 0 allows only raw samples.
func parseMaxResolution(text string) (*time.Duration, error) {
	switch text {
	case "", "auto":
		return nil, nil
	case "raw":
		return new(time.Duration(0)), nil
	}
	resolution, err := model.ParseDuration(text)
	if err != nil {
		return nil, series.Errorf(series.Invalid, "invalid parameter %q: must be auto, raw or a duration, got %q: %w",
			"max_source_resolution", text, err)
	}
	return new(time.Duration(resolution)), nil
}

// hasNoStore reports whether a request has the no-store directive of RFC 9111.
func hasNoStore(header http.Header) bool {
	directives := strings.Join(header.Values("Cache-Control"), ",")
	for directive := range strings.SplitSeq(directives, ",") {
		if strings.EqualFold(strings.TrimSpace(directive), "no-store") {
			return true
		}
	}
	return false
}
