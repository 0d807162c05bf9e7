package api

import (
	"cmp"
	"context"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/tenant"
)

// States of a request.
const (
	stateQueued  = "queued"
	stateRunning = "running"
	stateSending = "sending" // the result is complete, and the client is reading it
)

// request is a read request from its admission until the client has read the response.
type request struct {
	tenant  string // see joinTenants
	started time.Time
	budget  *budget.Budget
	stats   *querystats.Stats
	cancel  context.CancelCauseFunc

	client   fair.Client
	inFlight prometheus.Gauge

	mu        sync.Mutex // guards the fields below
	desc      description
	state     string
	queueTime time.Duration
	slot      *fair.Slot // set while the request holds or awaits a slot
}

// description says what a request asks for. Times are as the client wrote them.
type description struct {
	ID         string `json:"id"` // A piece has that of the whole query.
	Endpoint   string `json:"endpoint"`
	Query      string `json:"query,omitempty"`
	Time       string `json:"time,omitempty"`
	Start      string `json:"start,omitempty"`
	End        string `json:"end,omitempty"`
	Step       string `json:"step,omitempty"`
	Client     string `json:"client,omitempty"`
	Matchers   string `json:"matchers,omitempty"` // the series to which the credential is restricted
	Credential string `json:"credential,omitempty"`
}

// maxQueryText limits each parameter in the slow-query log and the list of active queries, in bytes.
const maxQueryText = 8 << 10

func truncate(text string) string {
	if len(text) <= maxQueryText {
		return text
	}
	return strings.ToValidUTF8(text[:maxQueryText], "") + "..."
}

// setParameters adds the parameters of an HTTP request to the description.
func (q *request) setParameters(form url.Values) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.desc.Query = truncate(cmp.Or(form.Get("query"), strings.Join(form["match[]"], " or ")))
	q.desc.Start = truncate(form.Get("start"))
	q.desc.End = truncate(form.Get("end"))
	q.desc.Step = truncate(form.Get("step"))
	// Show a plausible number of seconds as a duration: "90" becomes "1m30s".
	if seconds, err := strconv.ParseFloat(q.desc.Step, 64); err == nil && seconds >= .001 && seconds < 1e9 {
		q.desc.Step = formatStep(int64(math.Round(seconds * 1000)))
	}
	isInstant := q.desc.Endpoint == "query" || (q.desc.Endpoint == "explain" && q.desc.Step == "")
	if isInstant {
		q.desc.Time = cmp.Or(truncate(form.Get("time")), formatTime(q.started.UnixMilli()))
	}
}

func formatTime(ms int64) string { return strconv.FormatFloat(float64(ms)/1000, 'f', -1, 64) }

func formatStep(ms int64) string {
	return model.Duration(time.Duration(ms) * time.Millisecond).String()
}

type requestKey struct{}

// requestFromContext returns the request that ctx belongs to, or nil if its endpoint has no gate.
func requestFromContext(ctx context.Context) *request {
	q, _ := ctx.Value(requestKey{}).(*request)
	return q
}

// joinTenants returns the tenants of a request as X-Scope-OrgID lists them.
func joinTenants(ctx context.Context) string { return strings.Join(tenant.AllFromContext(ctx), "|") }

// admit gives a request its memory budget and lists it as queued. ctx must carry a tenant. The caller must call finish.
func (a *API) admit(ctx context.Context, desc description) (context.Context, *request, error) {
	desc.Credential = auth.FromContext(ctx).Name
	desc.Matchers = tenant.RestrictionFromContext(ctx).Selector
	q := &request{tenant: joinTenants(ctx), started: time.Now(), desc: desc, state: stateQueued}
	var err error
	if ctx, q.budget, err = a.deps.Memory.Admit(ctx, a.cfg.MaxMemory); err != nil {
		return ctx, nil, err
	}
	ctx, q.cancel = context.WithCancelCause(ctx)
	q.client = fair.Reader(ctx)
	q.inFlight = a.metrics.inFlight
	ctx, q.stats = querystats.NewContext(ctx)
	a.active.Store(q, nil)
	return context.WithValue(ctx, requestKey{}, q), q, nil
}

// claim requests a slot of g, which is the right to run one request. The slot is released by startSending or finish.
func (q *request) claim(g *gate) *fair.Slot {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.slot = g.Request(q.client)
	return q.slot
}

// start records that the request has been granted its slot.
func (q *request) start() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.state = stateRunning
	q.queueTime = time.Since(q.started)
	q.inFlight.Inc()
}

// sendBytes is the memory of a response in transit: the compressor, the encoder's buffer and the connection.
const sendBytes = 1 << 20

// startSending reserves the memory for sending the response and releases the slot, so that a slow client does not block
// other queries. Without that memory, the request keeps its slot. Either way, the number of slow clients is bounded.
func (q *request) startSending(bodyBytes int64) {
	unreservedBody := max(0, bodyBytes-q.budget.Used())
	if err := q.budget.Reserve(sendBytes + unreservedBody); err == nil {
		q.releaseSlot()
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.state = stateSending
}

func (q *request) releaseSlot() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.slot == nil {
		return
	}
	if q.state != stateQueued {
		q.inFlight.Dec()
	}
	q.slot.Release()
	q.slot = nil
}

// finish releases what the request holds, and logs it if it was slow or too large. code is its HTTP status.
func (a *API) finish(q *request, code int) {
	q.releaseSlot()
	q.cancel(nil)
	q.budget.Close()
	a.active.Delete(q)

	switch {
	case code == http.StatusUnprocessableEntity && q.budget.WasExceeded():
		a.logRequest("query exceeded its memory limit", q, code)
	case a.cfg.SlowQueryThreshold != 0 && time.Since(q.started) >= a.cfg.SlowQueryThreshold:
		a.logRequest("slow query", q, code)
	}
}

// logRequest logs a warning with the parameters and the cost of a request.
func (a *API) logRequest(message string, q *request, code int) {
	s := q.status()
	args := []any{"tenant", q.tenant, "endpoint", s.Endpoint}
	addIfSet := func(key, value string) {
		if value != "" {
			args = append(args, key, value)
		}
	}
	addIfSet("query", s.Query)
	addIfSet("eval_time", s.Time) // The logger itself uses the key "time".
	addIfSet("start", s.Start)
	addIfSet("end", s.End)
	addIfSet("step", s.Step)
	addIfSet("credential", s.Credential)
	args = append(args, "client", s.Client, "status", code,
		"duration_seconds", s.Duration, "queue_seconds", s.QueueTime, "peak_memory_bytes", s.PeakMemory,
		"series", s.Series, "samples", s.Samples, "cached_steps", s.CachedSteps,
		"bucket_bytes", s.BucketBytes, "cache_bytes", s.CacheBytes, "ingester_bytes", s.IngesterBytes, "id", s.ID)
	a.log.Warn(message, args...)
}

// requestStatus is an element of the list of active queries.
type requestStatus struct {
	description
	Querier       string    `json:"querier,omitempty"` // The node name, in a list of all queriers.
	Tenant        string    `json:"tenant"`
	State         string    `json:"state"`
	Received      time.Time `json:"received"`
	Duration      float64   `json:"durationSeconds"` // includes QueueTime
	QueueTime     float64   `json:"queueSeconds"`
	Memory        int64     `json:"memoryBytes"`
	PeakMemory    int64     `json:"peakMemoryBytes"`
	Series        int64     `json:"series"`
	Samples       int64     `json:"samples"`
	BucketBytes   int64     `json:"bucketBytes"`
	CacheBytes    int64     `json:"cacheBytes"`
	CachedSteps   int64     `json:"cachedSteps"`
	IngesterBytes int64     `json:"ingesterBytes"`
}

func (q *request) status() requestStatus {
	q.mu.Lock()
	defer q.mu.Unlock()
	duration := time.Since(q.started)
	queueTime := q.queueTime
	if q.state == stateQueued {
		queueTime = duration
	}
	seconds := func(d time.Duration) float64 { return float64(d.Milliseconds()) / 1000 }
	return requestStatus{
		description:   q.desc,
		Tenant:        q.tenant,
		State:         q.state,
		Received:      q.started.UTC(),
		Duration:      seconds(duration),
		QueueTime:     seconds(queueTime),
		Memory:        q.budget.Used(),
		PeakMemory:    q.budget.Peak(),
		Series:        q.stats.Series.Load(),
		Samples:       q.stats.Samples.Load(),
		BucketBytes:   q.stats.BucketBytes.Load(),
		CachedSteps:   q.stats.CachedSteps.Load(),
		CacheBytes:    q.stats.CacheBytes.Load(),
		IngesterBytes: q.stats.IngesterBytes.Load(),
	}
}
