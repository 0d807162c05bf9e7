// Package rulertest runs whole rulers in virtual time, without a server, for the tests of their parts.
package rulertest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/api"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// World simulates the surroundings of rulers in virtual time: storage, the bucket, gossip and Alertmanagers. Groups run
// every minute with an offset of one minute, so the step at minute n is evaluated within 15 seconds of minute n+1.
// Tests therefore act between evaluations, at minutes such as 10.5, when the step 9 is done and the step 10 is not.
type World struct {
	T      *testing.T
	Start  time.Time
	Bucket *objstore.InMemBucket
	blocks *store.Store
	engine *promql.Engine
	// Configure may change the settings of the rulers that start later.
	Configure func(*ruler.Config, *ruler.Options)
	// The bucket fails these operations on names with the prefix.
	// Nil fails nothing, and the empty prefix everything.
	FailList, FailGet, FailUpload atomic.Pointer[string]

	mu        sync.Mutex
	series    map[string]map[string]*promql.Series // By tenant and labels.
	members   map[string]*Member                   // As gossip reports them.
	Loaded    map[string]bool                      // The blocks whose samples are in series.
	Replaced  time.Duration                        // The total length of their time ranges.
	Files     map[string][]byte
	receivers map[string]*Receiver // By address.
}

func init() { debug.SetGCPercent(400) } // These tests allocate much and keep little.

// Simulate runs f in a new world.
func Simulate(t *testing.T, f func(*testing.T, *World)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(24 * time.Hour) // Virtual time starts on 2000-01-01, and earlier timestamps are invalid.

		t.Cleanup(func() { time.Sleep(time.Minute) }) // Let requests time out.
		bkt := objstore.NewInMemBucket()
		blocks, err := store.Open(store.DefaultConfig(), store.Options{
			Catalog: catalog.New(bkt), Objects: memoryObjects{bkt},
		})
		require.NoError(t, err)
		t.Cleanup(func() { _ = blocks.Close() })
		f(t, &World{
			T: t, Start: time.Now(), Bucket: bkt, blocks: blocks, Files: map[string][]byte{}, Loaded: map[string]bool{},
			engine:    promql.NewEngine(promql.EngineOpts{MaxSamples: 1e8, Timeout: time.Minute}),
			series:    map[string]map[string]*promql.Series{},
			members:   map[string]*Member{},
			receivers: map[string]*Receiver{},
		})
	})
}

// SimulateCase is like Simulate, in a subtest.
func SimulateCase(t *testing.T, name string, f func(*testing.T, *World)) {
	t.Run(name, func(t *testing.T) { Simulate(t, f) })
}

// Minute returns the time n minutes after the start.
func (w *World) Minute(n float64) time.Time {
	return w.Start.Add(time.Duration(n * float64(time.Minute)))
}

// Until sleeps until the given minute.
func (w *World) Until(minute float64) {
	time.Sleep(time.Until(w.Minute(minute)))
	synctest.Wait()
}

// Write stores samples. As in an ingester, the first value of a timestamp stays.
func (w *World) Write(tenant string, m promql.Matrix) *series.Rejections {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.series[tenant] == nil {
		w.series[tenant] = map[string]*promql.Series{}
	}
	rejected := &series.Rejections{}
	for _, in := range m {
		s := cmp.Or(w.series[tenant][in.Metric.String()], &promql.Series{Metric: in.Metric})
		w.series[tenant][in.Metric.String()] = s
		for _, p := range in.Floats {
			i, found := slices.BinarySearchFunc(s.Floats, p, func(a, b promql.FPoint) int { return cmp.Compare(a.T, b.T) })
			if !found {
				s.Floats = slices.Insert(s.Floats, i, p)
			} else if math.Float64bits(p.F) != math.Float64bits(s.Floats[i].F) {
				rejected.Add(series.ReasonConflict, 1, nil)
			}
		}
	}
	return rejected
}

// Has reports whether a tenant has a series.
func (w *World) Has(tenant string, ls labels.Labels) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.series[tenant][ls.String()] != nil
}

// memoryObjects reads the blocks of an in-memory bucket.
type memoryObjects struct{ *objstore.InMemBucket }

func (memoryObjects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }
func (memoryObjects) Evict(string, int64)                                         {}

func (o memoryObjects) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return bytes.NewReader(o.Objects()[name])
}

// Reload applies the new blocks of results to the stored series.
func (w *World) Reload(ctx context.Context, tenant string) error {
	if err := w.blocks.Sync(ctx, tenant); err != nil {
		return err
	}
	view, err := w.blocks.View(ctx, tenant, math.MinInt64, math.MaxInt64)
	require.NoError(w.T, err)
	stored, _ := view.Stored()
	for _, m := range stored {
		if w.remove(tenant, m) {
			continue
		}
		ranges := scan.FullRanges([]*block.Manifest{m})
		for _, metric := range m.MetricNames() {
			r := w.blocks.Reader().Metrics(tenant, m, m.From, m.To-1)
			defer r.Close()
			require.NoError(w.T, r.Select(ctx, metric))
			require.NoError(w.T, w.blocks.Reader().EachSeries(ctx, tenant, rules.Named(metric), ranges, m.From, m.To-1,
				func(ls labels.Labels, _ *scan.Cursor, ref source.Ref) error {
					// EachSeries has the labels and r has the chunks. The row in the series table connects them.
					for i := range r.Len() {
						if _, row := r.At(i); row == ref.Row {
							_ = w.Write(tenant, promql.Matrix{{Metric: ls.Copy(), Floats: floatsOf(r.Chunks(i))}})
						}
					}
					return nil
				}))
		}
	}
	return nil
}

// remove removes the samples that a block replaces, unless it has been loaded before.
// It also marks the block as loaded. known tells reload to skip it, because adding its samples again could bring back
// some that a later block has replaced.
func (w *World) remove(tenant string, m *block.Manifest) (known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.Loaded[m.Name()] {
		return true
	}
	w.Loaded[m.Name()] = true
	// Only a backfill writes blocks here, each with one replacement.
	t := m.Replacements[0].Tombstone()
	w.Replaced += time.Duration(t.To-t.From) * time.Millisecond
	for _, s := range w.series[tenant] {
		if t.Matches(s.Metric.Get) {
			s.Floats = slices.DeleteFunc(s.Floats, func(p promql.FPoint) bool { return t.From <= p.T && p.T < t.To })
		}
	}
	maps.DeleteFunc(w.series[tenant], func(_ string, s *promql.Series) bool { return len(s.Floats) == 0 })
	return false
}

func floatsOf(chunks []replicas.Chunk) (points []promql.FPoint) {
	for it := replicas.Merge(chunks, 0, math.MaxInt64).Iterator(nil); it.Next() != 0; {
		at, v := it.At()
		points = append(points, promql.FPoint{T: at, F: v})
	}
	return points
}

// Temp gives a GPU of tenant a one sample per minute up to the last: 95 in the ranges [hot[0], hot[1]), [hot[2],
// hot[3]) and so on, and otherwise 60. Queries do not see those that lie ahead of them.
func (w *World) Temp(gpu, last int, hot ...int) {
	s := promql.Series{Metric: labels.FromStrings("__name__", "temp", "gpu", fmt.Sprint(gpu))}
	for n := -1; n <= last; n++ {
		boundsPassed, _ := slices.BinarySearch(hot, n+1)
		degrees := 60.0
		if boundsPassed%2 == 1 {
			degrees = 95
		}
		s.Floats = append(s.Floats, promql.FPoint{T: w.Minute(float64(n)).UnixMilli(), F: degrees})
	}
	_ = w.Write("a", promql.Matrix{s})
}

// SelectSeries returns a copy of a tenant's matching series, in the order of their labels.
func (w *World) SelectSeries(tenant string, matchers rules.Selector) (m promql.Matrix) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, s := range w.series[tenant] {
		if matchers.Matches(s.Metric) {
			m = append(m, promql.Series{Metric: s.Metric, Floats: slices.Clone(s.Floats)})
		}
	}
	slices.SortFunc(m, func(a, b promql.Series) int { return labels.Compare(a.Metric, b.Metric) })
	return m
}

type matrixSet struct {
	storage.SeriesSet
	rest promql.Matrix
	at   promql.Series
}

func (s *matrixSet) At() storage.Series { return promql.NewStorageSeries(s.at) }

func (s *matrixSet) Next() bool {
	if len(s.rest) == 0 {
		return false
	}
	s.at = s.rest[0]
	s.rest = s.rest[1:]
	return true
}

// Query is a rules.QueryFunc over the stored series.
func (w *World) Query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	name, _ := tenant.FromContext(ctx)
	return w.QueryTenant(ctx, name, q)
}

// QueryTenant is like Query, for the given tenant.
func (w *World) QueryTenant(ctx context.Context, name string, q rules.Query) (promql.Matrix, error) {
	return q.Exec(ctx, w.engine, &storage.MockQueryable{MockQuerier: &storage.MockQuerier{
		SelectMockFunction: func(_ bool, _ *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
			return &matrixSet{SeriesSet: storage.EmptySeriesSet(), rest: w.SelectSeries(name, matchers)}
		},
	}})
}

// Points describes the samples of a metric of tenant a by runs of minutes, such as "0-4:16 5:stale". Series are
// separated by "|".
func (w *World) Points(name string) string {
	return w.describe(w.SelectSeries("a", rules.Named(name)))
}

func (w *World) describe(m promql.Matrix) string {
	var all []string
	for _, s := range m {
		var runs []string
		minute := func(i int) float64 { return time.UnixMilli(s.Floats[i].T).Sub(w.Start).Minutes() }
		first := 0 // The start of the current run.
		for i := range s.Floats {
			runContinues := i+1 < len(s.Floats) && minute(i+1) == minute(i)+1 && s.Floats[i+1].F == s.Floats[i].F
			if runContinues {
				continue
			}
			run := fmt.Sprint(minute(first))
			text := fmt.Sprint(s.Floats[i].F)
			if i > first {
				run += fmt.Sprint("-", minute(i))
			}
			if value.IsStaleNaN(s.Floats[i].F) {
				text = "stale"
			}
			runs = append(runs, run+":"+text)
			first = i + 1
		}
		all = append(all, strings.Join(runs, " "))
	}
	return strings.Join(all, "|")
}

// SetFile changes a file of the rules directory, such as a/f.yml, on all rulers.
func (w *World) SetFile(name, content string) (err error) {
	w.Files[name] = []byte(content)
	for _, m := range w.members {
		err = m.LoadDir()
	}
	return err
}

// SetRules makes the rules, in YAML's flow style, the only group in the file a/f.yml.
func (w *World) SetRules(list ...string) {
	require.NoError(w.T, w.SetFile("a/f.yml", "groups: [{name: g, rules: ["+strings.Join(list, ", ")+"]}]"))
}

// Member is a process with a ruler.
type Member struct {
	*ruler.Ruler
	World    *World
	Name     string
	handler  http.Handler
	registry *prometheus.Registry
	Stop     func()
	// dead fails all that the process does. Isolated makes it own all groups, and hides it from the others.
	dead, Isolated, FailQueries, NotReady atomic.Bool
}

// ErrDown is the error of whatever is made to fail.
var ErrDown = series.Errorf(series.Unavailable, "slot 7 is unreadable")

// Run starts a ruler, or a querier if its name says so. prepare is called before it runs.
func (w *World) Run(name string, prepare ...func(*Member)) *Member {
	m := &Member{World: w, Name: name, registry: prometheus.NewRegistry()}
	cfg := ruler.Config{
		Config: host.Config{
			Defaults: rules.Defaults{Interval: time.Minute, Offset: time.Minute}, Evaluates: name != "querier",
			MaxConcurrent: 8, PollInterval: 10 * time.Second,
			ExternalURL: &url.URL{Scheme: "http", Host: "varve"}, DefaultTenant: "a",
		},
		Alertmanager: alertmanager.Config{URLs: []string{"http://am:9093"}},
		Backfill:     recompute.Config{Dir: w.T.TempDir(), BlockRanges: block.Ranges(2 * time.Hour / time.Millisecond)},
	}
	errIf := func(failed bool) error {
		if failed {
			return ErrDown
		}
		return nil
	}
	opts := ruler.Options{
		Options: host.Options{
			Bucket: memberBucket{w.Bucket, m}, Now: time.Now, Registerer: m.registry,
			Logger: slog.New(slog.DiscardHandler), ReplicaLabels: func(string) []string { return nil },
		},
		Owns: m.owns, Peers: m.peers, Backfill: recompute.Options{Blocks: w.blocks, Reload: w.Reload},
		Ready: func() error { return errIf(m.NotReady.Load()) },
	}
	opts.GPU.ResourceLabels = func(string) []string { return nil }
	opts.GPU.Ingestion = func(context.Context, string) ([]*clusterpb.IngestionStatusResponse, error) { return nil, nil }
	opts.GPU.MetricNames = func(ctx context.Context, _, _ int64) (names []string, _ error) {
		id, _ := tenant.FromContext(ctx)
		w.mu.Lock()
		defer w.mu.Unlock()
		for _, s := range w.series[id] {
			names = append(names, s.Metric.Get("__name__"))
		}
		return names, errIf(m.dead.Load() || m.FailQueries.Load())
	}
	opts.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		if m.dead.Load() || m.FailQueries.Load() {
			return nil, ErrDown
		}
		return w.Query(ctx, q)
	}
	opts.Write = func(_ context.Context, tenant string, results promql.Matrix) (*series.Rejections, error) {
		if m.dead.Load() {
			return nil, ErrDown
		}
		return w.Write(tenant, results), nil
	}
	opts.Alertmanager.Do = func(_ *http.Client, req *http.Request) (*http.Response, error) {
		if m.dead.Load() {
			return nil, ErrDown
		}
		return w.Alertmanager(req.URL.Host).Serve(req)
	}
	if w.Configure != nil {
		w.Configure(&cfg, &opts)
	}
	opts.Catalog = cmp.Or(opts.Catalog, catalog.New(opts.Bucket))
	var err error
	m.Ruler, err = ruler.New(cfg, opts)
	require.NoError(w.T, err)
	m.handler = api.New(m.Ruler)
	for _, f := range prepare {
		f(m)
	}
	if !cfg.Evaluates {
		return m
	}
	require.NoError(w.T, m.LoadDir())
	w.mu.Lock()
	w.members[name] = m
	w.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { m.Run(ctx) })
	m.Stop = func() {
		cancel()
		wg.Wait()
	}
	w.T.Cleanup(m.Stop)
	return m
}

// LoadDir gives the member the current Files.
func (m *Member) LoadDir() error {
	content, err := json.Marshal(m.World.Files)
	return errors.Join(err, m.Groups.LoadDir(content))
}

// Kill ends the process without a chance to save anything. The others notice after 15 seconds.
func (m *Member) Kill() {
	m.dead.Store(true)
	m.Stop()
	time.AfterFunc(15*time.Second, func() {
		m.World.mu.Lock()
		defer m.World.mu.Unlock()
		maps.DeleteFunc(m.World.members, func(_ string, o *Member) bool { return o == m })
	})
}

// view returns the members that m knows of.
func (m *Member) view() map[string]*Member {
	m.World.mu.Lock()
	defer m.World.mu.Unlock()
	view := maps.Clone(m.World.members)
	maps.DeleteFunc(view, func(_ string, o *Member) bool { return o != m && (o.Isolated.Load() || m.Isolated.Load()) })
	return view
}

// owns implements ruler.Options.Owns among the rulers that m sees.
func (m *Member) owns(key string) bool {
	return slots.Rendezvous(slices.Collect(maps.Keys(m.view()))).Owns(key, m.Name)
}

func (m *Member) peers(_ context.Context, tenant string) (responses []*clusterpb.RuleStatesResponse, errs error) {
	for _, o := range m.view() {
		if o.dead.Load() {
			errs = errors.Join(errs, errors.New(o.Name+": unreachable"))
		} else if o != m {
			data, err := proto.Marshal(o.Status(tenant))
			response := &clusterpb.RuleStatesResponse{}
			errs = errors.Join(errs, err, proto.Unmarshal(data, response))
			responses = append(responses, response)
		}
	}
	return responses, errs
}

// Metric returns the sum of a counter's or gauge's series.
func (m *Member) Metric(name string) (sum float64) {
	families, err := m.registry.Gather()
	require.NoError(m.World.T, err)
	for _, f := range families {
		for _, s := range f.GetMetric() {
			if f.GetName() == name {
				sum += s.GetCounter().GetValue() + s.GetGauge().GetValue()
			}
		}
	}
	return sum
}

// Owner returns the ruler that evaluates the only group, and the other one.
func Owner(a, b *Member) (_, other *Member) {
	if a.Metric("varve_ruler_groups") == 0 {
		return b, a
	}
	return a, b
}

// Request calls the HTTP API for the tenant of the given name.
func (m *Member) Request(name, method, path, body string) *httptest.ResponseRecorder {
	ctx := tenant.NewContext(m.World.T.Context(), name)
	rec := httptest.NewRecorder()
	m.handler.ServeHTTP(rec, httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body)))
	return rec
}

// ShownAlert is an alert in a response.
type ShownAlert struct {
	State    string
	ActiveAt time.Time
}

type shownGroup struct {
	Name, File string
	Gaps       []string
	Rules      []struct {
		Name, Query, Health, LastError string
		Alerts                         []ShownAlert
	}
}

// Shown is the response of /api/v1/rules or /api/v1/alerts.
type Shown struct {
	Warnings []string
	Data     struct {
		Groups         []shownGroup
		GroupNextToken string
		Problems       []struct{ Summary, Fix string }
		Outdated       []recompute.Outdated
		Alerts         []ShownAlert
	}
}

// Get returns the response of a path below /api/v1/, which must succeed.
func (m *Member) Get(tenant, path string) (s Shown) {
	rec := m.Request(tenant, http.MethodGet, "/api/v1/"+path, "")
	require.Equal(m.World.T, http.StatusOK, rec.Code, rec.Body.String())
	require.NoError(m.World.T, json.Unmarshal(rec.Body.Bytes(), &s))
	return s
}

// memberBucket is the bucket as one member reaches it.
type memberBucket struct {
	objstore.Bucket
	m *Member
}

func (b memberBucket) fails(prefix *atomic.Pointer[string], name string) bool {
	p := prefix.Load()
	return b.m.dead.Load() || p != nil && strings.HasPrefix(name, *p)
}

func (b memberBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if b.fails(&b.m.World.FailGet, name) {
		return nil, ErrDown
	}
	return b.Bucket.Get(ctx, name)
}

func (b memberBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if b.fails(&b.m.World.FailUpload, name) {
		return ErrDown
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

func (b memberBucket) Delete(ctx context.Context, name string) error {
	if b.m.dead.Load() {
		return ErrDown
	}
	return b.Bucket.Delete(ctx, name)
}

func (b memberBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	if b.fails(&b.m.World.FailList, dir) {
		return ErrDown
	}
	return b.Bucket.IterWithAttributes(ctx, dir, f, o...)
}

// Receiver stands for an Alertmanager. An alert fires until the end time that it was last sent with.
type Receiver struct {
	w     *World
	Hangs atomic.Bool

	mu       sync.Mutex
	episodes map[string][]*episode // By labels.
}

type episode struct{ from, to time.Time }

// Alertmanager returns the receiver at an address.
func (w *World) Alertmanager(address string) *Receiver {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.receivers[address] = cmp.Or(w.receivers[address], &Receiver{w: w, episodes: map[string][]*episode{}})
	return w.receivers[address]
}

// Serve takes a request with alerts.
func (r *Receiver) Serve(req *http.Request) (*http.Response, error) {
	if r.Hangs.Load() {
		<-req.Context().Done()
		return nil, req.Context().Err()
	}
	var alerts []struct {
		Labels           model.LabelSet // Each labels.Labels would allocate a symbol table.
		StartsAt, EndsAt time.Time
	}
	if err := json.NewDecoder(req.Body).Decode(&alerts); err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, a := range alerts {
		key := a.Labels.String()
		now := time.Now()
		list := r.episodes[key]
		firing := a.EndsAt.After(now)
		if a.EndsAt.Before(a.StartsAt) {
			r.w.T.Errorf("%s ends before it starts", key)
		}
		switch active := len(list) > 0 && list[len(list)-1].to.After(now); {
		case active && firing:
			list[len(list)-1].to = a.EndsAt
		case active:
			list[len(list)-1].to = now
		case firing:
			r.episodes[key] = append(list, &episode{from: now, to: a.EndsAt})
		}
	}
	return &http.Response{Request: req, StatusCode: http.StatusOK, Body: io.NopCloser(&bytes.Reader{})}, nil
}

// History returns the minutes at which each alert fired and resolved, such as "6-21 30-".
func (r *Receiver) History() map[string]string {
	r.mu.Lock()
	defer r.mu.Unlock()
	history := map[string]string{}
	for key, list := range r.episodes {
		for _, e := range list {
			history[key] = strings.TrimSpace(fmt.Sprintf("%s %d-", history[key], e.from.Sub(r.w.Start)/time.Minute))
			if !e.to.After(time.Now()) {
				history[key] += fmt.Sprint(int(e.to.Sub(r.w.Start) / time.Minute))
			}
		}
	}
	return history
}

// RequirePages checks the history of the alert Hot for the GPUs 0, 1 and so on, and that no other alert has fired.
func (w *World) RequirePages(histories ...string) {
	w.T.Helper()
	want := map[string]string{}
	for gpu, history := range histories {
		if history != "" {
			want[fmt.Sprintf(`{alertname="Hot", gpu="%d"}`, gpu)] = history
		}
	}
	require.Equal(w.T, want, w.Alertmanager("am:9093").History())
}
