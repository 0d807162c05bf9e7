package distributor

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// testNow is the initial time of the fake clock.
var testNow = time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC)

func ms(t time.Time) int64 { return t.UnixMilli() }

// memAppender is a minimal in-memory ingester. It rejects conflicting values, and verifies that the references it
// returned come back with the right series.
type memAppender struct {
	mu            sync.Mutex
	epoch         uint64            // Of its series references. Those with another epoch are ignored.
	ids           map[string]uint64 // By canonical labels.
	floats        map[string]map[int64]uint64
	hists         map[string][]series.Histogram
	exemplars     map[string][]float64
	metadata      map[series.Metadata]int
	order         []string         // Label sets in the order in which they were appended.
	starts        map[string]int64 // Latest start timestamp of each series.
	batches       int
	err           error
	rejectEntries int   // Reject this many entries per batch with ReasonSeriesLimit.
	oldest        int64 // Reject earlier floats with ReasonTooOld, unless it is zero.
	shedEntries   int   // Reject this many entries per batch with a retryable error.
	t             testing.TB
}

func newMemAppender(t testing.TB) *memAppender {
	return &memAppender{
		t:         t,
		epoch:     7,
		ids:       map[string]uint64{},
		floats:    map[string]map[int64]uint64{},
		hists:     map[string][]series.Histogram{},
		exemplars: map[string][]float64{},
		metadata:  map[series.Metadata]int{},
		starts:    map[string]int64{},
	}
}

func (*memAppender) Admit() error { return nil }

func (m *memAppender) Append(_ context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return m.err
	}
	m.batches++
	lb := labels.NewScratchBuilder(0)
	for i := range b.Entries {
		if i < m.rejectEntries {
			res.NotStored(i, 0, series.ReasonSeriesLimit)
			msg := func() string { return "too many series" }
			res.Rejected.Add(series.ReasonSeriesLimit, b.Entries[i].Samples.Len(), msg)
			continue
		}
		if i < m.shedEntries {
			res.NotStored(i, 0, "")
			res.Shed += b.Entries[i].Samples.Len()
			res.ShedErr = series.Errorf(series.Unavailable, "memory is full")
			continue
		}
		e := &b.Entries[i]
		ls := b.Labels(i)
		key := tenant + "/" + ls.Labels(&lb).String()
		m.order = append(m.order, key)
		id, known := m.ids[string(ls)]
		if !known {
			id = uint64(len(m.ids) + 1)
			m.ids[string(ls)] = id
		}
		if e.Ref.Epoch == m.epoch && e.Ref.ID != id {
			m.t.Errorf("series %s has reference %v, want ID %d", key, e.Ref, id)
		}
		e.Ref = series.Ref{Epoch: m.epoch, ID: id}
		for pos, s := range b.SamplesOf(e) {
			stored := res.Samples
			m.appendFloat(key, s, res)
			// appendFloat has rejected the sample if the count has not grown. This reports a conflict even for a
			// sample that is too old; only res.Rejected has the exact reason.
			if res.Samples == stored {
				res.NotStored(i, pos, series.ReasonConflict)
			}
		}
		m.hists[key] = append(m.hists[key], b.HistogramsOf(e)...)
		res.Histograms += e.Histograms.Len()
		for _, x := range b.ExemplarsOf(e) {
			m.exemplars[key] = append(m.exemplars[key], x.V)
			res.Exemplars++
		}
	}
	for _, x := range b.Metadata {
		m.metadata[x]++
	}
	return nil
}

func (m *memAppender) appendFloat(key string, s series.Sample, res *series.AppendResult) {
	if m.oldest != 0 && s.T < m.oldest {
		res.Rejected.Add(series.ReasonTooOld, 1, func() string { return "too old" })
		return
	}
	if m.floats[key] == nil {
		m.floats[key] = map[int64]uint64{}
	}
	bits := math.Float64bits(s.V)
	if old, ok := m.floats[key][s.T]; ok && old != bits {
		res.Rejected.Add(series.ReasonConflict, 1, func() string { return "series " + key + ": conflicting value" })
		return
	}
	m.floats[key][s.T] = bits
	m.starts[key] = s.ST
	res.Samples++
}

// values returns the stored floats of a series of the default tenant, by timestamp.
func (m *memAppender) values(key string) map[int64]float64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	out := map[int64]float64{}
	for t, bits := range m.floats["anonymous/"+key] {
		out[t] = math.Float64frombits(bits)
	}
	return out
}

type nopAppender struct{}

func (nopAppender) Admit() error { return nil }

func (nopAppender) Append(_ context.Context, _ string, b *series.Batch, res *series.AppendResult) error {
	for i := range b.Entries {
		b.Entries[i].Ref = series.Ref{Epoch: 1, ID: uint64(i + 1)}
	}
	res.Samples = len(b.Samples)
	res.Histograms = len(b.Histograms)
	res.Exemplars = len(b.Exemplars)
	return nil
}

// testServer is a Distributor with a real HTTP server, a fake clock and a memAppender.
type testServer struct {
	*Distributor
	t      testing.TB
	store  *memAppender
	server *httptest.Server
	reg    *prometheus.Registry
	mu     sync.Mutex
	clock  time.Time
}

func newTestServer(t testing.TB, configure func(*Config)) *testServer {
	t.Helper()
	cfg := DefaultConfig()
	if configure != nil {
		configure(&cfg)
	}
	s := &testServer{t: t, store: newMemAppender(t), reg: prometheus.NewRegistry(), clock: testNow}
	now := func() time.Time {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.clock
	}
	var err error
	if s.Distributor, err = New(cfg, s.store, s.reg, slog.New(slog.DiscardHandler), now); err != nil {
		t.Fatal(err)
	}
	mux := http.NewServeMux()
	s.Register(mux)
	s.server = httptest.NewServer(authtest.Open(tenant.Default, mux))
	t.Cleanup(func() {
		s.server.Close()
		if used := s.inflight.Used(); used != 0 {
			t.Errorf("got %d in-flight bytes after the test, want 0", used)
		}
		if n := testutil.ToFloat64(s.metrics.unaccounted); n != 0 {
			t.Errorf("got %v unaccounted samples, want 0", n)
		}
	})
	return s
}

func (s *testServer) advance(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.clock = s.clock.Add(d)
}

// newTestDistributor returns a Distributor without an HTTP server.
func newTestDistributor(t testing.TB, app Appender, configure func(*Config)) *Distributor {
	t.Helper()
	cfg := DefaultConfig()
	if configure != nil {
		configure(&cfg)
	}
	return mustNew(t, app, cfg)
}

func mustNew(t interface{ Fatal(...any) }, app Appender, cfg Config) *Distributor {
	d, err := New(cfg, app, prometheus.NewRegistry(), slog.New(slog.DiscardHandler), func() time.Time { return testNow })
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// push writes a decompressed remote write request, bypassing HTTP and admission.
func (d *Distributor) push(
	ctx context.Context, tenant string, p remotewrite.Protocol, body []byte, res *series.AppendResult,
) error {
	req := d.getRequest()
	defer d.putRequest(req)
	t := d.tenants.get(tenant, d.now())
	req.memory = d.reserve(fair.Writer(ctx, tenant))
	d.setTombstones(t, req)
	if err := d.scan(t, req, p, body); err != nil {
		return err
	}
	return d.commit(ctx, t, req, res)
}

type response struct {
	code   int
	body   string
	header http.Header
	closed bool // The server closed the connection.
}

// post sends body with the headers of protocol p. Name-value pairs in header override them; an empty value deletes one.
func (s *testServer) post(p remotewrite.Protocol, body []byte, header ...string) response {
	s.t.Helper()
	return s.send(http.MethodPost, "/api/v1/write", p, bytes.NewReader(body), header...)
}

// send is like post for any method and path. If p is 0, it sets no remote write headers.
func (s *testServer) send(method, path string, p remotewrite.Protocol, body io.Reader, header ...string) response {
	s.t.Helper()
	req, err := http.NewRequest(method, s.server.URL+path, body)
	if err != nil {
		s.t.Fatal(err)
	}
	if p != 0 {
		remotewrite.SetRequestHeaders(req.Header, p)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Del(header[i])
		if header[i+1] != "" {
			req.Header.Set(header[i], header[i+1])
		}
	}
	resp, err := s.server.Client().Do(req)
	for tries := 1; isConnClosed(err) && req.GetBody != nil && tries < 20; tries++ {
		if req.Body, err = req.GetBody(); err != nil {
			s.t.Fatal(err)
		}
		resp, err = s.server.Client().Do(req)
	}
	if err != nil {
		s.t.Fatal(err)
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		s.t.Fatal(err)
	}
	return response{code: resp.StatusCode, body: string(text), header: resp.Header, closed: resp.Close}
}

// isConnClosed reports whether the server closed the connection before the client read the response. After rejecting a
// large body, net/http waits only 500 ms for that, which can be too short on a slow machine.
func isConnClosed(err error) bool {
	return errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
}

// rawLabels encodes name-value pairs as a sender would, without sorting them.
func rawLabels(pairs ...string) series.LabelBytes {
	var b series.LabelBytes
	for i := 0; i < len(pairs); i += 2 {
		b = series.AppendLabel(b, pairs[i], pairs[i+1])
	}
	return b
}

// addSample adds a series with one sample of value v at testNow.
func addSample(e *remotewrite.Encoder, v float64, pairs ...string) {
	e.Series(rawLabels(pairs...))
	e.Sample(0, ms(testNow), v)
}

func (s *testServer) discarded(reason series.Reason) float64 {
	return testutil.ToFloat64(s.metrics.discardedSamples.WithLabelValues(string(reason)))
}

func (s *testServer) totalDiscarded() float64 {
	families, err := s.reg.Gather()
	if err != nil {
		s.t.Fatal(err)
	}
	n := 0.0
	for _, f := range families {
		if f.GetName() == "varve_discarded_samples_total" {
			for _, m := range f.GetMetric() {
				n += m.GetCounter().GetValue()
			}
		}
	}
	return n
}

func (s *testServer) discardedExemplars(reason series.Reason) float64 {
	return testutil.ToFloat64(s.metrics.discardedExemplars.WithLabelValues(string(reason)))
}

func (s *testServer) discardedMetadata(reason series.Reason) float64 {
	return testutil.ToFloat64(s.metrics.discardedMetadata.WithLabelValues(string(reason)))
}
