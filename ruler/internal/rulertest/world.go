package ruler_test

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
)

// world simulates the surroundings of rulers in virtual time: storage, the bucket, gossip and Alertmanagers. Groups run
// every minute with an offset of one minute, so the step at minute n is evaluated within 15 seconds of minute n+1.
// Tests therefore act between evaluations, at minutes such as 10.5, when the step 9 is done and the step 10 is not.
type world struct {
	t      *testing.T
	start  time.Time
	bucket *objstore.InMemBucket
	blocks *store.Store
	engine *promql.Engine
	// configure may change the settings of the rulers that start later.
	configure func(*ruler.Config, *ruler.Options)
	// The bucket fails these operations on names with the prefix.
	// Nil fails nothing, and the empty prefix everything.
	failList, failGet, failUpload atomic.Pointer[string]

	mu       sync.Mutex
	series   map[string]map[string]*promql.Series // By tenant and labels.
	members  map[string]*member                   // As gossip reports them.
	loaded   map[string]bool                      // The blocks whose samples are in series.
	files    map[string][]byte
	receiver map[string]*receiver // By address.
}

func simulate(t *testing.T, f func(*testing.T, *world)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(24 * time.Hour) // Virtual time starts on 2000-01-01, and earlier timestamps are invalid.

		t.Cleanup(func() { time.Sleep(time.Minute) }) // Let requests time out.
		bkt := objstore.NewInMemBucket()
		blocks, err := store.Open(store.DefaultConfig(), store.Options{
			Catalog: catalog.New(bkt), Objects: memoryObjects{bkt},
		})
		require.NoError(t, err)
		t.Cleanup(func() { _ = blocks.Close() })
		f(t, &world{
			t: t, start: time.Now(), bucket: bkt, blocks: blocks, files: map[string][]byte{}, loaded: map[string]bool{},
			engine:   promql.NewEngine(promql.EngineOpts{MaxSamples: 1e8, Timeout: time.Minute}),
			series:   map[string]map[string]*promql.Series{},
			members:  map[string]*member{},
			receiver: map[string]*receiver{},
		})
	})
}

// simulateCase is like simulate, in a subtest.
func simulateCase(t *testing.T, name string, f func(*testing.T, *world)) {
	t.Run(name, func(t *testing.T) { simulate(t, f) })
}

func (w *world) minute(n float64) time.Time {
	return w.start.Add(time.Duration(n * float64(time.Minute)))
}

// until sleeps until the given minute.
func (w *world) until(minute float64) {
	time.Sleep(time.Until(w.minute(minute)))
	synctest.Wait()
}

// write stores samples. As in an ingester, the first value of a timestamp stays.
func (w *world) write(tenant string, m promql.Matrix) *series.Rejections {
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

// memoryObjects reads the blocks of an in-memory bucket.
type memoryObjects struct{ *objstore.InMemBucket }

func (memoryObjects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }
func (memoryObjects) Evict(string, int64)                                         {}

func (o memoryObjects) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return bytes.NewReader(o.Objects()[name])
}

// reload applies the new blocks of results to the stored series.
func (w *world) reload(ctx context.Context, tenant string) error {
	if err := w.blocks.Sync(ctx, tenant); err != nil {
		return err
	}
	view, err := w.blocks.View(ctx, tenant, math.MinInt64, math.MaxInt64)
	require.NoError(w.t, err)
	stored, _ := view.Stored()
	for _, m := range stored {
		if w.remove(tenant, m) {
			continue
		}
		ranges := scan.FullRanges([]*block.Manifest{m})
		for _, metric := range m.MetricNames() {
			r := w.blocks.Reader().Metrics(tenant, m, m.From, m.To-1)
			defer r.Close()
			require.NoError(w.t, r.Select(ctx, metric))
			require.NoError(w.t, w.blocks.Reader().EachSeries(ctx, tenant, rules.Named(metric), ranges, m.From, m.To-1,
				func(ls labels.Labels, _ *scan.Cursor, ref source.Ref) error {
					// EachSeries has the labels and r has the chunks. The row in the series table connects them.
					for i := range r.Len() {
						if _, row := r.At(i); row == ref.Row {
							_ = w.write(tenant, promql.Matrix{{Metric: ls.Copy(), Floats: floatsOf(r.Chunks(i))}})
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
func (w *world) remove(tenant string, m *block.Manifest) (known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.loaded[m.Name()] {
		return true
	}
	w.loaded[m.Name()] = true
	// Only backfill.publish writes blocks here, each with one replacement.
	t := m.Replacements[0].Tombstone()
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

// temp gives a GPU of tenant a one sample per minute up to the last: 95 in the ranges [hot[0], hot[1]), [hot[2],
// hot[3]) and so on, and otherwise 60. Queries do not see those that lie ahead of them.
func (w *world) temp(gpu, last int, hot ...int) {
	s := promql.Series{Metric: labels.FromStrings("__name__", "temp", "gpu", fmt.Sprint(gpu))}
	for n := -1; n <= last; n++ {
		boundsPassed, _ := slices.BinarySearch(hot, n+1)
		degrees := 60.0
		if boundsPassed%2 == 1 {
			degrees = 95
		}
		s.Floats = append(s.Floats, promql.FPoint{T: w.minute(float64(n)).UnixMilli(), F: degrees})
	}
	_ = w.write("a", promql.Matrix{s})
}

func (w *world) selectSeries(tenant string, matchers rules.Selector) (m promql.Matrix) {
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

func (w *world) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	name, _ := tenant.FromContext(ctx)
	return w.queryTenant(ctx, name, q)
}

func (w *world) queryTenant(ctx context.Context, name string, q rules.Query) (promql.Matrix, error) {
	return q.Exec(ctx, w.engine, &storage.MockQueryable{MockQuerier: &storage.MockQuerier{
		SelectMockFunction: func(_ bool, _ *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
			return &matrixSet{SeriesSet: storage.EmptySeriesSet(), rest: w.selectSeries(name, matchers)}
		},
	}})
}

// points describes the samples of a metric of tenant a by runs of minutes, such as "0-4:16 5:stale". Series are
// separated by "|".
func (w *world) points(name string) string {
	return w.describe(w.selectSeries("a", rules.Named(name)))
}

func (w *world) describe(m promql.Matrix) string {
	var all []string
	for _, s := range m {
		var runs []string
		minute := func(i int) float64 { return time.UnixMilli(s.Floats[i].T).Sub(w.start).Minutes() }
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

// setFile changes a file of the rules directory, such as a/f.yml, on all rulers.
func (w *world) setFile(name, content string) (err error) {
	w.files[name] = []byte(content)
	for _, m := range w.members {
		err = m.loadDir()
	}
	return err
}

// setRules makes the rules, in YAML's flow style, the only group in the file a/f.yml.
func (w *world) setRules(list ...string) {
	require.NoError(w.t, w.setFile("a/f.yml", "groups: [{name: g, rules: ["+strings.Join(list, ", ")+"]}]"))
}

// member is a process with a ruler.
type member struct {
	*ruler.Ruler
	w        *world
	name     string
	registry *prometheus.Registry
	stop     func()
	// dead fails all that the process does. isolated makes it own all groups, and hides it from the others.
	dead, isolated, failQueries, notReady atomic.Bool
}

var errDown = series.Errorf(series.Unavailable, "slot 7 is unreadable")

// run starts a ruler, or a querier if its name says so. prepare is called before it runs.
func (w *world) run(name string, prepare ...func(*member)) *member {
	m := &member{w: w, name: name, registry: prometheus.NewRegistry()}
	cfg := ruler.Config{
		Defaults: rules.Defaults{Interval: time.Minute, Offset: time.Minute}, Evaluates: name != "querier",
		MaxConcurrent: 8, PollInterval: 10 * time.Second,
		AlertmanagerURLs: []string{"http://am:9093"}, ExternalURL: &url.URL{Scheme: "http", Host: "varve"},
		DefaultTenant: "a", Dir: w.t.TempDir(), BlockRanges: block.Ranges(2 * time.Hour / time.Millisecond),
	}
	errIf := func(failed bool) error {
		if failed {
			return errDown
		}
		return nil
	}
	opts := ruler.Options{
		Bucket: memberBucket{w.bucket, m}, Owns: m.owns, Peers: m.peers, Now: time.Now, Registerer: m.registry,
		Logger: slog.New(slog.DiscardHandler), ReplicaLabels: func(string) []string { return nil },
		Blocks: w.blocks, Reload: w.reload,
		Ready: func() error { return errIf(m.notReady.Load()) },
		MetricNames: func(ctx context.Context, _, _ int64) (names []string, _ error) {
			id, _ := tenant.FromContext(ctx)
			w.mu.Lock()
			defer w.mu.Unlock()
			for _, s := range w.series[id] {
				names = append(names, s.Metric.Get("__name__"))
			}
			return names, errIf(m.dead.Load() || m.failQueries.Load())
		},
		Query: func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
			if m.dead.Load() || m.failQueries.Load() {
				return nil, errDown
			}
			return w.query(ctx, q)
		},
		Write: func(_ context.Context, tenant string, results promql.Matrix) (*series.Rejections, error) {
			if m.dead.Load() {
				return nil, errDown
			}
			return w.write(tenant, results), nil
		},
		Do: func(_ *http.Client, req *http.Request) (*http.Response, error) {
			if m.dead.Load() {
				return nil, errDown
			}
			return w.alertmanager(req.URL.Host).serve(req)
		},
	}
	if w.configure != nil {
		w.configure(&cfg, &opts)
	}
	var err error
	m.Ruler, err = ruler.New(cfg, opts)
	require.NoError(w.t, err)
	for _, f := range prepare {
		f(m)
	}
	if !cfg.Evaluates {
		return m
	}
	require.NoError(w.t, m.loadDir())
	w.mu.Lock()
	w.members[name] = m
	w.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { m.Run(ctx) })
	m.stop = func() {
		cancel()
		wg.Wait()
	}
	w.t.Cleanup(m.stop)
	return m
}

func (m *member) loadDir() error {
	content, err := json.Marshal(m.w.files)
	return errors.Join(err, m.LoadDir(content))
}

// kill ends the process without a chance to save anything. The others notice after 15 seconds.
func (m *member) kill() {
	m.dead.Store(true)
	m.stop()
	time.AfterFunc(15*time.Second, func() {
		m.w.mu.Lock()
		defer m.w.mu.Unlock()
		maps.DeleteFunc(m.w.members, func(_ string, o *member) bool { return o == m })
	})
}

// view returns the members that m knows of.
func (m *member) view() map[string]*member {
	m.w.mu.Lock()
	defer m.w.mu.Unlock()
	view := maps.Clone(m.w.members)
	maps.DeleteFunc(view, func(_ string, o *member) bool { return o != m && (o.isolated.Load() || m.isolated.Load()) })
	return view
}

// owns implements ruler.Options.Owns among the rulers that m sees.
func (m *member) owns(key string) bool {
	return slots.Rendezvous(slices.Collect(maps.Keys(m.view()))).Owns(key, m.name)
}

func (m *member) peers(_ context.Context, tenant string) (responses []*clusterpb.RuleStatesResponse, errs error) {
	for _, o := range m.view() {
		if o.dead.Load() {
			errs = errors.Join(errs, errors.New(o.name+": unreachable"))
		} else if o != m {
			data, err := proto.Marshal(o.Status(tenant))
			response := &clusterpb.RuleStatesResponse{}
			errs = errors.Join(errs, err, proto.Unmarshal(data, response))
			responses = append(responses, response)
		}
	}
	return responses, errs
}

// metric returns the sum of a counter's or gauge's series.
func (m *member) metric(name string) (sum float64) {
	families, err := m.registry.Gather()
	require.NoError(m.w.t, err)
	for _, f := range families {
		for _, s := range f.GetMetric() {
			if f.GetName() == name {
				sum += s.GetCounter().GetValue() + s.GetGauge().GetValue()
			}
		}
	}
	return sum
}

// owner returns the ruler that evaluates the only group, and the other one.
func owner(a, b *member) (_, other *member) {
	if a.metric("varve_ruler_groups") == 0 {
		return b, a
	}
	return a, b
}

func (m *member) request(name, method, path, body string) *httptest.ResponseRecorder {
	ctx := tenant.NewContext(m.w.t.Context(), name)
	rec := httptest.NewRecorder()
	m.Handler().ServeHTTP(rec, httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body)))
	return rec
}

type shownAlert struct {
	State    string
	ActiveAt time.Time
}

type shownGroup struct {
	Name, File string
	Gaps       []string
	Rules      []struct {
		Name, Query, Health, LastError string
		Alerts                         []shownAlert
	}
}

// shown is the response of /api/v1/rules or /api/v1/alerts.
type shown struct {
	Warnings []string
	Data     struct {
		Groups         []shownGroup
		GroupNextToken string
		Problems       []struct{ Summary, Fix string }
		Alerts         []shownAlert
	}
}

func (m *member) get(tenant, path string) (s shown) {
	rec := m.request(tenant, http.MethodGet, "/api/v1/"+path, "")
	require.Equal(m.w.t, http.StatusOK, rec.Code, rec.Body.String())
	require.NoError(m.w.t, json.Unmarshal(rec.Body.Bytes(), &s))
	return s
}

// memberBucket is the bucket as one member reaches it.
type memberBucket struct {
	objstore.Bucket
	m *member
}

func (b memberBucket) fails(prefix *atomic.Pointer[string], name string) bool {
	p := prefix.Load()
	return b.m.dead.Load() || p != nil && strings.HasPrefix(name, *p)
}

func (b memberBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if b.fails(&b.m.w.failGet, name) {
		return nil, errDown
	}
	return b.Bucket.Get(ctx, name)
}

func (b memberBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if b.fails(&b.m.w.failUpload, name) {
		return errDown
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

func (b memberBucket) Delete(ctx context.Context, name string) error {
	if b.m.dead.Load() {
		return errDown
	}
	return b.Bucket.Delete(ctx, name)
}

func (b memberBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	if b.fails(&b.m.w.failList, dir) {
		return errDown
	}
	return b.Bucket.IterWithAttributes(ctx, dir, f, o...)
}

// receiver stands for an Alertmanager. An alert fires until the end time that it was last sent with.
type receiver struct {
	w     *world
	hangs atomic.Bool

	mu       sync.Mutex
	episodes map[string][]*episode // By labels.
}

type episode struct{ from, to time.Time }

func (w *world) alertmanager(address string) *receiver {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.receiver[address] = cmp.Or(w.receiver[address], &receiver{w: w, episodes: map[string][]*episode{}})
	return w.receiver[address]
}

func (r *receiver) serve(req *http.Request) (*http.Response, error) {
	if r.hangs.Load() {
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
			r.w.t.Errorf("%s ends before it starts", key)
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

// history returns the minutes at which each alert fired and resolved, such as "6-21 30-".
func (r *receiver) history() map[string]string {
	r.mu.Lock()
	defer r.mu.Unlock()
	history := map[string]string{}
	for key, list := range r.episodes {
		for _, e := range list {
			history[key] = strings.TrimSpace(fmt.Sprintf("%s %d-", history[key], e.from.Sub(r.w.start)/time.Minute))
			if !e.to.After(time.Now()) {
				history[key] += fmt.Sprint(int(e.to.Sub(r.w.start) / time.Minute))
			}
		}
	}
	return history
}

// requirePages checks the history of the alert Hot for the GPUs 0, 1 and so on, and that no other alert has fired.
func (w *world) requirePages(histories ...string) {
	w.t.Helper()
	want := map[string]string{}
	for gpu, history := range histories {
		if history != "" {
			want[fmt.Sprintf(`{alertname="Hot", gpu="%d"}`, gpu)] = history
		}
	}
	require.Equal(w.t, want, w.alertmanager("am:9093").history())
}
