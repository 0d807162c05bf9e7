package quorum

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/series/seriestest"
	"github.com/varvedb/varve/pkg/slots"
)

func TestMain(m *testing.M) { leaks.Main(m) }

type fakeIngester struct {
	series      map[string][]point // keyed by "name node gpu"
	err         error              // injected error
	failAfter   int                // if nonzero, number of series to return before err
	hang        chan struct{}      // if non-nil, reads block until it is closed
	hangAfter   int                // number of series to return before blocking
	cancelDelay time.Duration      // how long a blocked read takes to notice that it was canceled
	calls       atomic.Int64
	open        atomic.Int64 // selections
	exemplars   []exemplar.QueryResult
	meta        map[string][]metadata.Metadata
	versions    versions.Log
}

var testSymbols = seriestest.NewSharedSymbolTable()

func (f *fakeIngester) parse(text string) labels.Labels {
	var name, node, gpu string
	_, _ = fmt.Sscanf(text, "%s %s %s", &name, &node, &gpu)
	b := labels.NewBuilderWithSymbolTable(testSymbols)
	return b.Set("__name__", name).Set("cluster", "c").Set("gpu", gpu).Set("node", node).Labels()
}

// startCall injects the faults that are not in the middle of a stream.
func (f *fakeIngester) startCall(ctx context.Context) error {
	f.calls.Add(1)
	if f.err != nil && f.failAfter == 0 {
		return f.err
	}
	if f.hangAfter == 0 {
		return f.wait(ctx)
	}
	return nil
}

func (f *fakeIngester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if err := f.startCall(ctx); err != nil {
		return nil, err
	}
	var names []source.Name
	var points pointLoader
	for text := range f.series {
		ls := f.parse(text)
		if matchesAll(ls, req.Selectors[0]) {
			names = append(names, source.ParseName(series.AppendLabels(nil, ls)))
			points = append(points, f.series[text])
		}
	}
	list, err := source.NewList(req, names, points)
	if err != nil {
		return nil, err
	}
	f.open.Add(1)
	list.OnClose = func() { f.open.Add(-1) }
	return fakeSelection{list, f}, nil
}

func matchesAll(ls labels.Labels, matchers []*labels.Matcher) bool {
	for _, m := range matchers {
		if !m.Matches(ls.Get(m.Name)) {
			return false
		}
	}
	return true
}

func (f *fakeIngester) Labels(
	ctx context.Context, _ source.Request, name string,
) (values []string, _ annotations.Annotations, _ error) {
	if err := f.startCall(ctx); err != nil {
		return nil, nil, err
	}
	if name == "" {
		return []string{"cluster"}, nil, nil
	}
	for text := range f.series {
		values = append(values, f.parse(text).Get(name))
	}
	return values, nil, nil
}

func (f *fakeIngester) Exemplars(
	ctx context.Context, _ string, _, _ int64, _ ...[]*labels.Matcher,
) ([]exemplar.QueryResult, error) {
	waitErr := f.wait(ctx)
	if f.err != nil {
		return f.exemplars, f.err
	}
	return f.exemplars, waitErr
}

func (f *fakeIngester) Metadata(ctx context.Context, _, _ string) (map[string][]metadata.Metadata, error) {
	if err := f.wait(ctx); err != nil {
		return nil, err
	}
	return f.meta, f.err
}

func (f *fakeIngester) HeadStats(ctx context.Context, _ string, _ ...[]*labels.Matcher) (*source.HeadStats, error) {
	if err := f.wait(ctx); err != nil {
		return nil, err
	}
	return &source.HeadStats{Series: uint64(len(f.series)), Chunks: uint64(2 * len(f.series))}, f.err
}

func (f *fakeIngester) AddVersions(ctx context.Context, _ string, dst versions.Hours) error {
	if err := f.wait(ctx); err != nil {
		return err
	}
	f.versions.AddTo(dst)
	return f.err
}

func (f *fakeIngester) wait(ctx context.Context) error {
	if f.hang == nil {
		return nil
	}
	select {
	case <-f.hang:
		return nil
	case <-ctx.Done():
		time.Sleep(f.cancelDelay)
		return ctx.Err()
	}
}

// fakeSelection returns one series per batch, and injects faults between them.
type fakeSelection struct {
	*source.List
	f *fakeIngester
}

func (s fakeSelection) Streams(ctx context.Context, ids source.IDRange) []source.Stream {
	join := source.NewJoin(s.List.Streams(ctx, ids))
	n := 0
	return []source.Stream{func() (*source.Batch, error) {
		if n == s.f.hangAfter {
			if err := s.f.wait(ctx); err != nil {
				return nil, err
			}
		}
		if s.f.failAfter > 0 && n == s.f.failAfter {
			return nil, s.f.err
		}
		n++
		if !join.Next() {
			if err := join.Err(); err != nil {
				return nil, err
			}
			return nil, ctx.Err()
		}
		c := join.Copies[0]
		return &source.Batch{Metric: join.Metric, Table: c.Table, Refs: []source.Ref{c.Ref}}, ctx.Err()
	}}
}

// fixture is a Store backed by fake ingesters.
type fixture struct {
	t       testing.TB
	fakes   []*fakeIngester
	view    View
	store   *Store
	partial bool // see source.Request
	retries int  // queries that were repeated with all replicas
}

// newFixture returns a fixture with n ingesters and a replication factor of 3.
// Its view is not known to be current, so reads query all replicas; see withCurrentView.
func newFixture(t testing.TB, n int) *fixture {
	fx := &fixture{t: t, view: View{ReplicationFactor: 3}}
	var members []slots.Member
	for i := range n {
		fx.fakes = append(fx.fakes, &fakeIngester{series: map[string][]point{}})
		members = append(members, slots.Member{Name: fmt.Sprintf("ingester-%02d", i)})
	}
	owned := slots.Assign(members, 3).Slots()
	for i := range n {
		fx.view.Members = append(fx.view.Members, Member{Name: members[i].Name, Held: owned[i], Ingester: fx.fakes[i]})
	}
	fx.store = New(DefaultConfig(), func() *View { return &fx.view }, prometheus.NewRegistry())
	fx.setTimeout(time.Minute) // avoid timeouts on slow machines
	t.Cleanup(func() {
		isOpen := func(f *fakeIngester) bool { return f.open.Load() != 0 }
		if slices.ContainsFunc(fx.fakes, isOpen) { // An abandoned call closes its selection in the background.
			require.Eventually(t, func() bool { return !slices.ContainsFunc(fx.fakes, isOpen) }, time.Minute, time.Millisecond)
		}
	})
	return fx
}

func (fx *fixture) setTimeout(d time.Duration) {
	fx.store.cfg.timeout = d
	fx.store.timeouts = newTimeouts(d)
}

func (fx *fixture) setUnavailable(i int) {
	fx.view.Members[i].Ingester = nil
	fx.view.Members[i].Reason = "unreachable"
}

// request selects tenant "a"'s samples in [0, 100] ms.
func (fx *fixture) request(ms ...*labels.Matcher) source.Request {
	return source.Request{Tenant: "a", Selectors: [][]*labels.Matcher{ms}, End: 100, PartialResponse: fx.partial}
}

// query reads as the querier does: from a quorum, and again from all replicas if that does not settle it.
func (fx *fixture) query(
	ctx context.Context, ms ...*labels.Matcher,
) (map[string][]point, annotations.Annotations, error) {
	req := fx.request(ms...)
	got, warnings, err := fx.scan(ctx, req)
	if errors.Is(err, replicas.ErrUnconfirmed) {
		fx.retries++
		req.AllReplicas = true
		return fx.scan(ctx, req)
	}
	return got, warnings, err
}

func (fx *fixture) scan(ctx context.Context, req source.Request) (map[string][]point, annotations.Annotations, error) {
	sel, err := fx.store.Scan(ctx, req)
	if err != nil {
		return nil, nil, err
	}
	defer sel.Close()
	got, err := readPoints(ctx, sel)
	warnings, statusErr := sel.Status()
	if err != nil {
		return got, warnings, err
	}
	return got, warnings, statusErr
}

func (fx *fixture) labels(ctx context.Context, name string) ([]string, error) {
	values, _, err := fx.store.Labels(ctx, fx.request(), name)
	return values, err
}

func runWithFakeClock(t *testing.T, name string, f func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, f) })
}

func eq(name, value string) *labels.Matcher {
	return labels.MustNewMatcher(labels.MatchEqual, name, value)
}

// addSeries stores a series, given as "name node gpu", on the ingesters that hold its slot. missing lists the
// replicas to skip, numbered from 0 among those ingesters.
func (fx *fixture) addSeries(text string, points []point, missing ...int) {
	ls := (&fakeIngester{}).parse(text)
	keys := slots.DefaultKeys()
	slot := keys.Slot("a", series.AppendLabels(nil, ls))
	k := 0
	for i, m := range fx.view.Members {
		if m.Held.Has(slot) {
			if !slices.Contains(missing, k) {
				fx.fakes[i].series[text] = points
			}
			k++
		}
	}
}

func TestSlowIngesterAbandoned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for i := range 3 {
			fx := newFixture(t, 3)
			fx.setTimeout(time.Hour)
			fx.addSeries("m node-1 0", []point{{1, 7}})
			fx.fakes[i].hang = make(chan struct{})
			// An ingester that is marked as slow gets shortTimeout instead of the hour.
			fx.store.timeouts.markSlow(fx.view.Members[i].Name)
			for range 2 {
				got, warnings, err := fx.query(t.Context())
				require.NoError(t, err)
				require.Empty(t, warnings)
				require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
				values, err := fx.labels(t.Context(), "node")
				require.NoError(t, err)
				require.Equal(t, []string{"node-1"}, values)
			}
		}
	})
}

func TestSlowIngesterAwaitedIfPeerHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for slowIdx := range 3 {
			fx := newFixture(t, 3)
			fx.setTimeout(time.Second)
			fx.addSeries("m node-1 0", []point{{1, 7}})
			slow := make(chan struct{})
			fx.fakes[slowIdx].hang = slow
			fx.fakes[(slowIdx+1)%3].hang = make(chan struct{})
			fx.store.timeouts.markSlow(fx.view.Members[slowIdx].Name)
			time.AfterFunc(300*time.Millisecond, func() { close(slow) }) // longer than shortTimeout
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			got, warnings, err := fx.query(ctx, eq("__name__", "m"))
			cancel()
			require.NoError(t, err)
			require.Empty(t, warnings)
			require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
		}
	})
}

// The outcome must not depend on the order in which readers are polled.
func TestSlowIngesterAwaitedIfPeerFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for slowIdx := range 3 {
			for _, current := range []bool{false, true} {
				fx := newFixture(t, 3)
				if current {
					fx.withCurrentView()
				}
				fx.setTimeout(200 * time.Millisecond)
				fx.addSeries("m node-1 0", []point{{1, 7}})
				slow := make(chan struct{})
				fx.fakes[slowIdx].hang = slow
				fx.fakes[(slowIdx+1)%3].err = errors.New("disk failure")
				time.AfterFunc(time.Second, func() { close(slow) }) // longer than the timeout
				got, warnings, err := fx.query(t.Context(), eq("__name__", "m"))
				require.NoError(t, err)
				require.Empty(t, warnings)
				require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
			}
		}
	})
}

func TestMatchersPruneReadSet(t *testing.T) {
	fx := newFixture(t, 12)
	want := map[string][]point{}
	for node := range 40 {
		text := fmt.Sprintf("m node-%d 0", node)
		want[text] = []point{{1, float64(node)}}
		fx.addSeries(text, want[text])
	}
	got, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, want, got)
	require.Equal(t, 12, fx.takeCalls())

	// The cluster and the node determine a series' slot, so only the three replicas of that slot are queried.
	got, _, err = fx.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m node-7 0": {{1, 7}}}, got)
	require.Equal(t, 3, fx.takeCalls())
	describe := func(matchers ...*labels.Matcher) string {
		return fx.store.DescribeSlots("a", [][]*labels.Matcher{matchers})
	}
	require.Equal(t, "1024 of 1024 slots, on 12 of 12 ingesters", describe(eq("__name__", "m")))
	require.Equal(t, "1 of 1024 slots, on 3 of 12 ingesters", describe(eq("cluster", "c"), eq("node", "node-7")))

	twoNodes := labels.MustNewMatcher(labels.MatchRegexp, "node", "node-7|node-8")
	got, _, err = fx.query(t.Context(), eq("cluster", "c"), twoNodes)
	require.NoError(t, err)
	require.Len(t, got, 2)
	require.LessOrEqual(t, fx.takeCalls(), 6)

	// A former owner is also queried.
	keys := slots.DefaultKeys()
	slot := keys.Slot("a", series.AppendLabels(nil, fx.fakes[0].parse("m node-7 0")))
	i := slices.IndexFunc(fx.view.Members, func(m Member) bool { return !m.Held.Has(slot) })
	fx.view.Members[i].Held.Add(slot)
	fx.fakes[i].series["m node-7 0"] = []point{{0, 1}}
	got, _, err = fx.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m node-7 0": {{0, 1}, {1, 7}}}, got)
	require.Equal(t, 4, fx.takeCalls())
}

func TestIngesterFailures(t *testing.T) {
	fail := errors.New("disk failure")
	faults := map[string]func(*fixture, int){
		"unavailable": func(fx *fixture, i int) { fx.setUnavailable(i) },
		"fails":       func(fx *fixture, i int) { fx.fakes[i].err = fail },
		"fails mid-stream": func(fx *fixture, i int) {
			fx.fakes[i].err = fail
			fx.fakes[i].failAfter = 3
		},
		"hangs": func(fx *fixture, i int) { fx.fakes[i].hang = make(chan struct{}) },
	}
	for name, inject := range faults {
		runWithFakeClock(t, name, func(t *testing.T) {
			fx := newFixture(t, 4)
			want := map[string][]point{}
			for node := range 30 {
				text := fmt.Sprintf("m node-%d 0", node)
				want[text] = []point{{1, float64(node)}, {2, 2}, {3, 3}}
				fx.addSeries(text, want[text])
			}
			if name == "hangs" {
				fx.setTimeout(100 * time.Millisecond)
			}
			inject(fx, 2)
			got, warnings, err := fx.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)
			require.Equal(t, want, got, "one failure must be tolerated")
			require.Empty(t, warnings)

			inject(fx, 1)
			timeout := time.Minute
			if name == "hangs" {
				timeout = time.Second
			}
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			_, _, err = fx.query(ctx, eq("__name__", "m"))
			require.Error(t, err)
			if name == "hangs" { // the query waits for members it needs
				require.ErrorIs(t, err, context.DeadlineExceeded)
				return
			}
			require.Equal(t, series.Unavailable, series.KindOf(err), err)
			require.ErrorContains(t, err, "ingester-01 (")
			require.ErrorContains(t, err, "ingester-02 (")
			require.NotContains(t, err.Error(), "ingester-00")

			fx.partial = true
			got, warnings, err = fx.query(t.Context(), eq("__name__", "m"))
			fx.partial = false
			require.NoError(t, err)
			require.NotEmpty(t, got)
			require.Len(t, warnings, 1, "%v", warnings)
			require.ErrorContains(t, warnings.AsErrors()[0], "may be incomplete")

			// Slots that still have a quorum are unaffected.
			keys := slots.DefaultKeys()
			for node := range 30 {
				text := fmt.Sprintf("m node-%d 0", node)
				slot := keys.Slot("a", series.AppendLabels(nil, fx.fakes[0].parse(text)))
				lostQuorum := fx.view.Members[1].Held.Has(slot) && fx.view.Members[2].Held.Has(slot)
				got, _, err := fx.query(t.Context(), eq("cluster", "c"), eq("node", fmt.Sprintf("node-%d", node)))
				if name != "fails mid-stream" { // a single series never reaches failAfter
					require.Equal(t, lostQuorum, err != nil, "node %d: %v", node, err)
				}
				if err == nil {
					require.Equal(t, map[string][]point{text: want[text]}, got)
				}
			}
		})
	}
}

// A write reaches at least replicas/2+1 ingesters, so a read still finds it without replicas/2 of them.
func TestMaxFailures(t *testing.T) {
	cases := []struct{ replicas, tolerated int }{
		{replicas: 1, tolerated: 0},
		{replicas: 2, tolerated: 1},
		{replicas: 3, tolerated: 1},
		{replicas: 4, tolerated: 2},
		{replicas: 5, tolerated: 2},
	}
	for _, c := range cases {
		t.Run(fmt.Sprintf("%d replicas", c.replicas), func(t *testing.T) {
			fx := newFixture(t, c.replicas)
			fx.view.ReplicationFactor = c.replicas
			for i := range fx.view.Members {
				fx.view.Members[i].Held = slots.All()
			}
			for i := range c.tolerated {
				fx.setUnavailable(i)
			}
			_, _, err := fx.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)

			fx.setUnavailable(c.tolerated)
			_, _, err = fx.query(t.Context(), eq("__name__", "m"))
			require.Error(t, err)
		})
	}
}

func TestDataLossCountsAsFailure(t *testing.T) {
	fx := newFixture(t, 4)
	want := map[string][]point{}
	for node := range 30 {
		text := fmt.Sprintf("m node-%d 0", node)
		want[text] = []point{{1, float64(node)}}
		fx.addSeries(text, want[text])
	}
	fx.fakes[2].series = map[string][]point{}
	fx.view.Members[2].Lost = fx.view.Members[2].Held
	fx.view.Members[2].Reason = "data loss"
	got, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, want, got)
	require.NotZero(t, fx.fakes[2].calls.Load(), "ingester must be queried for newer samples")

	fx.setUnavailable(2)
	_, _, err = fx.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err, "an ingester that lost data and is unavailable must count as one failure")
	fx.view.Members[2].Ingester = fx.fakes[2]
	fx.view.Members[2].Reason = "data loss"

	fx.setUnavailable(1)
	_, _, err = fx.query(t.Context(), eq("__name__", "m"))
	require.Equal(t, series.Unavailable, series.KindOf(err), err)
	require.ErrorContains(t, err, "ingester-02 (data loss)")
	require.ErrorContains(t, err, "ingester-01 (")
}

// After two of three ingesters lose their disks and recovery finishes, reads succeed as long as the third responds.
func TestDataLossOnMajority(t *testing.T) {
	fx := newFixture(t, 3)
	fx.addSeries("m n 0", []point{{1, 1}})
	lost := fx.view.Members[:2]
	for i := range lost {
		fx.fakes[i].series = map[string][]point{}
		lost[i].Lost = lost[i].Held
		lost[i].Reason = "data loss"
	}
	_, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.ErrorContains(t, err, "ingester-00 (data loss), ingester-01 (data loss)")
	lost[0].Recovered = true
	_, _, err = fx.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err, "second ingester has not recovered")
	lost[1].Recovered = true
	got, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m n 0": {{1, 1}}}, got)
	fx.setUnavailable(2)
	_, _, err = fx.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err, "the third ingester is needed, because its upload may not be visible yet")
}

// An outage or data loss does not affect queries that start after Member.MissingUntil.
func TestFailureBeforeQueryRange(t *testing.T) {
	fx := newFixture(t, 3)
	fx.addSeries("m n 0", []point{{60, 1}})
	fx.setUnavailable(0)
	fx.setUnavailable(1)
	_, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err)
	// From 50 on, only ingester 0 counts as failed, and one failure is tolerated.
	fx.view.Members[1].MissingUntil = 49
	_, _, err = fx.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err, "query overlaps the missing range")
	read := func(mint int64) error {
		req := fx.request(eq("__name__", "m"))
		req.Start = mint
		got, _, err := fx.scan(t.Context(), req)
		if err == nil {
			require.Equal(t, map[string][]point{"m n 0": {{60, 1}}}, got)
		}
		_, _, labelsErr := fx.store.Labels(t.Context(), req, "node")
		require.Equal(t, err == nil, labelsErr == nil)
		return err
	}
	require.NoError(t, read(50))
	require.Error(t, read(49))
	fx.view.Members[1].Ingester = fx.fakes[1]
	fx.view.Members[1].Lost = slots.All()
	require.NoError(t, read(50))
	require.Error(t, read(49))
}

func TestReplicaGapsFilled(t *testing.T) {
	fx := newFixture(t, 3)
	fx.fakes[0].series["m n 0"] = []point{{1, 1}, {2, 2}, {5, 5}}
	fx.fakes[1].series["m n 0"] = []point{{2, 2}, {3, 3}, {4, 4}}
	fx.fakes[1].series["m n 1"] = []point{{1, 1}}
	fx.fakes[2].series["m n 0"] = []point{{1, 1}, {3, 3}, {6, 6}}
	got, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m n 0": {{1, 1}, {2, 2}, {3, 3}, {4, 4}, {5, 5}, {6, 6}}, "m n 1": {{1, 1}}}, got)
}

func TestUnknownMembership(t *testing.T) {
	fx := newFixture(t, 0)
	_, _, err := fx.query(t.Context(), eq("__name__", "m"))
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "no known ingesters")
	fx = newFixture(t, 3)
	fx.view.Err = errors.New("registry unavailable")
	_, _, err = fx.query(t.Context(), eq("__name__", "m"))
	require.ErrorContains(t, err, "registry unavailable")
}

func TestLabelsExemplarsMetadataStats(t *testing.T) {
	fx := newFixture(t, 3)
	ls := labels.FromStrings("__name__", "m")
	one := exemplar.Exemplar{Labels: labels.FromStrings("trace_id", "1"), Ts: 1, Value: 1}
	two := exemplar.Exemplar{Labels: labels.FromStrings("trace_id", "2"), Ts: 2, Value: 1}
	for i, f := range fx.fakes {
		f.series["m n 0"] = []point{{1, 1}}
		f.series[fmt.Sprintf("m n%d 0", i)] = []point{{1, 1}}
		f.exemplars = []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{one}}}
		f.meta = map[string][]metadata.Metadata{"m": {{Help: "one"}}}
	}
	fx.fakes[1].exemplars[0].Exemplars = append(fx.fakes[1].exemplars[0].Exemplars, two)
	fx.fakes[2].meta = map[string][]metadata.Metadata{"m": {{Help: "another"}, {Help: "one"}}, "k": {{Help: "k"}}}
	ctx := t.Context()
	check := func() (errs []error) {
		values, err := fx.labels(ctx, "node")
		errs = append(errs, err)
		if err == nil && fx.fakes[0].err == nil {
			require.Equal(t, []string{"n", "n0", "n1", "n2"}, values)
		}
		names, err := fx.labels(ctx, "")
		errs = append(errs, err)
		if err == nil {
			require.Equal(t, []string{"cluster"}, names)
		}
		found, err := fx.store.Exemplars(ctx, "a", 0, 10, []*labels.Matcher{eq("__name__", "m")})
		errs = append(errs, err)
		if err == nil {
			require.Equal(t, []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{one, two}}}, found)
		}
		meta, err := fx.store.Metadata(ctx, "a", "")
		errs = append(errs, err)
		if err == nil {
			require.Equal(t, map[string][]metadata.Metadata{"m": {{Help: "another"}, {Help: "one"}}, "k": {{Help: "k"}}}, meta)
		}
		stats, err := fx.store.HeadStats(ctx, "a", nil)
		errs = append(errs, err)
		if err == nil && fx.fakes[0].err == nil {
			// Three ingesters report 2 series and 4 chunks each. The sums are divided by the replication factor.
			require.EqualValues(t, 2, stats.Series)
			require.EqualValues(t, 4, stats.Chunks)
		}
		return errs
	}
	for _, err := range check() {
		require.NoError(t, err)
	}
	fx.fakes[0].err = errors.New("down")
	for _, err := range check() {
		require.NoError(t, err, "one failure must be tolerated")
	}
	fx.setUnavailable(1)
	for _, err := range check() {
		require.ErrorContains(t, err, "ingester-00 (down)")
	}
}
