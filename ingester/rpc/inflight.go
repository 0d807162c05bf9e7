package rpc

import (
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

// admit reserves memory for a request and returns the number of bytes the caller must release. The request's own size
// is excluded from the check so that oversized requests can succeed. Requests with labels, which may be slow because
// they create series, are rejected once their tenant uses half the limit. That leaves room for samples of existing
// series.
func (l *inflightLimiter) admit(account *fair.Account, in *ingesterpb.AppendRequest) (reserved int64, err error) {
	used := l.quota.Used()
	mayCreateSeries := len(in.GetLabeled()) > 0
	if mayCreateSeries && account.TenantUsed() >= l.limit/2 {
		return 0, l.reject(account.TenantUsed(), l.limit/2)
	}
	// Asking for one byte tests whether there is any room. A tenant below its fair share may exceed the limit.
	if !account.Allows(1, l.limit) {
		return 0, l.reject(used, l.limit)
	}
	reserved = requestSize(in)
	account.Add(reserved)
	return reserved, nil
}

// reject counts a rejected request, and returns its error.
func (l *inflightLimiter) reject(used, limit int64) error {
	l.rejected.Inc()
	return series.Errorf(series.Unavailable,
		"ingester overloaded: %d bytes of writes in flight (limit %d)", used, limit)
}

// requestSize estimates the bytes used by a request and its decoded batch, excluding resolved labels.
func requestSize(in *ingesterpb.AppendRequest) int64 {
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
	return int64(size)
}
