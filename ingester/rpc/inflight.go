package rpc

import (
	"errors"
	"unsafe"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// inflightLimiter limits the memory used by concurrent writes. Each distributor limits its own queue for a slow
// ingester, but only the ingester can limit their sum.
type inflightLimiter struct {
	quota    fair.Quota
	limit    int64
	rejected prometheus.Counter
}

func (l *inflightLimiter) register(reg prometheus.Registerer) {
	l.rejected = promauto.With(reg).NewCounter(prometheus.CounterOpts{
		Name: "varve_ingester_inflight_rejected_total",
		Help: "Total number of append requests rejected because the in-flight bytes limit was reached.",
	})
	promauto.With(reg).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_ingester_inflight_bytes",
		Help: "Estimated memory used by in-flight append requests, in bytes.",
	}, func() float64 { return float64(l.quota.Used()) })
}

// admit reserves memory for a request, except for its resolved labels. The request's own size is excluded from all
// checks so that oversized requests can succeed.
func (l *inflightLimiter) admit(account *fair.Account, in *ingesterpb.AppendRequest) (reservation, error) {
	r := reservation{limiter: l, account: account}
	if len(in.GetLabeled()) > 0 {
		if err := r.checkRoomForLabels(); err != nil {
			return reservation{}, err
		}
	}
	// Asking for one byte tests whether there is any room. A tenant below its fair share may exceed the limit.
	if !account.Allows(1, l.limit) {
		return reservation{}, l.reject(l.quota.Used(), l.limit)
	}
	r.grow(requestSize(in))
	return r, nil
}

var errOverloaded = errors.New("ingester overloaded")

// reject counts a rejected request, and returns its error.
func (l *inflightLimiter) reject(used, limit int64) error {
	l.rejected.Inc()
	return series.Errorf(series.Unavailable, "%w: %d bytes of writes in flight (limit %d)", errOverloaded, used, limit)
}

// reservation is the memory of one request.
type reservation struct {
	limiter *inflightLimiter
	account *fair.Account
	bytes   int64
}

func (r *reservation) grow(n int) {
	r.bytes += int64(n)
	r.account.Add(int64(n))
}

func (r *reservation) release() { r.account.Add(-r.bytes) }

// checkRoomForLabels fails if the tenant's other requests use half the limit. Requests with labels may be slow, because
// they create series, and must leave room for samples of existing series.
func (r *reservation) checkRoomForLabels() error {
	others := r.account.TenantUsed() - r.bytes
	if limit := r.limiter.limit / 2; others >= limit {
		return r.limiter.reject(others, limit)
	}
	return nil
}

// requestSize estimates the bytes used by a request and its decoded batch, excluding resolved labels.
func requestSize(in *ingesterpb.AppendRequest) int {
	const (
		perNumber = 8
		perSample = int(unsafe.Sizeof(series.Sample{}))
		perEntry  = int(unsafe.Sizeof(series.Entry{}))
	)
	entries := len(in.GetRefs()) + len(in.GetLabeledIndexes())
	samples := len(in.GetValues())
	numbers := entries + samples + len(in.GetCounts()) + len(in.GetTimestamps()) + len(in.GetStartOffsets())
	numbers += len(in.GetOrigins())
	size := perNumber*numbers + perSample*samples + perEntry*entries
	size += 2 * len(in.GetLabeled()) // The decoded form is about as large as the encoded one.
	for _, m := range in.GetMetadata() {
		size += 2 * (len(m.GetMetricFamilyName()) + len(m.GetType()) + len(m.GetUnit()) + len(m.GetHelp()))
	}
	return size
}
