package holders

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// fake is an ingester in a few lines.
type fake struct {
	series    map[string][]point // by the labels' text
	err       error              // of everything
	failAfter int                // series that come before err, if it is not 0
	hang      chan struct{}      // before the first series
	stalls    int                // how many series come before it hangs
	asked     atomic.Int64
	exemplars []exemplar.QueryResult
	facts     map[string][]metadata.Metadata
}

func (f *fake) parse(text string) labels.Labels {
	var name, node, gpu string
	_, _ = fmt.Sscanf(text, "%s %s %s", &name, &node, &gpu)
	return labels.FromStrings("__name__", name, "cluster", "c", "node", node, "gpu", gpu)
}

func (f *fake) ChunkQuerier(context.Context, string, int64, int64, series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error) {
	f.asked.Add(1)
	if f.err != nil && f.failAfter == 0 {
		return nil, nil, f.err
	}
	return &fakeQuerier{f: f}, nil, nil
}

func (f *fake) ExemplarQuerier(ctx context.Context, _ string) (storage.ExemplarQuerier, error) {
	return fakeExemplars{f, ctx}, f.err
}

func (f *fake) Metadata(ctx context.Context, _, _ string) (map[string][]metadata.Metadata, error) {
	if err := f.wait(ctx); err != nil {
		return nil, err
	}
	return f.facts, f.err
}

func (f *fake) HeadStats(ctx context.Context, _, _ string, _ int) (*tsdb.Stats, int64, error) {
	if err := f.wait(ctx); err != nil {
		return nil, 0, err
	}
	return &tsdb.Stats{NumSeries: uint64(len(f.series))}, int64(2 * len(f.series)), f.err
}

type fakeExemplars struct {
	f   *fake
	ctx context.Context
}

func (e fakeExemplars) Select(int64, int64, ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	return e.f.exemplars, e.f.wait(e.ctx)
}

// wait waits as long as the fake hangs.
func (f *fake) wait(ctx context.Context) error {
	if f.hang == nil {
		return nil
	}
	select {
	case <-f.hang:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

type fakeQuerier struct{ f *fake }

func (*fakeQuerier) Close() error { return nil }

func (q *fakeQuerier) LabelValues(ctx context.Context, name string, _ *storage.LabelHints, _ ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	if err := q.f.wait(ctx); err != nil {
		return nil, nil, err
	}
	var values []string
	for text := range q.f.series {
		values = append(values, q.f.parse(text).Get(name))
	}
	return values, nil, nil
}

func (q *fakeQuerier) LabelNames(ctx context.Context, _ *storage.LabelHints, _ ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	return []string{"cluster"}, nil, q.f.wait(ctx)
}

func (q *fakeQuerier) Select(ctx context.Context, _ bool, _ *storage.SelectHints, ms ...*labels.Matcher) storage.ChunkSeriesSet {
	set := &fakeSet{f: q.f, ctx: ctx}
	for text, points := range q.f.series {
		ls := q.f.parse(text)
		if !slices.ContainsFunc(ms, func(m *labels.Matcher) bool { return !m.Matches(ls.Get(m.Name)) }) {
			set.all = append(set.all, &fakeSeries{ls, points})
		}
	}
	slices.SortFunc(set.all, func(a, b *fakeSeries) int { return labels.Compare(a.ls, b.ls) })
	return set
}

type fakeSet struct {
	f   *fake
	ctx context.Context
	all []*fakeSeries
	at  int
	err error
}

func (s *fakeSet) Next() bool {
	if s.at >= s.f.stalls {
		if s.err = s.f.wait(s.ctx); s.err != nil {
			return false
		}
	}
	if s.f.failAfter > 0 && s.at == s.f.failAfter {
		s.err = s.f.err
		return false
	}
	s.at++
	return s.at <= len(s.all)
}
func (s *fakeSet) At() storage.ChunkSeries           { return s.all[s.at-1] }
func (s *fakeSet) Err() error                        { return s.err }
func (s *fakeSet) Warnings() annotations.Annotations { return nil }

type fakeSeries struct {
	ls     labels.Labels
	points []point
}

func (s *fakeSeries) Labels() labels.Labels { return s.ls }
func (s *fakeSeries) Iterator(chunks.Iterator) chunks.Iterator {
	return storage.NewListChunkSeriesIterator(chunksOf(panics{}, s.points, 2)...)
}

type panics struct{}

func (panics) Errorf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
func (panics) FailNow()                          { panic("failed") }

// rig is a store over fakes.
type rig struct {
	t     testing.TB
	fakes []*fake
	view  View
	store *Store
}

func newRig(t testing.TB, n int) *rig {
	r := &rig{t: t, view: View{ReplicationFactor: 3}}
	var members []slots.Member
	for i := range n {
		r.fakes = append(r.fakes, &fake{series: map[string][]point{}})
		members = append(members, slots.Member{Name: fmt.Sprintf("ingester-%02d", i)})
	}
	owned := slots.Assign(members, 3).Slots()
	for i := range n {
		r.view.Members = append(r.view.Members, Member{Name: members[i].Name, Holds: owned[i], Ingester: r.fakes[i]})
	}
	r.store = New(DefaultConfig(), func() *View { return &r.view }, prometheus.NewRegistry())
	r.patience(time.Minute) // who is late on a slow machine is not silent
	return r
}

// patience is how long one that hangs is waited for.
func (r *rig) patience(p time.Duration) {
	r.store.cfg.Patience, r.store.patience = p, newPatience(p)
}

// gone makes a member one that cannot be asked.
func (r *rig) gone(i int) {
	r.view.Members[i].Ingester, r.view.Members[i].Fault = nil, "it does not answer since noon"
}

func (r *rig) query(ctx context.Context, ms ...*labels.Matcher) (map[string][]point, annotations.Annotations, error) {
	q, _, err := r.store.Querier(ctx, "a", 0, 100, nil)
	if err != nil {
		return nil, nil, err
	}
	defer func() { require.NoError(r.t, q.Close()) }()
	set := q.Select(ctx, true, nil, ms...)
	got := map[string][]point{}
	for set.Next() {
		ls := set.At().Labels()
		got[ls.Get("__name__")+" "+ls.Get("node")+" "+ls.Get("gpu")] = pointsOf(r.t, set.At().Iterator(nil))
	}
	return got, set.Warnings(), set.Err()
}

func eq(name, value string) *labels.Matcher {
	return labels.MustNewMatcher(labels.MatchEqual, name, value)
}

// give puts a series on the owners of its node but those missing it.
func (r *rig) give(text string, points []point, missing ...int) {
	ls := (&fake{}).parse(text)
	keys := slots.DefaultKeys()
	slot := keys.Slot("a", series.AppendLabels(nil, ls))
	k := 0
	for i, m := range r.view.Members {
		if m.Holds.Has(slot) {
			if !slices.Contains(missing, k) {
				r.fakes[i].series[text] = points
			}
			k++
		}
	}
}

// One that was too late a moment ago is not waited for again, wherever it stands among the others.
func TestWhoWasLateIsNotWaitedFor(t *testing.T) {
	for i := range 3 {
		r := newRig(t, 3)
		r.patience(time.Hour)
		r.give("m node-1 0", []point{{1, 7}})
		r.fakes[i].hang = make(chan struct{})
		r.store.patience.noteLate(r.view.Members[i].Name)
		for range 2 {
			got, warnings, err := r.query(t.Context())
			require.NoError(t, err)
			require.Empty(t, warnings)
			require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
			q, _, err := r.store.Querier(t.Context(), "a", 0, 100, nil)
			require.NoError(t, err)
			values, _, err := q.LabelValues(t.Context(), "node", nil)
			require.NoError(t, err)
			require.Equal(t, []string{"node-1"}, values)
			require.NoError(t, q.Close())
		}
	}
}

// One that was late a moment ago, and is as slow as others may be now, is needed where another one hangs.
func TestWhoWasLateIsNeededWhereAnotherHangs(t *testing.T) {
	for late := range 3 {
		r := newRig(t, 3)
		r.patience(time.Second)
		r.give("m node-1 0", []point{{1, 7}})
		slow := make(chan struct{})
		r.fakes[late].hang, r.fakes[(late+1)%3].hang = slow, make(chan struct{})
		r.store.patience.noteLate(r.view.Members[late].Name)
		time.AfterFunc(300*time.Millisecond, func() { close(slow) }) // longer than one that was late is waited for
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		got, warnings, err := r.query(ctx, eq("__name__", "m"))
		cancel()
		require.NoError(t, err)
		require.Empty(t, warnings)
		require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
	}
}

// So is one that is late where another one has failed, whichever of them is looked at first.
func TestWhoIsLateIsNeededWhereAnotherHasFailed(t *testing.T) {
	for late := range 3 {
		for _, sure := range []bool{false, true} {
			r := newRig(t, 3)
			if sure {
				r.sure()
			}
			r.patience(200 * time.Millisecond)
			r.give("m node-1 0", []point{{1, 7}})
			slow := make(chan struct{})
			r.fakes[late].hang, r.fakes[(late+1)%3].err = slow, errors.New("its disk is on fire")
			time.AfterFunc(time.Second, func() { close(slow) }) // longer than it is waited for
			got, warnings, err := r.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)
			require.Empty(t, warnings)
			require.Equal(t, map[string][]point{"m node-1 0": {{1, 7}}}, got)
		}
	}
}

// A query that names its nodes asks those who may hold them and nobody else.
func TestOnlyHoldersAreAsked(t *testing.T) {
	r := newRig(t, 12)
	want := map[string][]point{}
	for node := range 40 {
		text := fmt.Sprintf("m node-%d 0", node)
		want[text] = []point{{1, float64(node)}}
		r.give(text, want[text])
	}
	asked := func() (n int) {
		for _, f := range r.fakes {
			n += int(f.asked.Swap(0))
		}
		return n
	}
	got, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, want, got)
	require.Equal(t, 12, asked())

	got, _, err = r.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m node-7 0": {{1, 7}}}, got)
	require.Equal(t, 3, asked())

	got, _, err = r.query(t.Context(), eq("cluster", "c"), labels.MustNewMatcher(labels.MatchRegexp, "node", "node-7|node-8"))
	require.NoError(t, err)
	require.Len(t, got, 2)
	require.LessOrEqual(t, asked(), 6)

	// One that held the node before is asked as well.
	keys := slots.DefaultKeys()
	slot := keys.Slot("a", series.AppendLabels(nil, r.fakes[0].parse("m node-7 0")))
	i := slices.IndexFunc(r.view.Members, func(m Member) bool { return !m.Holds.Has(slot) })
	r.view.Members[i].Holds.Add(slot)
	r.fakes[i].series["m node-7 0"] = []point{{0, 1}}
	got, _, err = r.query(t.Context(), eq("cluster", "c"), eq("node", "node-7"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m node-7 0": {{0, 1}, {1, 7}}}, got)
	require.Equal(t, 4, asked())
}

func TestSilentMembers(t *testing.T) {
	fail := errors.New("its disk is on fire")
	silences := map[string]func(*rig, int){
		"gone":           func(r *rig, i int) { r.gone(i) },
		"fails":          func(r *rig, i int) { r.fakes[i].err = fail },
		"fails half-way": func(r *rig, i int) { r.fakes[i].err, r.fakes[i].failAfter = fail, 3 },
		"hangs":          func(r *rig, i int) { r.fakes[i].hang = make(chan struct{}) },
	}
	for name, silence := range silences {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, 4)
			want := map[string][]point{}
			for node := range 30 {
				text := fmt.Sprintf("m node-%d 0", node)
				want[text] = []point{{1, float64(node)}, {2, 2}, {3, 3}}
				r.give(text, want[text])
			}
			if name == "hangs" {
				r.patience(100 * time.Millisecond)
			}
			silence(r, 2)
			got, warnings, err := r.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)
			require.Equal(t, want, got, "any one may be silent")
			require.Empty(t, warnings)

			silence(r, 1)
			patience := time.Minute
			if name == "hangs" {
				patience = time.Second
			}
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			_, _, err = r.query(ctx, eq("__name__", "m"))
			require.Error(t, err)
			if name == "hangs" { // they may yet answer: the query waits
				require.ErrorIs(t, err, context.DeadlineExceeded)
				return
			}
			require.Equal(t, series.Unavailable, series.KindOf(err), err)
			require.ErrorContains(t, err, "ingester-01 (")
			require.ErrorContains(t, err, "ingester-02 (")
			require.NotContains(t, err.Error(), "ingester-00")

			got, warnings, err = r.query(series.AllowPartial(t.Context()), eq("__name__", "m"))
			require.NoError(t, err)
			require.NotEmpty(t, got)
			require.Len(t, warnings, 1, "%v", warnings)
			require.ErrorContains(t, warnings.AsErrors()[0], "may lack samples")

			// A node that neither of them may hold is not touched by that.
			keys := slots.DefaultKeys()
			for node := range 30 {
				slot := keys.Slot("a", series.AppendLabels(nil, r.fakes[0].parse(fmt.Sprintf("m node-%d 0", node))))
				both := r.view.Members[1].Holds.Has(slot) && r.view.Members[2].Holds.Has(slot)
				got, _, err := r.query(t.Context(), eq("cluster", "c"), eq("node", fmt.Sprintf("node-%d", node)))
				if name != "fails half-way" { // there is but one series
					require.Equal(t, both, err != nil, "node %d: %v", node, err)
				}
				if err == nil {
					require.Equal(t, map[string][]point{fmt.Sprintf("m node-%d 0", node): want[fmt.Sprintf("m node-%d 0", node)]}, got)
				}
			}
		})
	}
}

// Who has lost its disk is asked, but is no copy: what a second silent one has may be nowhere else.
// What was acknowledged is on a majority: of two copies on both, of five on three.
func TestHowManyMayBeSilent(t *testing.T) {
	for copies, silent := range map[int]int{1: 0, 2: 1, 3: 1, 4: 2, 5: 2} {
		r := newRig(t, copies)
		r.view.ReplicationFactor = copies
		for i := range r.view.Members {
			r.view.Members[i].Holds = slots.All()
		}
		for i := range silent {
			r.gone(i)
		}
		_, _, err := r.query(t.Context(), eq("__name__", "m"))
		require.NoError(t, err, "%d of %d", silent, copies)
		r.gone(silent)
		_, _, err = r.query(t.Context(), eq("__name__", "m"))
		require.Error(t, err, "%d of %d", silent+1, copies)
	}
}

func TestLostDisksCountAsSilent(t *testing.T) {
	r := newRig(t, 4)
	want := map[string][]point{}
	for node := range 30 {
		text := fmt.Sprintf("m node-%d 0", node)
		want[text] = []point{{1, float64(node)}}
		r.give(text, want[text])
	}
	r.fakes[2].series = map[string][]point{}
	r.view.Members[2].Lost, r.view.Members[2].Fault = r.view.Members[2].Holds, "it has lost samples"
	got, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, want, got)
	require.NotZero(t, r.fakes[2].asked.Load(), "it has what came since")

	r.gone(2)
	_, _, err = r.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err, "it is one that is silent, not two")
	r.view.Members[2].Ingester, r.view.Members[2].Fault = r.fakes[2], "it has lost samples"

	r.gone(1)
	_, _, err = r.query(t.Context(), eq("__name__", "m"))
	require.Equal(t, series.Unavailable, series.KindOf(err), err)
	require.ErrorContains(t, err, "ingester-02 (it has lost samples)")
	require.ErrorContains(t, err, "ingester-01 (")
}

// Two of three have lost their disks. The third one has all that is left, and the bucket has a copy: answers are
// complete as long as the third one answers.
func TestMostDisksAreLost(t *testing.T) {
	r := newRig(t, 3)
	r.give("m n 0", []point{{1, 1}})
	lost := r.view.Members[:2]
	for i := range lost {
		r.fakes[i].series = map[string][]point{}
		lost[i].Lost, lost[i].Fault = lost[i].Holds, "it has lost samples"
	}
	_, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.ErrorContains(t, err, "ingester-00 (it has lost samples), ingester-01 (it has lost samples)")
	lost[0].Recovered = true
	_, _, err = r.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err, "the bucket may not have what only the other one and the third had")
	lost[1].Recovered = true
	got, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m n 0": {{1, 1}}}, got)
	r.gone(2)
	_, _, err = r.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err, "not every querier finds it in the bucket yet")
}

// Who died, or lost its disk, has nothing that is newer: for a query of later samples it is nobody to wait for.
func TestWhoIsGoneLacksNothingNewer(t *testing.T) {
	r := newRig(t, 3)
	r.give("m n 0", []point{{60, 1}})
	r.gone(0)
	r.gone(1)
	_, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err)
	r.view.Members[1].Newest = 49
	_, _, err = r.query(t.Context(), eq("__name__", "m"))
	require.Error(t, err, "it is about what is older, too")
	read := func(mint int64) error {
		q, _, err := r.store.Querier(t.Context(), "a", mint, 100, nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, q.Close()) }()
		set := q.Select(t.Context(), true, nil, eq("__name__", "m"))
		if set.Next() {
			require.Equal(t, []point{{60, 1}}, pointsOf(t, set.At().Iterator(nil)))
		}
		_, _, byLabels := q.LabelValues(t.Context(), "node", nil)
		require.Equal(t, set.Err() == nil, byLabels == nil)
		return set.Err()
	}
	require.NoError(t, read(50))
	require.Error(t, read(49))
	r.view.Members[1].Ingester, r.view.Members[1].Lost = r.fakes[1], slots.All()
	require.NoError(t, read(50))
	require.Error(t, read(49))
}

// Replicas that missed something fill each other's holes.
func TestHolesAreFilled(t *testing.T) {
	r := newRig(t, 3)
	r.fakes[0].series["m n 0"] = []point{{1, 1}, {2, 2}, {5, 5}}
	r.fakes[1].series["m n 0"] = []point{{2, 2}, {3, 3}, {4, 4}}
	r.fakes[1].series["m n 1"] = []point{{1, 1}}
	r.fakes[2].series["m n 0"] = []point{{1, 1}, {3, 3}, {6, 6}}
	got, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.NoError(t, err)
	require.Equal(t, map[string][]point{"m n 0": {{1, 1}, {2, 2}, {3, 3}, {4, 4}, {5, 5}, {6, 6}}, "m n 1": {{1, 1}}}, got)
}

func TestNobodyIsKnown(t *testing.T) {
	r := newRig(t, 0)
	_, _, err := r.query(t.Context(), eq("__name__", "m"))
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "no ingester is known")
	r = newRig(t, 3)
	r.view.Fault = errors.New("the registry cannot be read")
	_, _, err = r.query(t.Context(), eq("__name__", "m"))
	require.ErrorContains(t, err, "the registry cannot be read")
}

func TestLabelsExemplarsMetadataStats(t *testing.T) {
	r := newRig(t, 3)
	ls := labels.FromStrings("__name__", "m")
	one := exemplar.Exemplar{Labels: labels.FromStrings("trace_id", "1"), Ts: 1, Value: 1}
	two := exemplar.Exemplar{Labels: labels.FromStrings("trace_id", "2"), Ts: 2, Value: 1}
	for i, f := range r.fakes {
		f.series["m n 0"] = []point{{1, 1}}
		f.series[fmt.Sprintf("m n%d 0", i)] = []point{{1, 1}}
		f.exemplars = []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{one}}}
		f.facts = map[string][]metadata.Metadata{"m": {{Help: "one"}}}
	}
	r.fakes[1].exemplars[0].Exemplars = append(r.fakes[1].exemplars[0].Exemplars, two)
	r.fakes[2].facts = map[string][]metadata.Metadata{"m": {{Help: "another"}, {Help: "one"}}, "k": {{Help: "k"}}}
	ctx := t.Context()
	check := func() (errs []error) {
		q, _, err := r.store.Querier(ctx, "a", 0, 100, nil)
		require.NoError(t, err)
		defer q.Close()
		values, _, err := q.LabelValues(ctx, "node", nil)
		if errs = append(errs, err); err == nil && r.fakes[0].err == nil {
			require.Equal(t, []string{"n", "n0", "n1", "n2"}, values)
		}
		names, _, err := q.LabelNames(ctx, nil)
		if errs = append(errs, err); err == nil {
			require.Equal(t, []string{"cluster"}, names)
		}
		xq, err := r.store.ExemplarQuerier(ctx, "a")
		require.NoError(t, err)
		found, err := xq.Select(0, 10, []*labels.Matcher{eq("__name__", "m")})
		if errs = append(errs, err); err == nil {
			require.Equal(t, []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{one, two}}}, found)
		}
		facts, err := r.store.Metadata(ctx, "a", "")
		if errs = append(errs, err); err == nil {
			require.Equal(t, map[string][]metadata.Metadata{"m": {{Help: "another"}, {Help: "one"}}, "k": {{Help: "k"}}}, facts)
		}
		stats, chunks, err := r.store.HeadStats(ctx, "a", "__name__", 10)
		if errs = append(errs, err); err == nil && r.fakes[0].err == nil {
			require.EqualValues(t, 2, stats.NumSeries)
			require.EqualValues(t, 4, chunks)
		}
		return errs
	}
	for _, err := range check() {
		require.NoError(t, err)
	}
	r.fakes[0].err = errors.New("down")
	for _, err := range check() {
		require.NoError(t, err, "one may be silent")
	}
	r.gone(1)
	for _, err := range check() {
		require.ErrorContains(t, err, "ingester-00 (down)")
	}
}

// Whoever gives up in the middle leaves nothing behind.
func TestClosedHalfWay(t *testing.T) {
	r := newRig(t, 3)
	for i := range 500 {
		r.give(fmt.Sprintf("m node-%d 0", i), []point{{1, 1}})
	}
	q, _, err := r.store.Querier(t.Context(), "a", 0, 100, nil)
	require.NoError(t, err)
	set := q.Select(t.Context(), true, nil, eq("__name__", "m"))
	require.True(t, set.Next())
	require.NoError(t, q.Close())

	ctx, cancel := context.WithCancel(t.Context())
	q, _, err = r.store.Querier(ctx, "a", 0, 100, nil)
	require.NoError(t, err)
	set = q.Select(ctx, true, nil, eq("__name__", "m"))
	require.True(t, set.Next())
	cancel()
	for set.Next() {
	}
	require.ErrorIs(t, set.Err(), context.Canceled)
	require.NoError(t, q.Close())
}
