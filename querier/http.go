package querier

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

	ranges "github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
	storewire "github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
)

// apiPath is where Prometheus' API stands.
const apiPath = "/api/v1"

// endpoint is one path.
type endpoint struct {
	name    string // as metrics show it
	methods []string
	handler http.Handler
	// gate bounds how many requests run at one time, nil for what costs nothing.
	gate *gate
	// remoteRead marks the one endpoint whose body and answer are protobuf.
	remoteRead bool
	// mute marks endpoints whose answers have no room for warnings, so that they are complete or errors.
	mute bool
}

// labelValues is the one path with a parameter in it.
const labelValues = "/label/:name/values"

// routes lists every endpoint with the methods that Prometheus gives it.
func (q *Querier) routes(router http.Handler) map[string]*endpoint {
	api := q.compressed(router)
	get, both := []string{http.MethodGet}, []string{http.MethodGet, http.MethodPost}
	write := []string{http.MethodPost, http.MethodPut}
	table := map[string]*endpoint{}
	add := func(h http.Handler, g *gate, methods []string, paths ...string) {
		for _, p := range paths {
			table[apiPath+p] = &endpoint{name: strings.TrimPrefix(p, "/"), methods: methods, handler: h, gate: g}
		}
	}
	add(api, q.queries, both, "/query", "/query_range", "/query_exemplars", "/labels", "/series")
	add(api, q.queries, get, labelValues)
	add(api, q.queries, both, "/format_query", "/parse_query")
	add(q.compressed(q.describeMetrics(router)), q.queries, both, "/search/metric_names")
	add(api, q.queries, both, "/search/label_names", "/search/label_values")
	add(api, nil, get, "/scrape_pools", "/scrape_pools/config", "/targets", "/targets/metadata", "/targets/relabel_steps",
		"/alertmanagers", "/alerts", "/rules", "/features", "/notifications", "/notifications/live", "/openapi.yaml",
		"/status/runtimeinfo", "/status/flags", "/status/self_metrics", "/status/walreplay")
	manage := api
	if q.opts.Delete == nil {
		manage = q.own(q.refuseAdmin)
	}
	add(manage, nil, write, "/admin/tsdb/delete_series", "/admin/tsdb/clean_tombstones", "/admin/tsdb/snapshot")
	add(q.own(q.serveMetadata), q.queries, get, "/metadata")
	add(q.own(q.serveTSDBStatus), q.queries, get, "/status/tsdb")
	add(q.own(q.serveBlocks), q.queries, get, "/status/tsdb/blocks")
	add(q.own(q.serveBuildInfo), nil, get, "/status/buildinfo")
	add(q.own(q.serveConfig), nil, get, "/status/config")
	add(router, q.reads, []string{http.MethodPost}, "/read") // which compresses by itself
	table[apiPath+"/read"].remoteRead = true
	table["/federate"] = &endpoint{name: "federate", methods: get, handler: q.own(q.serveFederate), gate: q.queries}
	for _, p := range []string{apiPath + "/read", apiPath + "/query_exemplars", "/federate"} {
		table[p].mute = true
	}
	return table
}

// own gives an endpoint of ours what Prometheus' have: CORS headers and compression.
func (q *Querier) own(serve func(http.ResponseWriter, *http.Request)) http.Handler {
	return q.compressed(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		httputil.SetCORS(w, q.api.CORSOrigin, r)
		serve(w, r)
	}))
}

// newCompressor returns what compresses a handler's answers for clients that take gzip. Prometheus' API would do so by itself, but makes a new
// compressor for each answer, however short, which takes more memory than most queries do: so the handler does not get to see what the client takes.
func newCompressor() (func(http.Handler) http.Handler, error) {
	compress, err := gzhttp.NewWrapper(gzhttp.EnableZstd(false))
	if err != nil {
		return nil, fmt.Errorf("set up compression: %w", err)
	}
	return func(h http.Handler) http.Handler {
		return compress(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r = r.WithContext(r.Context()) // a copy: a handler must not change its request
			r.Header = maps.Clone(r.Header)
			r.Header.Del("Accept-Encoding")
			h.ServeHTTP(w, r)
		}))
	}, nil
}

// ServeHTTP answers /federate, and below /api/v1: everything there, unknown paths included, is JSON as Prometheus' clients
// expect it.
func (q *Querier) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	started := time.Now()
	patient := newPatientWriter(w, q.cfg.WriteTimeout)
	name := "unknown"
	e := q.find(r.URL.Path)
	if e != nil {
		name = e.name
	}
	defer func() {
		// What is still buffered has the same time to leave.
		patient.extend()
		q.metrics.duration.WithLabelValues(name, strconv.Itoa(patient.code)).Observe(time.Since(started).Seconds())
	}()
	switch {
	case r.Method == http.MethodOptions:
		httputil.SetCORS(patient, q.api.CORSOrigin, r)
		patient.WriteHeader(http.StatusNoContent)
	case e == nil:
		q.refuseEarly(patient, r, http.StatusNotFound, "not_found", fmt.Sprintf("there is no endpoint %s", r.URL.Path))
	case !slices.Contains(e.methods, r.Method):
		patient.Header().Set("Allow", strings.Join(append(slices.Clone(e.methods), http.MethodOptions), ", "))
		q.refuseEarly(patient, r, http.StatusMethodNotAllowed, "bad_data", fmt.Sprintf("%s takes %s, not %s", r.URL.Path, strings.Join(e.methods, " and "), r.Method))
	default:
		q.serve(patient, r, e)
	}
}

func (q *Querier) refuseEarly(w http.ResponseWriter, r *http.Request, code int, errorType, message string) {
	httputil.SetCORS(w, q.api.CORSOrigin, r)
	q.refuseAs(w, code, errorType, message)
}

func (q *Querier) find(path string) *endpoint {
	if e := q.endpoints[path]; e != nil {
		return e
	}
	if name, ok := strings.CutPrefix(path, apiPath+"/label/"); ok {
		if name, ok = strings.CutSuffix(name, "/values"); ok && name != "" && !strings.Contains(name, "/") {
			return q.endpoints[apiPath+labelValues]
		}
	}
	return nil
}

// answerTimeouts is how many times the time of a query its whole request may take,
// the client's reading of it included.
const answerTimeouts = 5

// serve runs a request through what all endpoints share: the tenant, the bounds of
// the body, the slot, the time.
func (q *Querier) serve(w *patientWriter, r *http.Request, e *endpoint) {
	ctx, err := q.prepare(w, r, e)
	if err != nil {
		httputil.SetCORS(w, q.api.CORSOrigin, r)
		var large *http.MaxBytesError
		if errors.As(err, &large) {
			q.refuseAs(w, http.StatusRequestEntityTooLarge, "bad_data", fmt.Sprintf("the body is larger than %d bytes, the most allowed", large.Limit))
			return
		}
		q.refuse(w, r, err)
		return
	}
	budget := q.reading.NewBudget(q.cfg.MaxBytes, "--query.max-bytes")
	defer budget.End()
	ctx = storewire.WithBudget(ctx, budget)
	if e.gate != nil {
		if err := e.gate.enter(ctx); err != nil {
			httputil.SetCORS(w, q.api.CORSOrigin, r)
			q.refuse(w, r, err)
			return
		}
		defer e.gate.leave()
		q.metrics.running.Inc()
		defer q.metrics.running.Dec()
		// PromQL queries start the same time anew when they are evaluated; for all else
		// this is the only bound. A remote read reads while it writes.
		timeout, most := q.cfg.Timeout, answerTimeouts*q.cfg.Timeout
		if e.remoteRead {
			timeout = most
		}
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
		w.end = time.Now().Add(most)
	}
	ctx, _ = ranges.WithStats(ctx)
	inner := r.WithContext(ctx)
	at := *r.URL
	at.Path, at.RawPath = strings.TrimPrefix(at.Path, apiPath), "" // as Prometheus' router has it
	inner.URL = &at
	e.handler.ServeHTTP(w, inner)
}

// readMatchers returns the body of a remote read with bare sets in its matchers. It finds matchers that cannot be, which Prometheus' handler would call its own
// fault. What else is wrong with a remote read that handler says itself.
func readMatchers(r *http.Request, body []byte) ([]byte, error) {
	r.Body = io.NopCloser(bytes.NewReader(body))
	req, err := remote.DecodeReadRequest(r)
	if err != nil {
		return body, nil
	}
	patterns := 0
	for i, query := range req.Queries {
		for _, m := range query.Matchers {
			if m.Type == prompb.LabelMatcher_RE || m.Type == prompb.LabelMatcher_NRE {
				m.Value = bareSet(m.Value)
				patterns += compiledBytes(m.Value)
			}
		}
		if err := checkPatterns(patterns); err != nil {
			return nil, err
		}
		if _, err := remote.FromLabelMatchers(query.Matchers); err != nil {
			return nil, series.Errorf(series.Invalid, "query %d of the remote read: %w", i+1, err)
		}
	}
	changed, err := req.Marshal()
	if err != nil {
		return nil, fmt.Errorf("encode the remote read anew: %w", err)
	}
	return snappy.Encode(nil, changed), nil
}

// prepare reads what the request says apart from the query.
func (q *Querier) prepare(w *patientWriter, r *http.Request, e *endpoint) (context.Context, error) {
	name, err := tenant.FromRequest(r, q.cfg.DefaultTenant)
	if err != nil {
		return nil, err
	}
	ctx := tenant.NewContext(r.Context(), name)
	if e.mute {
		ctx = withoutWarnings(ctx)
	}
	r.Body = http.MaxBytesReader(w.ResponseWriter, r.Body, q.cfg.MaxBodyBytes)
	if e.remoteRead {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return nil, series.Errorf(series.Invalid, "read body: %w", err)
		}
		if body, err = readMatchers(r, body); err != nil {
			return nil, err
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		w.failure = &failure{}
		return readSwitches(context.WithValue(ctx, failureKey{}, w.failure), r.URL.Query())
	}
	if err := r.ParseForm(); err != nil {
		return nil, series.Errorf(series.Invalid, "parse form: %w", err)
	}
	if err := uniteSelectors(r.Form); err != nil {
		return nil, err
	}
	if err := checkQueries(r.Form, e.name == "format_query"); err != nil {
		return nil, err
	}
	if e.name != "format_query" && e.name != "parse_query" { // which show the expression
		for _, texts := range [][]string{r.Form["query"], r.Form["match[]"]} {
			for i := range texts {
				texts[i] = bareSets(texts[i])
			}
		}
	}
	if e.name == "query_range" {
		if err := checkStep(r.Form); err != nil {
			return nil, err
		}
	}
	return readSwitches(ctx, r.Form)
}

// readSwitches reads the parameters that Prometheus does not have.
func readSwitches(ctx context.Context, form url.Values) (context.Context, error) {
	partial, err := readSwitch(form, "partial_response", false)
	if err != nil {
		return nil, err
	}
	dedup, err := readSwitch(form, "dedup", true)
	if err != nil {
		return nil, err
	}
	renamed, err := readSwitch(form, "renamed", true)
	if err != nil {
		return nil, err
	}
	if text := form.Get("max_source_resolution"); text != "" && text != "auto" {
		most, err := model.ParseDuration(text)
		if err != nil {
			return nil, series.Errorf(series.Invalid, "invalid parameter %q: %q is neither auto nor a duration: %w",
				"max_source_resolution", text, err)
		}
		ctx = withCoarsest(ctx, time.Duration(most))
	}
	if partial && canWarn(ctx) {
		ctx = series.AllowPartial(ctx)
	}
	if !dedup {
		ctx = showTwins(ctx)
	}
	if !renamed {
		ctx = storedNames(ctx)
	}
	return ctx, nil
}

func readSwitch(form url.Values, name string, otherwise bool) (bool, error) {
	s := form.Get(name)
	if s == "" {
		return otherwise, nil
	}
	on, err := strconv.ParseBool(s)
	if err != nil {
		return false, series.Errorf(series.Invalid, "invalid parameter %q: %q is neither true nor false", name, s)
	}
	return on, nil
}
