package replicate

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

func TestMain(m *testing.M) { leaks.Main(m) }

var errDown = series.Errorf(series.Unavailable, "connection refused")

// fakeIngester is an in-memory Ingester with injectable failures.
type fakeIngester struct {
	name string

	mu              sync.Mutex
	epoch           uint64
	refs            map[string]uint64 // By labels.
	names           []string          // Labels, indexed by reference ID - 1.
	stored          map[string]map[int64]float64
	calls           int                      // Number of calls started.
	labeledEntries  int                      // Number of entries received with labels.
	err             error                    // Returned by all calls.
	reject          func(series string) bool // Selects series to reject permanently.
	minTime         int64                    // Older samples are rejected.
	full            func(series string) bool // Selects new series to shed: reject with a retryable error.
	minExemplarTime int64                    // Older exemplars are dropped.
	hang            chan struct{}            // Calls block until it is closed.
	hangLabeled     chan struct{}            // Like hang, for calls that contain labels.
}

func newFakeIngester(name string) *fakeIngester {
	f := &fakeIngester{name: name, stored: map[string]map[int64]float64{}}
	f.restart()
	return f
}

// restart invalidates all references, but keeps the samples.
func (f *fakeIngester) restart() {
	f.epoch = rand.Uint64() | 1 // Never 0, which is the epoch of an unset reference.
	f.refs = map[string]uint64{}
	f.names = nil
}

func newFakeEntry(b *series.Batch, i int) fakeEntry {
	e := &b.Entries[i]
	return fakeEntry{index: i, samples: slices.Clone(b.SamplesOf(e)), exemplars: slices.Clone(b.ExemplarsOf(e))}
}

type fakeCall struct {
	ingester *fakeIngester
	entries  []fakeEntry
	res      series.AppendResult
	rejected []fakeRejection
	shed     []fakeRejection
	dropped  []fakeRejection
	refs     map[int]series.Ref
	unknown  []int
}

type fakeRejection struct {
	entry, pos int
	reason     series.Reason
}

type fakeEntry struct {
	index     int
	ref       series.Ref
	labels    string
	samples   []series.Sample
	exemplars []series.Exemplar
}

func (f *fakeIngester) NewCall(_ string, b *series.Batch, resend []int) Call {
	if resend != nil {
		return f.newRetryCall(b, resend)
	}
	c := &fakeCall{ingester: f}
	for i := range b.Entries {
		e := newFakeEntry(b, i)
		e.ref = b.Entries[i].Ref
		if e.ref.ID == 0 {
			e.labels = string(b.Labels(i))
		}
		c.entries = append(c.entries, e)
	}
	return c
}

func (f *fakeIngester) newRetryCall(b *series.Batch, entries []int) Call {
	c := &fakeCall{ingester: f}
	for _, i := range entries {
		e := newFakeEntry(b, i)
		e.labels = string(b.Labels(i))
		c.entries = append(c.entries, e)
	}
	return c
}

func (c *fakeCall) Do(ctx context.Context) error {
	f := c.ingester
	f.mu.Lock()
	hang := f.hang
	if f.hangLabeled != nil && slices.ContainsFunc(c.entries, func(e fakeEntry) bool { return e.labels != "" }) {
		hang = f.hangLabeled
	}
	f.calls++
	f.mu.Unlock()
	if hang != nil {
		select {
		case <-hang:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.err != nil {
		return f.err
	}
	c.refs = map[int]series.Ref{}
	for _, e := range c.entries {
		name := e.labels
		if name == "" {
			if e.ref.Epoch != f.epoch {
				c.unknown = append(c.unknown, e.index)
				c.refs[e.index] = series.Ref{}
				continue
			}
			name = f.names[e.ref.ID-1]
		} else {
			f.labeledEntries++
			if f.refs[name] == 0 && f.full != nil && f.full(name) {
				for k := range e.samples {
					c.shed = append(c.shed, fakeRejection{entry: e.index, pos: k})
				}
				c.refs[e.index] = series.Ref{}
				continue
			}
			if f.refs[name] == 0 {
				f.names = append(f.names, name)
				f.refs[name] = uint64(len(f.names))
			}
			c.refs[e.index] = series.Ref{Epoch: f.epoch, ID: f.refs[name]}
		}
		if f.stored[name] == nil {
			f.stored[name] = map[int64]float64{}
		}
		for k, s := range e.samples {
			v, exists := f.stored[name][s.T]
			reason := series.Reason("")
			switch {
			case s.T < f.minTime:
				reason = series.ReasonTooOld
			case exists && v != s.V || f.reject != nil && f.reject(name):
				reason = series.ReasonConflict
			}
			if reason != "" {
				c.res.Rejected.Add(reason, 1, func() string {
					return fmt.Sprintf("%s rejects sample %d at %d", f.name, k, s.T)
				})
				c.rejected = append(c.rejected, fakeRejection{e.index, k, reason})
				continue
			}
			f.stored[name][s.T] = s.V
			c.res.Samples++
		}
		for k, x := range e.exemplars {
			if x.T < f.minExemplarTime {
				pos := len(e.samples) + k
				c.dropped = append(c.dropped, fakeRejection{e.index, pos, series.ReasonExemplarTooLong})
			}
		}
	}
	return nil
}

const fakeSize = 1000

func (c *fakeCall) Size() int { return fakeSize }

func (c *fakeCall) AddTo(res *series.AppendResult) {
	res.Samples += c.res.Samples
	res.Rejected.Merge(&c.res.Rejected)
	for _, r := range c.rejected {
		res.NotStored(r.entry, r.pos, r.reason)
	}
	for _, r := range c.dropped {
		res.Dropped.Add(r.reason, 1, nil)
		res.NotStored(r.entry, r.pos, r.reason)
	}
	for _, r := range c.shed {
		res.Shed++
		res.ShedErr = series.Errorf(series.Unavailable, "ingester %s: memory is full", c.ingester.name)
		res.NotStored(r.entry, r.pos, "")
	}
}

func (c *fakeCall) EachRef(f func(int, series.Ref)) {
	for i, ref := range c.refs {
		f(i, ref)
	}
}
func (c *fakeCall) Unknown() []int { return c.unknown }

// Release overwrites the call's memory to expose any use after release.
func (c *fakeCall) Release() {
	for i := range c.unknown {
		c.unknown[i] = -1
	}
}

// testCluster is a Replicator with fake ingesters. Append returns once it has a quorum, so tests call Close to wait for
// the writes to the remaining ingesters. The Replicator is still usable after Close.
type testCluster struct {
	t         testing.TB
	ingesters []*fakeIngester
	view      *View
	refs      map[string]series.Ref
	*Replicator
}

func newTestCluster(t testing.TB, n int, configure func(*Config)) *testCluster {
	tc := &testCluster{t: t, refs: map[string]series.Ref{}}
	var members []slots.Member
	var owners []*Owner
	for i := range n {
		f := newFakeIngester(fmt.Sprintf("ingester-%02d", i))
		tc.ingesters = append(tc.ingesters, f)
		members = append(members, slots.Member{Name: f.name})
		owners = append(owners, NewOwner(f.name, f))
	}
	cfg := DefaultConfig()
	if configure != nil {
		configure(&cfg)
	}
	tc.view = &View{Owners: slots.Assign(members, cfg.ReplicationFactor), Ingesters: owners}
	tc.Replicator = New(cfg, func() *View { return tc.view }, nil)
	t.Cleanup(func() {
		for _, f := range tc.ingesters {
			f.mu.Lock()
			if f.hang != nil {
				close(f.hang)
				f.hang = nil
			}
			f.mu.Unlock()
		}
		tc.Close()
	})
	return tc
}

// nodeLabels returns the labels of the only series of a GPU server. In these tests, "node" never means an ingester.
func nodeLabels(node int) string {
	return string(series.FromStrings("__name__", "m", "cluster", "eu", "node", fmt.Sprint(node)))
}

// send writes the value v at time ts to the series of each given node, as tenant "a". Like a distributor, it caches the
// returned series references.
func (tc *testCluster) send(ctx context.Context, ts int64, v float64, nodes ...int) (series.AppendResult, error) {
	b := &series.Batch{}
	for _, node := range nodes {
		b.Samples = append(b.Samples, series.Sample{T: ts, V: v})
		b.Entries = append(b.Entries, series.Entry{
			Labels:  series.LabelBytes(nodeLabels(node)),
			Ref:     tc.refs[nodeLabels(node)],
			Samples: series.Range{From: uint32(len(b.Samples) - 1), To: uint32(len(b.Samples))},
		})
	}
	var res series.AppendResult
	err := tc.Append(ctx, "a", b, &res)
	if err == nil {
		for i, node := range nodes {
			tc.refs[nodeLabels(node)] = b.Entries[i].Ref
		}
		require.Equal(tc.t, len(nodes), res.Samples+res.Rejected.Total()+res.Shed, "every sample is accounted for")
	}
	return res, err
}

// replicas returns the number of ingesters that have the sample, and checks that all of them are owners.
func (tc *testCluster) replicas(node int, ts int64) int {
	n := 0
	owners := tc.view.Owners.Of(tc.cfg.Keys.Slot("a", series.LabelBytes(nodeLabels(node))))
	for i, f := range tc.ingesters {
		f.mu.Lock()
		if _, ok := f.stored[nodeLabels(node)][ts]; ok {
			require.True(tc.t, slices.Contains(owners, uint16(i)), "%s is not an owner of node %d", f.name, node)
			n++
		}
		f.mu.Unlock()
	}
	return n
}

func nodes(n int) []int {
	list := make([]int, n)
	for i := range list {
		list[i] = i
	}
	return list
}

// A sample is stored if a quorum accepts it, rejected if the unreachable owners could not complete a quorum, and
// retried otherwise. A final decision reached before all votes are in must not change.
func TestDecideEveryCombination(t *testing.T) {
	for rf := 1; rf <= 5; rf++ {
		votes := []vote{voteAccept, voteReject, voteUnreachable}
		combinations := 1
		for range rf {
			combinations *= len(votes)
		}
		for number := range combinations {
			// Each base-3 digit of number is one owner's vote.
			cast := []vote{}
			count := map[vote]int{}
			early := undecided
			total := tally{owners: uint8(rf)}
			for n := number; len(cast) < rf; n /= len(votes) {
				v := votes[n%len(votes)]
				cast = append(cast, v)
				count[v]++
				total.add(v)
				if early == undecided {
					early = total.decide(rf)
				}
			}
			quorum := rf/2 + 1
			got := total.decide(rf)
			switch {
			case count[voteAccept] >= quorum:
				require.Equal(t, stored, got, "%v", cast)
			case count[voteAccept]+count[voteUnreachable] >= quorum:
				require.Contains(t, []decision{retryLater, unavailable}, got, "%v: a retry can succeed", cast)
			default:
				require.Equal(t, rejected, got, "%v: no retry can succeed", cast)
			}
			if early == stored || early == rejected {
				require.Equal(t, early, got, "%v", cast)
			}
		}
	}
}

// In a tally, inconclusive counts the owners that are unreachable or ask for a retry, and retry only the latter.
// numMayAccept counts those that may accept the sample when it is sent again.
func TestDecide(t *testing.T) {
	for _, c := range []struct {
		name  string
		votes tally
		rf    int
		want  decision
	}{
		{"no votes", tally{owners: 3}, 3, undecided},
		{"one accepts", tally{owners: 3, accepted: 1}, 3, undecided},
		{"two accept", tally{owners: 3, accepted: 2}, 3, stored},
		{"tie", tally{owners: 3, accepted: 1, rejected: 1}, 3, undecided},
		{"two reject", tally{owners: 3, rejected: 2}, 3, rejected},
		{"one rejects, one unreachable", tally{owners: 3, rejected: 1, inconclusive: 1, numMayAccept: 1}, 3, undecided},
		{"one unreachable", tally{owners: 3, inconclusive: 1, numMayAccept: 1}, 3, undecided},
		{"two unreachable", tally{owners: 3, inconclusive: 2, numMayAccept: 2}, 3, unavailable},
		{
			"tie, one unreachable",
			tally{owners: 3, accepted: 1, rejected: 1, inconclusive: 1, numMayAccept: 1}, 3, retryLater,
		},
		{
			"tie, one asks for a retry",
			tally{owners: 3, accepted: 1, rejected: 1, inconclusive: 1, retry: 1, numMayAccept: 1}, 3, retryLater,
		},
		{
			"one accepts, one asks for a retry, one unreachable",
			tally{owners: 3, accepted: 1, inconclusive: 2, retry: 1, numMayAccept: 2}, 3, retryLater,
		},

		// An owner has been unreachable for longer than Config.RestartTimeout, so it is not counted in numMayAccept.
		{"tie, one expired", tally{owners: 3, accepted: 1, rejected: 1, inconclusive: 1}, 3, rejected},
		{"one rejects, two expired", tally{owners: 3, rejected: 1, inconclusive: 2}, 3, unavailable},
		{"tie, one of five expired", tally{owners: 5, accepted: 2, rejected: 2, inconclusive: 1}, 5, rejected},
		{
			"one of five expired, and an unreachable one could complete the quorum",
			tally{owners: 5, accepted: 2, rejected: 1, inconclusive: 2, numMayAccept: 1}, 5, retryLater,
		},
		{"three of five expired", tally{owners: 5, accepted: 1, rejected: 1, inconclusive: 3}, 5, unavailable},

		// The third owner was skipped because it is temporarily down, or does not exist.
		{"one down, one accepts", tally{owners: 2, numMayAccept: 1, accepted: 1}, 3, undecided},
		{"one down, two accept", tally{owners: 2, numMayAccept: 1, accepted: 2}, 3, stored},
		{"one down, tie", tally{owners: 2, numMayAccept: 1, accepted: 1, rejected: 1}, 3, retryLater},
		{"one down, one unreachable", tally{owners: 2, numMayAccept: 2, accepted: 1, inconclusive: 1}, 3, unavailable},
		{"no third owner, tie", tally{owners: 2, accepted: 1, rejected: 1}, 3, rejected},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, c.votes.decide(c.rf))
		})
	}
}

// Each string holds one owner's votes for the samples of an entry: + accepts, - rejects and ? asks for a retry. An
// empty string is an unreachable owner.
func TestDecideAll(t *testing.T) {
	votes := map[rune]vote{'+': voteAccept, '-': voteReject, '?': voteRetry}
	for _, c := range []struct {
		owners []string
		want   []decision // Per sample.
		all    decision
	}{
		{[]string{"+++", "+++"}, []decision{stored, stored, stored}, allDecided},
		{[]string{"-++", "+-+", ""}, []decision{retryLater, retryLater, stored}, allDecided},
		{[]string{"-++", "+-+"}, []decision{undecided, undecided, stored}, undecided},
		{[]string{"-++", "+-+", "++-"}, []decision{stored, stored, stored}, allDecided},
		{[]string{"--+", "+-+"}, []decision{undecided, rejected, stored}, undecided},
		{[]string{"?++", "+-+", ""}, []decision{retryLater, retryLater, stored}, allDecided},
		{[]string{"?-+", "?-+"}, []decision{retryLater, rejected, stored}, allDecided},
		{[]string{"-++", "", ""}, []decision{unavailable, unavailable, unavailable}, unavailable},
		// A request for a retry takes precedence for its sample, but one unavailable sample decides the whole entry.
		{[]string{"?++", "", ""}, []decision{retryLater, unavailable, unavailable}, unavailable},
	} {
		const samples = 3
		tallies := make([]sampleTally, samples)
		for k := range tallies {
			tallies[k].owners = 3
		}
		for _, owner := range c.owners {
			var overrides []sampleVote
			for k, v := range owner {
				if v != '+' {
					overrides = append(overrides, sampleVote{pos: k, vote: votes[v], reason: series.ReasonConflict})
				}
			}
			if owner == "" {
				addAll(tallies, voteUnreachable, nil)
			} else {
				addAll(tallies, voteAccept, overrides)
			}
		}
		for k, s := range tallies {
			require.Equal(t, c.want[k], s.decide(3), "%q: sample %d", c.owners, k)
			require.Equal(t, s.rejected > 0, s.reason != "", "%q: sample %d", c.owners, k)
		}
		require.Equal(t, c.all, decideAll(tallies, 3), "%q", c.owners)
	}
}

func TestSeriesRoutedToOwners(t *testing.T) {
	tc := newTestCluster(t, 7, nil)
	for round := range int64(3) {
		res, err := tc.send(context.Background(), round, 1, nodes(200)...)
		require.NoError(t, err)
		require.Equal(t, 200, res.Samples)
	}
	tc.Close() // Wait for the third replicas.
	sentWithLabels := 0
	for node := range 200 {
		for round := range int64(3) {
			require.Equal(t, 3, tc.replicas(node, round))
		}
	}
	for _, f := range tc.ingesters {
		sentWithLabels += f.labeledEntries
	}
	// Each of the three owners needs the labels once. The one outside the quorum may get them in every round, until it
	// responds. That makes at most five times per series, against nine without references.
	require.GreaterOrEqual(t, sentWithLabels, 3*200)
	require.LessOrEqual(t, sentWithLabels, 2*3*200, "labels are only sent until references are known")
}

// A request succeeds without delay if one of three owners hangs or fails, but fails if two do.
func TestQuorumSuffices(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	tc.ingesters[1].hang = make(chan struct{})
	res, err := tc.send(context.Background(), 1, 1, nodes(10)...)
	require.NoError(t, err)
	require.Equal(t, 10, res.Samples)

	tc.ingesters[2].err = series.Errorf(series.Unavailable, "shutting down")
	ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	_, err = tc.send(ctx, 2, 1, nodes(10)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "wait for quorum on 10 of 10 series")

	tc.ingesters[1].mu.Lock()
	close(tc.ingesters[1].hang)
	tc.ingesters[1].hang = nil
	tc.ingesters[1].err = series.Errorf(series.Internal, "broken")
	tc.ingesters[1].mu.Unlock()
	_, err = tc.send(context.Background(), 3, 1, nodes(10)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "shutting down")
	require.ErrorContains(t, err, "broken")

	tc.ingesters[1].err = nil
	_, err = tc.send(context.Background(), 3, 1, nodes(10)...)
	require.NoError(t, err, "the retry should succeed once two owners are up")
}

// An owner without a connection counts as failed.
func TestUnreachableOwner(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	tc.view.Ingesters[1] = NewOwner(tc.ingesters[1].name, nil)
	for ts := range int64(3) {
		res, err := tc.send(context.Background(), ts, 1, nodes(4)...)
		require.NoError(t, err)
		require.Equal(t, 4, res.Samples)
	}
	tc.view.Ingesters[2] = NewOwner(tc.ingesters[2].name, nil)
	_, err := tc.send(context.Background(), 4, 1, nodes(4)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, tc.ingesters[2].name)
}

// A sample is stored if only one replica rejects it, and rejected if two do. If one accepts, one rejects and the third
// is down, that sample must be retried while the rest of the batch is stored.
func TestRejectionQuorum(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	isNode1 := func(s string) bool { return s == nodeLabels(1) }
	tc.ingesters[0].reject = isNode1
	res, err := tc.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 4, res.Samples)
	tc.Close()

	tc.ingesters[1].reject = isNode1
	res, err = tc.send(context.Background(), 2, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 3, res.Samples)
	require.Equal(t, 1, res.Rejected.Total())
	require.Contains(t, res.Rejected.First, "rejects")
	tc.Close()

	tc.ingesters[1].reject = nil
	tc.ingesters[1].err = errDown
	res, err = tc.send(context.Background(), 3, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 3, res.Samples)
	require.Equal(t, 1, res.Shed)
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "connection refused")
	for _, node := range []int{0, 2, 3} {
		require.Equal(t, 2, tc.replicas(node, 3))
	}

	// With two owners down, no decision is possible.
	tc.ingesters[2].err = tc.ingesters[1].err
	_, err = tc.send(context.Background(), 4, 1, nodes(4)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
}

// sendSeries writes a sample and an exemplar of one series at each of the given times.
func (tc *testCluster) sendSeries(node int, v float64, times ...int64) (series.AppendResult, error) {
	b := &series.Batch{}
	for _, ts := range times {
		b.Samples = append(b.Samples, series.Sample{T: ts, V: v})
		b.Exemplars = append(b.Exemplars, series.Exemplar{T: ts, V: v})
	}
	span := series.Range{To: uint32(len(times))}
	b.Entries = []series.Entry{{
		Labels: series.LabelBytes(nodeLabels(node)), Ref: tc.refs[nodeLabels(node)], Samples: span, Exemplars: span,
	}}
	var res series.AppendResult
	err := tc.Append(tc.t.Context(), "a", b, &res)
	if err == nil {
		tc.refs[nodeLabels(node)] = b.Entries[0].Ref
		require.Equal(tc.t, len(times), res.Samples+res.Rejected.Total()+res.Shed, "every sample is accounted for")
	}
	return res, err
}

// Owners may reject different samples of the same series, so each sample needs its own quorum.
func TestPerSampleQuorum(t *testing.T) {
	tenantLimit := series.Errorf(series.Invalid, "limit of 1000 tenants reached")
	for _, c := range []struct {
		name            string
		conflicts       [3][]int64 // Timestamps at which each ingester already has a different value.
		minTime         [3]int64
		minExemplarTime [3]int64
		err             [3]error

		stored    int
		shed      int
		rejected  map[series.Reason]int
		msg       string
		exemplars int
	}{
		{
			name:      "disjoint rejections with one owner down",
			conflicts: [3][]int64{{1}, {2}}, err: [3]error{2: errDown},
			stored: 1, shed: 2, exemplars: 3,
		}, {
			name:      "overlapping rejections with one owner down",
			conflicts: [3][]int64{{1}, {1, 2}}, err: [3]error{2: errDown},
			stored: 1, shed: 1, exemplars: 3,
			rejected: map[series.Reason]int{series.ReasonConflict: 1}, msg: "rejects sample",
		}, {
			name:      "disjoint rejections",
			conflicts: [3][]int64{{1}, {2}, {3}},
			stored:    3, exemplars: 3,
		}, {
			name:      "overlapping rejections",
			conflicts: [3][]int64{{1, 3}, {2, 3}},
			stored:    2, rejected: map[series.Reason]int{series.ReasonConflict: 1}, exemplars: 3,
		}, {
			name:      "multiple reasons",
			conflicts: [3][]int64{{3}, {3}, {3}}, minTime: [3]int64{3, 3, 3},
			rejected: map[series.Reason]int{series.ReasonTooOld: 2, series.ReasonConflict: 1},
			msg:      "rejects sample 0 at 1", exemplars: 3,
		}, {
			name:     "whole request rejected",
			err:      [3]error{tenantLimit, tenantLimit, errDown},
			rejected: map[series.Reason]int{series.ReasonRequestRejected: 3}, msg: "1000 tenants",
		}, {
			// Only the exemplar at time 3 is kept by both owners that are up.
			name:            "exemplars without a quorum",
			minExemplarTime: [3]int64{2, 3}, err: [3]error{2: errDown},
			stored: 3, exemplars: 1,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			tc := newTestCluster(t, 3, nil)
			for i, f := range tc.ingesters {
				f.stored[nodeLabels(0)] = map[int64]float64{}
				for _, ts := range c.conflicts[i] {
					f.stored[nodeLabels(0)][ts] = -1
				}
				f.minTime = c.minTime[i]
				f.minExemplarTime = c.minExemplarTime[i]
				f.err = c.err[i]
			}
			res, err := tc.sendSeries(0, 1, 1, 2, 3) // Node 0 gets the value 1 at the times 1, 2 and 3.
			require.NoError(t, err)
			got := map[series.Reason]int{}
			res.Rejected.Each(func(reason series.Reason, n int) { got[reason] = n })
			if c.rejected == nil {
				c.rejected = map[series.Reason]int{}
			}
			require.Equal(t, c.rejected, got)
			require.Equal(t, c.stored, res.Samples)
			require.Equal(t, c.shed, res.Shed)
			require.Equal(t, c.exemplars, res.Exemplars)
			require.Equal(t, 3-c.exemplars, res.Dropped.Total())
			require.Contains(t, res.Rejected.First, c.msg)
		})
	}
}

// Under random rejections and failures, the result must count exactly the samples that a quorum stored.
func TestResultMatchesQuorum(t *testing.T) {
	partial := 0
	for seed := range uint64(30) {
		rnd := rand.New(rand.NewPCG(seed, 11))
		tc := newTestCluster(t, 3+rnd.IntN(3), nil)
		for round := range int64(30) {
			node := rnd.IntN(5)
			first := 100 * round
			for _, f := range tc.ingesters {
				f.err = nil
				f.minTime = first + int64(rnd.IntN(4))
				if rnd.IntN(10) == 0 {
					f.restart()
				}
				if f.stored[nodeLabels(node)] == nil {
					f.stored[nodeLabels(node)] = map[int64]float64{}
				}
				for range rnd.IntN(4) {
					f.stored[nodeLabels(node)][first+int64(rnd.IntN(12))] = -1 // Conflicts with the value sent below.
				}
			}
			if rnd.IntN(2) == 0 {
				tc.ingesters[rnd.IntN(3)].err = series.Errorf(series.Kind(rnd.IntN(4)), "injected error")
			}
			var times []int64
			for ts := range int64(12) {
				if rnd.IntN(3) == 0 {
					times = append(times, first+ts)
				}
			}
			res, err := tc.sendSeries(node, 1, times...)
			require.NoError(t, err)
			tc.Close()
			withQuorum := 0
			for _, ts := range times {
				replicas := 0
				for _, f := range tc.ingesters {
					if f.stored[nodeLabels(node)][ts] == 1 {
						replicas++
					}
				}
				if replicas >= 2 {
					withQuorum++
				}
			}
			require.Equal(t, withQuorum, res.Samples, "seed %d", seed)
			if res.Samples > 0 && res.Rejected.Total() > 0 {
				partial++
			}
		}
	}
	require.Positive(t, partial, "no request was partially rejected")
}

// A metadata-only batch goes to a rotating set of ReplicationFactor ingesters and needs a quorum of them.
func TestMetadataOnlyBatch(t *testing.T) {
	tc := newTestCluster(t, 5, nil)
	send := func() (got []int, err error) {
		before := tc.callCounts()
		batch := &series.Batch{Metadata: []series.Metadata{{Family: "m"}}}
		err = tc.Append(t.Context(), "a", batch, &series.AppendResult{})
		tc.sending.Wait()
		for i, n := range tc.callCounts() {
			if n > before[i] {
				got = append(got, i)
			}
		}
		return got, err
	}
	targets := map[int]bool{}
	for range 5 {
		got, err := send()
		require.NoError(t, err)
		require.Len(t, got, 3)
		for _, i := range got {
			targets[i] = true
		}
	}
	require.Len(t, targets, 5)

	tc.ingesters[1].err = errDown
	for range 5 {
		_, err := send()
		require.NoError(t, err)
	}
	tc.ingesters[2].err = tc.ingesters[1].err
	tc.ingesters[3].err = tc.ingesters[1].err
	failed := 0
	for range 5 {
		if _, err := send(); err != nil {
			require.Equal(t, series.Unavailable, series.KindOf(err))
			failed++
		}
	}
	require.Equal(t, 3, failed, "only two of the five rotations include both healthy ingesters")

	var members []slots.Member
	for i, f := range tc.ingesters {
		members = append(members, slots.Member{Name: f.name, Down: i >= 1 && i <= 3})
	}
	tc.view = &View{Owners: slots.Assign(members, 3), Ingesters: tc.view.Ingesters}
	for range 5 {
		got, err := send()
		require.NoError(t, err)
		require.Equal(t, []int{0, 4}, got, "ingesters marked down are skipped")
	}
}

// callCounts returns the number of calls that each ingester has received.
func (tc *testCluster) callCounts() (calls []int) {
	for _, f := range tc.ingesters {
		f.mu.Lock()
		calls = append(calls, f.calls)
		f.mu.Unlock()
	}
	return calls
}

// With only two ingesters, a rejection by one is permanent, because there is no third that could complete a quorum.
func TestRejectionWithTwoIngesters(t *testing.T) {
	tc := newTestCluster(t, 2, nil)
	tc.ingesters[1].reject = func(s string) bool { return s == nodeLabels(1) }
	res, err := tc.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 3, res.Samples)
	require.Equal(t, 1, res.Rejected.Total())
}

// An ingester that rejects the whole request, for example at its tenant limit, counts as just one vote.
func TestWholeRequestRejected(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	tc.ingesters[0].err = series.Errorf(series.Invalid, "limit of 1000 tenants reached")
	res, err := tc.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 4, res.Samples)
	tc.Close()

	tc.ingesters[1].err = tc.ingesters[0].err
	res, err = tc.send(context.Background(), 2, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 0, res.Samples)
	require.Equal(t, 4, res.Rejected.Total())
	require.Positive(t, res.Rejected.Count(series.ReasonRequestRejected))
	require.Contains(t, res.Rejected.First, "1000 tenants")
}

// A new series is stored if only one ingester is out of memory. If two are, the sender must retry, but the other series
// are stored and their references are kept.
func TestIngesterMemoryFull(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	isNode0 := func(s string) bool { return s == nodeLabels(0) }
	tc.ingesters[2].full = isNode0
	res, err := tc.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.NoError(t, res.ShedErr)
	require.Equal(t, 4, res.Samples)
	tc.Close()

	tc = newTestCluster(t, 3, nil)
	tc.ingesters[1].full = isNode0
	tc.ingesters[2].full = isNode0
	res, err = tc.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "memory is full")
	require.Equal(t, 3, res.Samples)
	require.Equal(t, 1, res.Shed)
	tc.Close()
	labeled := tc.ingesters[1].labeledEntries
	_, err = tc.send(context.Background(), 2, 1, 1, 2, 3)
	require.NoError(t, err)
	tc.Close()
	require.Equal(t, labeled, tc.ingesters[1].labeledEntries, "known series are sent by reference")

	// With another ingester down, the existing series still have a quorum.
	tc.ingesters[0].err = errDown
	res, err = tc.send(context.Background(), 3, 1, 1, 2, 3)
	require.NoError(t, err)
	require.NoError(t, res.ShedErr)
	tc.Close()
	tc.ingesters[0].err = nil
	tc.ingesters[1].full = nil
	tc.ingesters[2].full = nil
	res, err = tc.send(context.Background(), 4, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 4, res.Samples)
	require.Equal(t, 0, res.Shed)
}

// A restarted ingester does not recognize old references, so the same request resends the series with labels.
func TestLabelsResentAfterIngesterRestart(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	for round := range int64(6) {
		if round == 3 {
			for _, f := range tc.ingesters {
				f.mu.Lock()
				f.restart()
				f.labeledEntries = 0
				f.mu.Unlock()
			}
		}
		res, err := tc.send(context.Background(), round, 1, nodes(20)...)
		require.NoError(t, err)
		require.Equal(t, 20, res.Samples)
		tc.Close()
	}
	for node := range 20 {
		for round := range int64(6) {
			// In round 3, the slowest owner may respond after the request has returned, when it is too late to resend;
			// see subBatch.complete.
			require.GreaterOrEqual(t, tc.replicas(node, round), 2)
		}
	}
	for _, f := range tc.ingesters {
		require.LessOrEqual(t, f.labeledEntries, 20)
	}
}

// An owner that lags behind the quorum still receives each series' samples in order. Other series are not delayed.
func TestSlowOwnerGetsSamplesInOrder(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	send := func(ts int64, node int) {
		t.Helper()
		_, err := tc.send(t.Context(), ts, 1, node)
		require.NoError(t, err)
	}
	send(1, 0)
	slow := tc.ingesters[2]
	tc.Close() // Wait until the slow owner has the first sample.
	hang := make(chan struct{})
	slow.setHang(hang)
	calls := func() int {
		slow.mu.Lock()
		defer slow.mu.Unlock()
		return slow.calls
	}
	before := calls()
	send(2, 0)
	send(3, 0)
	send(3, 1)
	require.Eventually(t, func() bool { return calls()-before == 2 }, time.Minute, time.Millisecond,
		"one call each for nodes 0 and 1")
	time.Sleep(50 * time.Millisecond)
	require.Equal(t, 2, calls()-before, "the next call for node 0 waits for the previous one")
	slow.setHang(nil)
	close(hang)
	tc.Close()
	require.Equal(t, 3, calls()-before)
	table, _ := tc.tables.Load("a")
	require.Empty(t, table.(*refTable).inflight)
	require.Equal(t, 3, tc.replicas(0, 3))
}

// setHang makes subsequent calls block until the channel is closed. A nil channel disables blocking.
func (f *fakeIngester) setHang(until chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.hang = until
}

// requireCalls waits for n calls to start, and checks that no more follow.
func (f *fakeIngester) requireCalls(t *testing.T, n int, msg string) {
	t.Helper()
	calls := func() int {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.calls
	}
	require.Eventually(t, func() bool { return calls() >= n }, time.Minute, time.Millisecond, msg)
	time.Sleep(50 * time.Millisecond)
	require.Equal(t, n, calls(), msg)
}

// Dropping a sub-batch because of a full queue must not let later samples overtake earlier ones.
func TestFullQueuePreservesOrder(t *testing.T) {
	tc := newTestCluster(t, 3, func(c *Config) { c.queueLength = 2 })
	slow := tc.ingesters[2]
	first := make(chan struct{})
	second := make(chan struct{})
	send := func(ts int64, node int) {
		t.Helper()
		_, err := tc.send(t.Context(), ts, 1, node)
		require.NoError(t, err)
	}
	slow.setHang(first)
	send(1, 0)
	slow.requireCalls(t, 1, "first sample of node 0")
	slow.setHang(second)
	send(1, 1)
	slow.requireCalls(t, 2, "first sample of node 1")
	slow.setHang(nil)
	send(2, 0) // Dropped, because the queue is full.
	close(second)
	pending := &tc.view.Ingesters[2].pending
	require.Eventually(t, func() bool { return pending.Used() == 1 }, time.Minute, time.Millisecond)
	send(3, 0)
	slow.requireCalls(t, 2, "the third sample of node 0 waits for the first")
	close(first)
	tc.Close()
	require.Equal(t, 3, tc.replicas(0, 1))
	require.Equal(t, 2, tc.replicas(0, 2))
	require.Equal(t, 3, tc.replicas(0, 3))
	table, _ := tc.tables.Load("a")
	require.Empty(t, table.(*refTable).inflight)
}

// A request that fails after some of its series were routed must not let later samples overtake earlier ones.
func TestFailedRoutingPreservesOrder(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	healthy := tc.view
	// The down ingester shares a host, so only the slots for which it outranks its neighbor lack a quorum.
	members := slices.Clone(healthy.Owners.Members())
	members[0].Down = true
	members[0].Host = "shared"
	members[1].Host = "shared"
	degraded := &View{Owners: slots.Assign(members, 3), Ingesters: healthy.Ingesters}
	nodeWithOwners := func(n int) int {
		return slices.IndexFunc(nodes(100), func(node int) bool {
			return len(degraded.Owners.Of(tc.cfg.Keys.Slot("a", series.LabelBytes(nodeLabels(node))))) == n
		})
	}
	routable := nodeWithOwners(2)
	unroutable := nodeWithOwners(1)

	slow := tc.ingesters[2]
	slow.setHang(make(chan struct{}))
	_, err := tc.send(t.Context(), 1, 1, routable)
	require.NoError(t, err)

	tc.view = degraded
	_, err = tc.send(t.Context(), 2, 1, routable, unroutable)
	require.ErrorContains(t, err, "too few ingesters")

	tc.view = healthy
	_, err = tc.send(t.Context(), 2, 1, routable, unroutable)
	require.NoError(t, err)
	slow.requireCalls(t, 1, "the second sample waits for the first")
}

// Later samples must not overtake entries that are being resent with labels.
func TestResendPreservesOrder(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	_, err := tc.send(t.Context(), 1, 1, 0)
	require.NoError(t, err)
	tc.Close()
	restarted := tc.ingesters[2]
	others := make(chan struct{})
	labeled := make(chan struct{})
	// Delay the quorum, so that the request is still running when the restarted owner reports its unknown reference.
	tc.ingesters[0].setHang(others)
	tc.ingesters[1].setHang(others)
	restarted.mu.Lock()
	restarted.restart()
	restarted.hangLabeled = labeled
	restarted.mu.Unlock()
	sent := make(chan error, 1)
	go func() {
		_, err := tc.send(t.Context(), 2, 1, 0)
		sent <- err
	}()
	restarted.requireCalls(t, 3, "the second sample is sent by reference, then with labels")
	tc.ingesters[0].setHang(nil)
	tc.ingesters[1].setHang(nil)
	close(others)
	require.NoError(t, <-sent)
	_, err = tc.send(t.Context(), 3, 1, 0)
	require.NoError(t, err)
	restarted.requireCalls(t, 3, "the third sample waits")
	close(labeled)
	tc.Close()
	require.Equal(t, 3, tc.replicas(0, 2))
	require.Equal(t, 3, tc.replicas(0, 3))
	table, _ := tc.tables.Load("a")
	require.Empty(t, table.(*refTable).inflight)
}

func TestQueueLengthLimit(t *testing.T) {
	tc := newTestCluster(t, 3, func(c *Config) { c.queueLength = 4 })
	tc.ingesters[0].hang = make(chan struct{})
	for round := range int64(20) {
		_, err := tc.send(context.Background(), round, 1, nodes(5)...)
		require.NoError(t, err)
	}
	tc.ingesters[0].mu.Lock()
	require.LessOrEqual(t, tc.ingesters[0].calls, 4)
	tc.ingesters[0].mu.Unlock()
	require.LessOrEqual(t, tc.view.Ingesters[0].pending.Used(), int64(4))
}

// Tenant a fills the slow owner's queue with four writes, and its fifth is dropped. Tenant b holds less than its share,
// so it may exceed the limit by a quarter; see fair.Quota.
func TestFullQueueAdmitsOtherTenants(t *testing.T) {
	for _, limit := range []struct {
		name      string
		configure func(*Config)
	}{
		{"queue length", func(c *Config) { c.queueLength = 4 }},
		{"queue bytes", func(c *Config) { c.QueueBytes = 4 * fakeSize }},
	} {
		t.Run(limit.name, func(t *testing.T) {
			tc := newTestCluster(t, 3, limit.configure)
			slow := tc.view.Ingesters[0]
			tc.ingesters[0].hang = make(chan struct{})
			for round := range int64(5) {
				_, err := tc.send(t.Context(), round, 1, 0)
				require.NoError(t, err)
			}
			require.EqualValues(t, 4, slow.pending.Used())
			b := &series.Batch{
				Samples: []series.Sample{{}},
				Entries: []series.Entry{{Labels: series.LabelBytes(nodeLabels(1)), Samples: series.Range{To: 1}}},
			}
			require.NoError(t, tc.Append(t.Context(), "b", b, &series.AppendResult{}))
			require.EqualValues(t, 5, slow.pending.Used())
		})
	}
}

// Once an owner's backlog exceeds QueueBytes, it is skipped until it catches up.
func TestQueueBytesLimit(t *testing.T) {
	tc := newTestCluster(t, 3, func(c *Config) { c.QueueBytes = 3 * fakeSize })
	slow := tc.ingesters[0]
	hang := make(chan struct{})
	slow.hang = hang
	for round := range int64(20) {
		res, err := tc.send(t.Context(), round, 1, nodes(5)...)
		require.NoError(t, err)
		require.Equal(t, 5, res.Samples)
	}
	require.EqualValues(t, 3, tc.view.Ingesters[0].pending.Used())
	require.GreaterOrEqual(t, tc.view.Ingesters[0].backlogBytes.Used(), int64(3*fakeSize))

	slow.setHang(nil)
	close(hang)
	tc.Close()
	for _, owner := range tc.view.Ingesters {
		require.Zero(t, owner.backlogBytes.Used())
	}
	_, err := tc.send(t.Context(), 20, 1, nodes(5)...)
	require.NoError(t, err)
	tc.Close()
	require.Equal(t, 3, tc.replicas(0, 20), "the owner receives writes again")
}

func TestAdmitRejectsSkewedClock(t *testing.T) {
	skewed := series.Errorf(series.Unavailable, "local clock is behind")
	r := New(DefaultConfig(), func() *View { return &View{ClockErr: skewed} }, nil)
	require.ErrorIs(t, r.Admit(), skewed)
}

// With a good clock, Admit fails only if no slot can have a quorum.
func TestAdmit(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	members := slices.Clone(tc.view.Owners.Members())
	require.NoError(t, tc.Admit())
	members[0].Down = true
	tc.view = &View{Owners: slots.Assign(members, 3), Ingesters: slices.Clone(tc.view.Ingesters)}
	require.NoError(t, tc.Admit())
	tc.view.Ingesters[1] = NewOwner(tc.ingesters[1].name, nil)
	err := tc.Admit()
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "1 of 3 reachable, need 2")
	tc.view = &View{Owners: slots.Assign(nil, 3)}
	require.Error(t, tc.Admit())
}

func TestTooFewIngesters(t *testing.T) {
	tc := newTestCluster(t, 1, nil)
	_, err := tc.send(context.Background(), 1, 1, 1)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.Regexp(t, `1 of 3 up for slot \d+, need 2`, err.Error())
	tc = newTestCluster(t, 2, nil)
	_, err = tc.send(context.Background(), 1, 1, 1)
	require.NoError(t, err)
	tc = newTestCluster(t, 1, func(c *Config) { c.ReplicationFactor = 1 })
	_, err = tc.send(context.Background(), 1, 1, 1)
	require.NoError(t, err)
}

// A full refTable is reset. References from before the reset must not resolve to other series.
func TestFullRefTable(t *testing.T) {
	tc := newTestCluster(t, 3, func(c *Config) { c.MaxSeries = 10 })
	for round := range int64(10) {
		_, err := tc.send(context.Background(), round, float64(round), nodes(25)...)
		require.NoError(t, err)
	}
	tc.Close()
	for node := range 25 {
		for round := range int64(10) {
			require.Equal(t, 3, tc.replicas(node, round), "node %d, round %d", node, round)
		}
	}
}

// Forgotten records are reused under new references, and a failed request does not leak records.
func TestForgetReusesRecords(t *testing.T) {
	tc := newTestCluster(t, 3, nil)
	records := func() int {
		table, _ := tc.tables.Load("a")
		table.(*refTable).mu.Lock()
		defer table.(*refTable).mu.Unlock()
		return table.(*refTable).n
	}
	// Each round writes two new series and then forgets them. Only node 1000 stays.
	for round := range int64(20) {
		_, err := tc.send(t.Context(), round, 1, int(2*round), int(2*round+1), 1000)
		require.NoError(t, err)
		old := []series.Ref{tc.refs[nodeLabels(int(2*round))], tc.refs[nodeLabels(int(2*round+1))]}
		tc.Forget("a", old)
		tc.Forget("a", old) // Forget must be idempotent.
	}
	require.Equal(t, 3, records())
	_, err := tc.send(t.Context(), 20, 1, nodes(40)...) // All cached references are stale.
	require.NoError(t, err)
	tc.Close()
	for node := range 40 {
		require.Equal(t, 3, tc.replicas(node, 20))
	}
	before := records()
	for _, f := range tc.ingesters {
		f.err = errDown
	}
	for round := range int64(20) {
		_, err := tc.send(t.Context(), round, 1, 50, 51, 52)
		require.Error(t, err)
		tc.Close()
	}
	require.LessOrEqual(t, records(), before+3)

	tc.ForgetTenant("a")
	_, known := tc.tables.Load("a")
	require.False(t, known)
}

// TestFaults writes while ingesters randomly fail, hang, restart and reject samples. Every acknowledged sample must be
// on a quorum of its owners, with the acknowledged value.
func TestFaults(t *testing.T) {
	for seed := range uint64(20) {
		synctest.Test(t, func(t *testing.T) { runFaults(t, seed) }) // Fake time, because there are many timeouts.
	}
}

func runFaults(t *testing.T, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 7))
	tc := newTestCluster(t, 3+rnd.IntN(5), func(c *Config) {
		c.timeout = 20 * time.Millisecond
		c.MaxSeries = 50
	})
	type sample struct {
		node int
		ts   int64
	}
	acked := map[sample]float64{}
	type partialAck struct { // n of the samples were acknowledged, but the result does not say which.
		nodes []int
		ts    int64
		v     float64
		n     int
	}
	var partial []partialAck
	for round := range int64(60) {
		for _, f := range tc.ingesters {
			f.mu.Lock()
			f.err = nil
			f.reject = nil
			if f.hang != nil {
				close(f.hang)
				f.hang = nil
			}
			switch rnd.IntN(12) {
			case 0:
				f.err = errDown
			case 1:
				f.hang = make(chan struct{})
			case 2:
				f.restart()
			case 3:
				only := nodeLabels(rnd.IntN(30))
				f.reject = func(s string) bool { return s == only }
			case 4:
				f.err = series.Errorf(series.Invalid, "tenant limit reached")
			}
			f.mu.Unlock()
		}
		list := rnd.Perm(30)[:1+rnd.IntN(29)]
		ts := round - int64(rnd.IntN(3))
		v := float64(rnd.IntN(2))
		res, err := tc.send(context.Background(), ts, v, list...)
		if err != nil {
			require.Equal(t, series.Unavailable, series.KindOf(err))
			continue
		}
		if res.Rejected.Total()+res.Shed > 0 {
			partial = append(partial, partialAck{nodes: list, ts: ts, v: v, n: res.Samples})
			continue
		}
		for _, node := range list {
			if before, ok := acked[sample{node, ts}]; ok {
				require.Equal(t, before, v, "seed %d: two values acknowledged", seed)
			}
			acked[sample{node, ts}] = v
		}
	}
	tc.Close()
	require.NotEmpty(t, acked)
	replicas := func(node int, ts int64, v float64) (n int) {
		for _, f := range tc.ingesters {
			if got, ok := f.stored[nodeLabels(node)][ts]; ok && got == v {
				n++
			}
		}
		return n
	}
	for s, v := range acked {
		require.GreaterOrEqual(t, replicas(s.node, s.ts, v), 2, "seed %d: node %d at %d", seed, s.node, s.ts)
	}
	for _, ack := range partial {
		withQuorum := 0
		for _, node := range ack.nodes {
			if replicas(node, ack.ts, ack.v) >= 2 {
				withQuorum++
			}
		}
		require.GreaterOrEqual(t, withQuorum, ack.n, "seed %d: at %d", seed, ack.ts)
	}
}

// BenchmarkAppend measures a request of 2,000 known series from 250 nodes, with no-op ingesters.
func BenchmarkAppend(b *testing.B) {
	for _, c := range []struct{ ingesters, down int }{{3, 0}, {3, 1}, {12, 0}} {
		b.Run(fmt.Sprintf("%d ingesters, %d down", c.ingesters, c.down), func(b *testing.B) {
			tc := newTestCluster(b, c.ingesters, nil)
			tc.setDown(nodes(c.down)...)
			for i := range tc.view.Ingesters {
				tc.view.Ingesters[i] = NewOwner(tc.ingesters[i].name, nopIngester{})
			}
			batch := &series.Batch{}
			for i := range 2000 {
				batch.Samples = append(batch.Samples, series.Sample{T: 1, V: 1})
				batch.Entries = append(batch.Entries, series.Entry{
					Labels:  series.LabelBytes(nodeLabels(i / 8)),
					Samples: series.Range{From: uint32(i), To: uint32(i + 1)},
				})
			}
			b.ReportAllocs()
			for b.Loop() {
				var res series.AppendResult
				if err := tc.Append(context.Background(), "a", batch, &res); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/2000, "ns/sample")
		})
	}
}

// nopIngester accepts everything immediately.
type nopIngester struct{}

func (nopIngester) NewCall(string, *series.Batch, []int) Call { return nopIngester{} }
func (nopIngester) Size() int                                 { return 0 }
func (nopIngester) Do(context.Context) error                  { return nil }
func (nopIngester) AddTo(*series.AppendResult)                {}
func (nopIngester) EachRef(func(int, series.Ref))             {}
func (nopIngester) Unknown() []int                            { return nil }
func (nopIngester) Release()                                  {}
