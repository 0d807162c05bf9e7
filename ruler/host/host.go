// Package host gives the parts of the ruler what they share of their process: its settings, the bucket, and queries and
// writes within common limits, which give the GPU model precedence. It imports none of the parts.
package host

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"net/url"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/promql"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config has the settings that concern several parts of the ruler.
type Config struct {
	rules.Defaults
	// Evaluates is set if the process has the ruler role. Otherwise it only serves the HTTP API.
	Evaluates bool
	// MaxConcurrent limits the queries of rules that run at once.
	MaxConcurrent int
	// PollInterval is how often the stored groups, the late samples and the tenants are listed.
	PollInterval time.Duration
	// Aliases are the other names under which queries find a metric. It may be nil.
	Aliases *alias.Table
	// ExternalURL is the base of the links in alerts.
	ExternalURL *url.URL
	// DefaultTenant is the tenant whose alerts do not get the label varve_tenant.
	DefaultTenant string
}

// Options holds the services of the process.
type Options struct {
	Bucket  objstore.Bucket
	Catalog *catalog.Catalog
	// Query evaluates a query for the tenant of its context, at once. Rules use Host.QueryInTurn.
	Query rules.QueryFunc
	// Write stores results, and returns those that were refused, which is permanent except for series.ReasonRetryLater.
	// It is nil unless Config.Evaluates is set. Rules use Host.WriteResults.
	Write func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error)
	// Memory, if set, returns the bytes that the process uses, and its limit.
	Memory        func() (used, limit int64)
	ReplicaLabels func(tenant string) []string
	Limits        tenant.LimitsFunc

	Logger     *slog.Logger
	Registerer prometheus.Registerer
	Now        func() time.Time
}

// Host is the process, as the parts of the ruler use it. It is safe for concurrent use.
type Host struct {
	Config
	Options

	gate *fair.Gate // Limits the queries of rules.
	// modelGate takes the place of gate for the GPU models, which must not wait for the slow queries of other groups.
	modelGate  *fair.Gate
	modelSteps sync.Map // The tenants whose GPU model is in a live step.

	ruleFailures, operationFailures *prometheus.CounterVec
}

// New returns a Host.
func New(cfg Config, opts Options) *Host {
	tenantLimit := func(tenant string) int { return opts.Limits.For(tenant).MaxConcurrentQueries }
	h := &Host{
		Config: cfg, Options: opts,
		gate: fair.NewGate(cfg.MaxConcurrent, tenantLimit), modelGate: fair.NewGate(cfg.MaxConcurrent, nil),
	}
	h.ruleFailures = h.NewCounter("varve_ruler_rule_failures_total", "Evaluations of rules that failed.", "tenant")
	h.operationFailures = h.NewCounter("varve_ruler_operation_failures_total",
		"Failures of the operations sync, checkpoint, quarantine, recompute and spending. All are retried.", "operation")
	return h
}

// NewCounter registers a counter with one label.
func (h *Host) NewCounter(name, help, label string) *prometheus.CounterVec {
	return promauto.With(h.Registerer).NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{label})
}

// NewGauge registers a gauge.
func (h *Host) NewGauge(name, help string) prometheus.Gauge {
	return promauto.With(h.Registerer).NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
}

// NewGaugeVec registers a gauge with one label.
func (h *Host) NewGaugeVec(name, help, label string) *prometheus.GaugeVec {
	return promauto.With(h.Registerer).NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, []string{label})
}

// CountFailedRules counts n failed evaluations of a tenant's rules.
func (h *Host) CountFailedRules(tenant string, n int) {
	h.ruleFailures.WithLabelValues(tenant).Add(float64(n))
}

// Fail logs and counts the failure of a background operation. It does nothing if err is nil or ctx has ended.
func (h *Host) Fail(ctx context.Context, operation, message string, err error, args ...any) {
	if err != nil && ctx.Err() == nil {
		h.operationFailures.WithLabelValues(operation).Inc()
		h.Logger.Warn(message, append(args, "err", err)...)
	}
}

// MaxResultBytes limits the memory that a tenant's recording rules retain, and that of each replay. The minimum fits
// about ten rules with 100,000 series each.
func (h *Host) MaxResultBytes() int64 {
	const minimum = 512 << 20
	if h.Memory != nil {
		if _, limit := h.Memory(); limit < math.MaxInt64 {
			return max(minimum, limit/8)
		}
	}
	return minimum
}

// modelPrincipal is who the work of the GPU model is charged to. No credential's name starts with a colon.
const modelPrincipal = ":gpu-model"

// AsModel gives the GPU model its own query slots, quota of alerts, and part of the tenant's memory.
func AsModel(ctx context.Context) context.Context {
	return auth.NewContext(ctx, &auth.Principal{Name: modelPrincipal})
}

// QueryInTurn is a rules.QueryFunc that takes turns with the other tenants' rules.
func (h *Host) QueryInTurn(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	gate := h.gate
	if auth.FromContext(ctx).Name == modelPrincipal {
		gate = h.modelGate
	}
	release, err := gate.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	m, err := h.Query(ctx, q)
	name, _ := tenant.FromContext(ctx)
	// The query of a deleted tenant must fail. With an empty result, all of its GPUs would seem to be missing.
	if deleted := h.Catalog.LastSeen(name).CheckOpen(name); deleted != nil {
		return nil, series.Errorf(series.Unavailable, "%v", deleted)
	}
	return m, err
}

// BeginModelStep holds back the tenant's calls of QueryBehindModel until end is called.
func (h *Host) BeginModelStep(tenant string) (end func()) {
	h.modelSteps.Store(tenant, nil)
	return func() { h.modelSteps.Delete(tenant) }
}

// QueryBehindModel makes the work on gaps wait for the current step of the tenant's GPU model. On a busy machine,
// it would otherwise delay alerts, and the steps that are missed would have to be computed again in turn.
func (h *Host) QueryBehindModel(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	name, _ := tenant.FromContext(ctx)
	for {
		if _, inStep := h.modelSteps.Load(name); !inStep {
			return h.QueryInTurn(ctx, q)
		}
		if err := loop.Sleep(ctx, 50*time.Millisecond); err != nil {
			return nil, err
		}
	}
}

// ShedError means that ingesters have refused some results for now, and stored the others.
type ShedError struct{ Refused *series.Rejections }

// Error describes the refusals.
func (e ShedError) Error() string { return e.Refused.Error() }

// WriteResults stores results. After a takeover, some are already stored, so conflicts are not errors.
func (h *Host) WriteResults(ctx context.Context, m promql.Matrix) error {
	name, _ := tenant.FromContext(ctx)
	rejected, err := h.Write(ctx, name, m)
	if err != nil {
		return err
	}
	if rejected.Count(series.ReasonRetryLater) > 0 {
		return series.Errorf(series.Unavailable, "write rule results: %w", ShedError{Refused: rejected})
	}
	if rejected.Total() > rejected.Count(series.ReasonConflict) {
		return fmt.Errorf("results were rejected: %w", rejected)
	}
	return nil
}

// The refusals of a request for which package series has no kind.
var (
	ErrNotFound  = httpapi.NotFound.Errorf("not found")
	ErrForbidden = httpapi.Forbidden.Errorf("forbidden")
)

// Invalid returns the error for a bad request.
func Invalid(format string, args ...any) error { return series.Errorf(series.Invalid, format, args...) }

// OnePerTenant is the limit of a fair.Gate that admits one request of each tenant.
func OnePerTenant(string) int { return 1 }

const (
	// BucketTimeout limits a call to the bucket that evaluations or requests wait for.
	BucketTimeout = 10 * time.Second
	// StatusTimeout lets the rules API answer while the bucket hangs.
	StatusTimeout = 2 * time.Second
)

// WithBucketTimeout returns the context for a call that BucketTimeout limits.
func WithBucketTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(bucket.LimitWait(ctx), BucketTimeout)
}

// ReadObject is bucket.ReadObject within BucketTimeout.
func ReadObject(ctx context.Context, bkt objstore.BucketReader, name string, limit int64) ([]byte, error) {
	ctx, cancel := WithBucketTimeout(ctx)
	defer cancel()
	return bucket.ReadObject(ctx, bkt, name, limit)
}

// ReplaceObject is format.WriteObject for an object that the caller has not read, within BucketTimeout. It refuses
// to overwrite an object in the format of a newer release.
func ReplaceObject(ctx context.Context, bkt objstore.Bucket, name string, v any) error {
	ctx, cancel := WithBucketTimeout(ctx)
	defer cancel()
	if err := format.CheckObjects(ctx, bkt, name); err != nil {
		return err
	}
	return format.WriteObject(ctx, bkt, name, v)
}

// DeleteObjects deletes objects within BucketTimeout, unless one of them has the format of a newer release.
func DeleteObjects(ctx context.Context, bkt objstore.Bucket, names ...string) error {
	ctx, cancel := WithBucketTimeout(ctx)
	defer cancel()
	if err := format.CheckObjects(ctx, bkt, names...); err != nil {
		return err
	}
	return bucket.Delete(ctx, bkt, names...)
}
