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
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/golang/snappy"
	"github.com/klauspost/compress/gzhttp"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage/remote"
	"github.com/prometheus/prometheus/util/httputil"

	"github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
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

// routes returns the endpoints by path, with the same methods as in Prometheus.
func (a *API) routes(router http.Handler) map[string]*endpoint {
	api := a.compress(router)
	get, getPost := []string{http.MethodGet}, []string{http.MethodGet, http.MethodPost}
	postPut := []string{http.MethodPost, http.MethodPut}
	table := map[string]*endpoint{}
	add := func(h http.Handler, g *gate, methods []string, paths ...string) {
		for _, p := range paths {
			table[apiPath+p] = &endpoint{name: strings.TrimPrefix(p, "/"), methods: methods, handler: h, gate: g}
		}
	}
	add(api, a.queryGate, getPost, "/query", "/query_range", "/query_exemplars", "/labels", "/series")
	add(api, a.queryGate, get, labelValuesPath)
	add(api, a.queryGate, getPost, "/format_query", "/parse_query")
	add(a.compress(a.withMetadata(router)), a.queryGate, getPost, "/search/metric_names")
	add(api, a.queryGate, getPost, "/search/label_names", "/search/label_values")
	add(api, nil, get, "/scrape_pools", "/scrape_pools/config", "/targets", "/targets/metadata", "/targets/relabel_steps",
		"/alertmanagers", "/alerts", "/rules", "/features", "/notifications", "/notifications/live", "/openapi.yaml",
		"/status/runtimeinfo", "/status/flags", "/status/self_metrics", "/status/walreplay")
	adminHandler := api
	if a.opts.Delete == nil {
		adminHandler = a.wrap(a.serveAdminDisabled)
	}
	add(adminHandler, nil, postPut, "/admin/tsdb/delete_series", "/admin/tsdb/clean_tombstones", "/admin/tsdb/snapshot")
	add(a.wrap(a.serveMetadata), a.queryGate, get, "/metadata")
	add(a.wrap(a.serveTSDBStatus), a.queryGate, get, "/status/tsdb")
	add(a.wrap(a.serveBlocks), a.queryGate, get, "/status/tsdb/blocks")
	add(a.wrap(a.serveBuildInfo), nil, get, "/status/buildinfo")
	add(a.wrap(a.serveConfig), nil, get, "/status/config")
	add(router, a.remoteReadGate, []string{http.MethodPost}, "/read") // handles its own compression
	table[apiPath+"/read"].remoteRead = true
	table["/federate"] = &endpoint{name: "federate", methods: get, handler: a.wrap(a.serveFederate), gate: a.queryGate}
	for _, p := range []string{apiPath + "/read", apiPath + "/query_exemplars", "/federate"} {
		table[p].noWarnings = true
	}
	return table
}

// wrap adds CORS headers and compression to a handler implemented in this package.
func (a *API) wrap(serve func(http.ResponseWriter, *http.Request)) http.Handler {
	return a.compress(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		httputil.SetCORS(w, a.upstream.CORSOrigin, r)
		serve(w, r)
	}))
}

// newCompressor returns gzip middleware. It hides Accept-Encoding from the wrapped handler because Prometheus' API
// allocates a new compressor for every response, which takes more memory than most queries.
func newCompressor() (func(http.Handler) http.Handler, error) {
	compress, err := gzhttp.NewWrapper(gzhttp.EnableZstd(false))
	if err != nil {
		return nil, fmt.Errorf("set up compression: %w", err)
	}
	return func(h http.Handler) http.Handler {
		return compress(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r = r.WithContext(r.Context()) // copy, since handlers must not modify the request
			r.Header = maps.Clone(r.Header)
			r.Header.Del("Accept-Encoding")
			h.ServeHTTP(w, r)
		}))
	}, nil
}

// ServeHTTP serves /federate and /api/v1. Unknown paths and methods get a JSON error, as Prometheus clients expect.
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
	case r.Method == http.MethodOptions:
		httputil.SetCORS(dw, a.upstream.CORSOrigin, r)
		dw.WriteHeader(http.StatusNoContent)
	case e == nil:
		a.rejectWithCORS(dw, r, http.StatusNotFound, "not_found", fmt.Sprintf("unknown endpoint %s", r.URL.Path))
	case !slices.Contains(e.methods, r.Method):
		dw.Header().Set("Allow", strings.Join(append(slices.Clone(e.methods), http.MethodOptions), ", "))
		message := fmt.Sprintf("%s supports %s, not %s", r.URL.Path, strings.Join(e.methods, " and "), r.Method)
		a.rejectWithCORS(dw, r, http.StatusMethodNotAllowed, "bad_data", message)
	default:
		a.serve(dw, r, e)
	}
}

func (a *API) rejectWithCORS(w http.ResponseWriter, r *http.Request, code int, errorType, message string) {
	httputil.SetCORS(w, a.upstream.CORSOrigin, r)
	a.writeError(w, code, errorType, message)
}

func (a *API) lookup(path string) *endpoint {
	if e := a.endpoints[path]; e != nil {
		return e
	}
	if name, ok := strings.CutPrefix(path, apiPath+"/label/"); ok {
		if name, ok = strings.CutSuffix(name, "/values"); ok && name != "" && !strings.Contains(name, "/") {
			return a.endpoints[apiPath+labelValuesPath]
		}
	}
	return nil
}

// requestTimeoutFactor limits a whole request, including writing the response, to this multiple of the query timeout.
const requestTimeoutFactor = 5

// serve applies the size, concurrency and time limits and calls the endpoint's handler.
func (a *API) serve(w *deadlineWriter, r *http.Request, e *endpoint) {
	ctx, err := a.prepare(w, r, e)
	if err != nil {
		httputil.SetCORS(w, a.upstream.CORSOrigin, r)
		var tooLarge *http.MaxBytesError
		if errors.As(err, &tooLarge) {
			message := fmt.Sprintf("request body exceeds the limit of %d bytes", tooLarge.Limit)
			a.writeError(w, http.StatusRequestEntityTooLarge, "bad_data", message)
			return
		}
		a.respondError(w, r, err)
		return
	}
	budget := a.fetchPool.NewBudget(a.cfg.MaxFetchedBytes, "--query.max-fetched-bytes")
	defer budget.Release()
	ctx = storerpc.WithBudget(ctx, budget)
	if e.gate != nil {
		if err := e.gate.acquire(ctx); err != nil {
			httputil.SetCORS(w, a.upstream.CORSOrigin, r)
			a.respondError(w, r, err)
			return
		}
		defer e.gate.release()
		a.metrics.inFlight.Inc()
		defer a.metrics.inFlight.Dec()
		// The engine has its own timeout, but other endpoints rely on this one. Remote read keeps reading data while it
		// streams the response, so it gets the longer timeout.
		timeout, requestTimeout := a.cfg.Timeout, requestTimeoutFactor*a.cfg.Timeout
		if e.remoteRead {
			timeout = requestTimeout
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
		w.end = time.Now().Add(requestTimeout)
	}
	ctx, _ = rangecache.WithStats(ctx)
	inner := r.WithContext(ctx)
	u := *r.URL
	u.Path, u.RawPath = strings.TrimPrefix(u.Path, apiPath), "" // Prometheus' router expects no prefix
	inner.URL = &u
	e.handler.ServeHTTP(w, inner)
}

// rewriteReadRequest rewrites a remote read's matchers from (a|b) to the faster a|b. It also validates them, because
// Prometheus' handler reports invalid matchers as internal errors. Decoding errors are left to that handler.
func rewriteReadRequest(r *http.Request, body []byte) ([]byte, error) {
	r.Body = io.NopCloser(bytes.NewReader(body))
	req, err := remote.DecodeReadRequest(r)
	if err != nil {
		return body, nil
	}
	regexpBytes := 0
	for i, query := range req.Queries {
		for _, m := range query.Matchers {
			if m.Type == prompb.LabelMatcher_RE || m.Type == prompb.LabelMatcher_NRE {
				m.Value = unwrapSet(m.Value)
				regexpBytes += compiledBytes(m.Value)
			}
		}
		if err := checkRegexpBytes(regexpBytes); err != nil {
			return nil, err
		}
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

// prepare validates and normalizes the request, and returns a context with its tenant and options.
func (a *API) prepare(w *deadlineWriter, r *http.Request, e *endpoint) (context.Context, error) {
	tenantID, err := tenant.FromRequest(r, a.cfg.DefaultTenant)
	if err != nil {
		return nil, err
	}
	ctx := tenant.NewContext(r.Context(), tenantID)
	r.Body = http.MaxBytesReader(w.ResponseWriter, r.Body, a.cfg.MaxBodyBytes)
	if e.remoteRead {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return nil, series.Errorf(series.Invalid, "read body: %w", err)
		}
		if body, err = rewriteReadRequest(r, body); err != nil {
			return nil, err
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		w.errStatus = &errorStatus{}
		return parseOptions(ctx, w, e, r.URL.Query())
	}
	if err := r.ParseForm(); err != nil {
		return nil, series.Errorf(series.Invalid, "parse form: %w", err)
	}
	if err := dedupSelectors(r.Form); err != nil {
		return nil, err
	}
	if err := checkQueries(r.Form, e.name == "format_query"); err != nil {
		return nil, err
	}
	if e.name != "format_query" && e.name != "parse_query" { // these echo the expression
		for _, exprs := range [][]string{r.Form["query"], r.Form["match[]"]} {
			for i := range exprs {
				exprs[i] = unwrapSets(exprs[i])
			}
		}
	}
	if e.name == "query_range" {
		if err := checkStep(r.Form); err != nil {
			return nil, err
		}
	}
	return parseOptions(ctx, w, e, r.Form)
}

// parseOptions adds the parameters that extend Prometheus' API to ctx.
func parseOptions(ctx context.Context, w *deadlineWriter, e *endpoint, form url.Values) (context.Context, error) {
	partial, err := boolParam(form, "partial_response", false)
	if err != nil {
		return nil, err
	}
	dedup, err := boolParam(form, "dedup", true)
	if err != nil {
		return nil, err
	}
	aliases, err := boolParam(form, "aliases", true)
	if err != nil {
		return nil, err
	}
	// NoWarnings makes a bucket outage an error. Federation is exempt, because the ingesters hold all that it reads.
	opts := querier.RequestOptions{NoDedup: !dedup, NoAliases: !aliases, NoWarnings: e.noWarnings && e.name != "federate"}
	if w.errStatus != nil {
		opts.OnError = w.errStatus.record
	}
	if text := form.Get("max_source_resolution"); text != "" && text != "auto" {
		resolution, err := model.ParseDuration(text)
		if err != nil {
			return nil, series.Errorf(series.Invalid, "invalid parameter %q: must be auto or a duration, got %q: %w",
				"max_source_resolution", text, err)
		}
		opts.MaxResolution = (*time.Duration)(&resolution)
	}
	if partial && !e.noWarnings {
		ctx = series.AllowPartial(ctx)
	}
	return querier.WithRequestOptions(ctx, opts), nil
}

func boolParam(form url.Values, name string, fallback bool) (bool, error) {
	s := form.Get(name)
	if s == "" {
		return fallback, nil
	}
	on, err := strconv.ParseBool(s)
	if err != nil {
		return false, series.Errorf(series.Invalid, "invalid parameter %q: must be true or false, got %q", name, s)
	}
	return on, nil
}
