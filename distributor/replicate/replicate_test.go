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

// fake is an ingester in memory.
type fake struct {
	name string

	mu     sync.Mutex
	epoch  uint64
	refs   map[string]uint64 // by labels
	names  []string          // by reference - 1
	stored map[string]map[int64]float64
	batch  int                      // calls begun
	label  int                      // entries that came with labels
	err    error                    // of all calls
	refuse func(series string) bool // for good
	oldest int64                    // samples before it are too old
	full   func(series string) bool // refuse for now, if it is new
	traces int64                    // exemplars before it are dropped
	hang   chan struct{}            // calls wait until it is closed
	learns chan struct{}            // likewise those with labels
}

func newFake(name string) *fake {
	f := &fake{name: name, stored: map[string]map[int64]float64{}}
	f.forget()
	return f
}

// forget is a restart: samples stay, references do not.
func (f *fake) forget() { f.epoch, f.refs, f.names = rand.Uint64()|1, map[string]uint64{}, nil }

type fakeCall struct {
	of      *fake
	entries []fakeEntry
	res     series.AppendResult
	refused []fakeRefusal
	shed    []fakeRefusal
	dropped []fakeRefusal
	refs    map[int]series.Ref
	unknown []int
}

type fakeRefusal struct {
	entry, place int
	reason       series.Reason
}

type fakeEntry struct {
	number    int
	ref       series.Ref
	labels    string
	samples   []series.Sample
	exemplars []series.Exemplar
}

func (f *fake) NewCall(_ string, b *series.Batch) Call {
	c := &fakeCall{of: f}
	for i := range b.Entries {
		e := fakeEntry{number: i, ref: b.Entries[i].Ref, samples: slices.Clone(b.SamplesOf(&b.Entries[i])), exemplars: slices.Clone(b.ExemplarsOf(&b.Entries[i]))}
		if e.ref.ID == 0 {
			e.labels = string(b.Labels(i))
		}
		c.entries = append(c.entries, e)
	}
	return c
}

func (f *fake) NewRetryCall(_ string, b *series.Batch, entries []int) Call {
	c := &fakeCall{of: f}
	for _, i := range entries {
		c.entries = append(c.entries, fakeEntry{number: i, labels: string(b.Labels(i)), samples: slices.Clone(b.SamplesOf(&b.Entries[i])), exemplars: slices.Clone(b.ExemplarsOf(&b.Entries[i]))})
	}
	return c
}

func (c *fakeCall) Do(ctx context.Context) error {
	f := c.of
	f.mu.Lock()
	hang := f.hang
	if f.learns != nil && slices.ContainsFunc(c.entries, func(e fakeEntry) bool { return e.labels != "" }) {
		hang = f.learns
	}
	f.batch++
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
				c.unknown = append(c.unknown, e.number)
				c.refs[e.number] = series.Ref{}
				continue
			}
			name = f.names[e.ref.ID-1]
		} else {
			f.label++
			if f.refs[name] == 0 && f.full != nil && f.full(name) {
				for k := range e.samples {
					c.shed = append(c.shed, fakeRefusal{entry: e.number, place: k})
				}
				c.refs[e.number] = series.Ref{}
				continue
			}
			if f.refs[name] == 0 {
				f.names = append(f.names, name)
				f.refs[name] = uint64(len(f.names))
			}
			c.refs[e.number] = series.Ref{Epoch: f.epoch, ID: f.refs[name]}
		}
		if f.stored[name] == nil {
			f.stored[name] = map[int64]float64{}
		}
		for k, s := range e.samples {
			v, taken := f.stored[name][s.T]
			reason := series.Reason("")
			switch {
			case s.T < f.oldest:
				reason = series.ReasonTooOld
			case taken && v != s.V || f.refuse != nil && f.refuse(name):
				reason = series.ReasonConflict
			}
			if reason != "" {
				c.res.Rejected.Add(reason, 1, func() string { return fmt.Sprintf("%s refuses sample %d at %d", f.name, k, s.T) })
				c.refused = append(c.refused, fakeRefusal{e.number, k, reason})
				continue
			}
			f.stored[name][s.T] = s.V
			c.res.Samples++
		}
		for k, x := range e.exemplars {
			if x.T < f.traces {
				c.dropped = append(c.dropped, fakeRefusal{e.number, len(e.samples) + k, series.ReasonExemplarOutOfOrder})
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
	for _, r := range c.refused {
		res.OnRejected(r.entry, r.place, r.reason)
	}
	for _, r := range c.dropped {
		res.Dropped.Add(r.reason, 1, nil)
		res.OnDropped(r.entry, r.place, r.reason)
	}
	for _, r := range c.shed {
		res.Shed++
		res.ShedErr = series.Errorf(series.Unavailable, "ingester %s: memory is full", c.of.name)
		res.OnShed(r.entry, r.place)
	}
}

func (c *fakeCall) EachRef(f func(int, series.Ref)) {
	for i, ref := range c.refs {
		f(i, ref)
	}
}
func (c *fakeCall) Unknown() []int { return c.unknown }

// End hands the call's memory to another one, which writes into it.
func (c *fakeCall) Release() {
	for i := range c.unknown {
		c.unknown[i] = -1
	}
}

// world is a replicator before n fakes.
type world struct {
	t     testing.TB
	fakes []*fake
	view  *View
	refs  map[string]series.Ref
	*Replicator
}

func newWorld(t testing.TB, n int, change func(*Config)) *world {
	w := &world{t: t, refs: map[string]series.Ref{}}
	var members []slots.Member
	var owners []*Owner
	for i := range n {
		f := newFake(fmt.Sprintf("ingester-%02d", i))
		w.fakes = append(w.fakes, f)
		members = append(members, slots.Member{Name: f.name})
		owners = append(owners, NewOwner(f.name, f))
	}
	cfg := DefaultConfig()
	if change != nil {
		change(&cfg)
	}
	w.view = &View{Owners: slots.Assign(members, cfg.ReplicationFactor), Ingesters: owners}
	var err error
	w.Replicator, err = New(cfg, func() *View { return w.view }, nil)
	require.NoError(t, err)
	t.Cleanup(func() {
		for _, f := range w.fakes {
			f.mu.Lock()
			if f.hang != nil {
				close(f.hang)
				f.hang = nil
			}
			f.mu.Unlock()
		}
		w.Close()
	})
	return w
}

func name(node int) string {
	return string(series.FromStrings("__name__", "m", "cluster", "eu", "node", fmt.Sprint(node)))
}

// send writes one sample at time at of each node, like a distributor whose cache remembers
// references.
func (w *world) send(ctx context.Context, at int64, v float64, nodes ...int) (series.AppendResult, error) {
	b := &series.Batch{}
	for _, node := range nodes {
		b.Samples = append(b.Samples, series.Sample{T: at, V: v})
		b.Entries = append(b.Entries, series.Entry{
			Labels: series.LabelBytes(name(node)), Ref: w.refs[name(node)], Samples: series.Range{From: uint32(len(b.Samples) - 1), To: uint32(len(b.Samples))},
		})
	}
	var res series.AppendResult
	err := w.Append(ctx, "a", b, &res)
	if err == nil {
		for i, node := range nodes {
			w.refs[name(node)] = b.Entries[i].Ref
		}
		require.Equal(w.t, len(nodes), res.Samples+res.Rejected.Total()+res.Shed, "every sample is accounted for")
	}
	return res, err
}

// copies counts the ingesters that have the sample, and sees that only owners do.
func (w *world) copies(node int, at int64) int {
	n := 0
	owners := w.view.Owners.Of(w.cfg.Keys.Slot("a", series.LabelBytes(name(node))))
	for i, f := range w.fakes {
		f.mu.Lock()
		if _, ok := f.stored[name(node)][at]; ok {
			require.True(w.t, slices.Contains(owners, uint16(i)), "%s is no owner of node %d", f.name, node)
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

// What all owners say decides a sample by one rule: it is stored by a majority, final if no answer of the silent ones
// could make one, and else to be sent again. What is decided before all have answered stays so.
func TestDecideEveryCombination(t *testing.T) {
	for rf := 1; rf <= 5; rf++ {
		votes := []vote{has, refuses, silent}
		combinations := 1
		for range rf {
			combinations *= len(votes)
		}
		for number := range combinations {
			said, count, early := []vote{}, map[vote]int{}, undecided
			owners := tally{owners: uint8(rf)}
			for n := number; len(said) < rf; n /= len(votes) {
				v := votes[n%len(votes)]
				said = append(said, v)
				count[v]++
				owners.add(v)
				if early == undecided {
					early = owners.decide(rf)
				}
			}
			majority := rf/2 + 1
			got := owners.decide(rf)
			switch {
			case count[has] >= majority:
				require.Equal(t, stored, got, "%v", said)
			case count[has]+count[silent] >= majority:
				require.Contains(t, []decision{shed, unavailable}, got, "%v: a resend can succeed", said)
			default:
				require.Equal(t, refused, got, "%v: no resend can succeed", said)
			}
			if early == stored || early == refused {
				require.Equal(t, early, got, "%v", said)
			}
		}
	}
}

func TestDecide(t *testing.T) {
	for _, c := range []struct {
		t    tally
		rf   int
		want decision
	}{
		{tally{owners: 3}, 3, undecided},
		{tally{owners: 3, have: 1}, 3, undecided},
		{tally{owners: 3, have: 2}, 3, stored},
		{tally{owners: 3, have: 1, refuse: 1}, 3, undecided},
		{tally{owners: 3, refuse: 2}, 3, refused},
		{tally{owners: 3, refuse: 1, failed: 1, later: 1}, 3, undecided},
		{tally{owners: 3, failed: 1, later: 1}, 3, undecided},
		{tally{owners: 3, failed: 2, later: 2}, 3, unavailable},
		{tally{owners: 3, have: 1, refuse: 1, failed: 1, later: 1}, 3, shed},
		{tally{owners: 3, have: 1, refuse: 1, failed: 1, want: 1, later: 1}, 3, shed},
		{tally{owners: 3, have: 1, failed: 2, want: 1, later: 2}, 3, shed},

		// One is gone for good, as far as anybody knows.
		{tally{owners: 3, have: 1, refuse: 1, failed: 1}, 3, refused},
		{tally{owners: 3, refuse: 1, failed: 2}, 3, unavailable},
		{tally{owners: 5, have: 2, refuse: 2, failed: 1}, 5, refused},
		{tally{owners: 5, have: 2, refuse: 1, failed: 2, later: 1}, 5, shed},
		{tally{owners: 5, have: 1, refuse: 1, failed: 3}, 5, unavailable},

		// One was not asked, as it is down, and is expected back; or there are only two.
		{tally{owners: 2, later: 1, have: 1}, 3, undecided},
		{tally{owners: 2, later: 1, have: 2}, 3, stored},
		{tally{owners: 2, later: 1, have: 1, refuse: 1}, 3, shed},
		{tally{owners: 2, later: 2, have: 1, failed: 1}, 3, unavailable},
		{tally{owners: 2, have: 1, refuse: 1}, 3, refused},
	} {
		require.Equal(t, c.want, c.t.decide(c.rf), "%+v of %d", c.t, c.rf)
	}
}

// Each owner says one thing of each sample of an entry: + it has it, - it refuses it, ? it wants it again. One that
// says nothing of any is away.
func TestDecideAll(t *testing.T) {
	votes := map[rune]vote{'+': has, '-': refuses, '?': wants}
	for _, c := range []struct {
		owners []string
		want   []decision // of each sample
		all    decision
	}{
		{[]string{"+++", "+++"}, []decision{stored, stored, stored}, stored},
		{[]string{"-++", "+-+", ""}, []decision{shed, shed, stored}, stored},
		{[]string{"-++", "+-+"}, []decision{undecided, undecided, stored}, undecided},
		{[]string{"-++", "+-+", "++-"}, []decision{stored, stored, stored}, stored},
		{[]string{"--+", "+-+"}, []decision{undecided, refused, stored}, undecided},
		{[]string{"?++", "+-+", ""}, []decision{shed, shed, stored}, stored},
		{[]string{"?-+", "?-+"}, []decision{shed, refused, stored}, stored},
		{[]string{"-++", "", ""}, []decision{unavailable, unavailable, unavailable}, unavailable},
		{[]string{"?++", "", ""}, []decision{shed, unavailable, unavailable}, unavailable},
	} {
		const samples = 3
		singles := make([]single, samples)
		for k := range singles {
			singles[k].owners = 3
		}
		for _, owner := range c.owners {
			var but []exception
			for k, v := range owner {
				if v != '+' {
					but = append(but, exception{place: k, vote: votes[v], reason: series.ReasonConflict})
				}
			}
			if owner == "" {
				addAll(singles, silent, nil)
			} else {
				addAll(singles, has, but)
			}
		}
		for k, s := range singles {
			require.Equal(t, c.want[k], s.decide(3), "%q: sample %d", c.owners, k)
			require.Equal(t, s.refuse > 0, s.reason != "", "%q: sample %d", c.owners, k)
		}
		require.Equal(t, c.all, decideAll(singles, 3), "%q", c.owners)
	}
}

func TestEachOwnerGetsItsSeries(t *testing.T) {
	w := newWorld(t, 7, nil)
	for round := range int64(3) {
		res, err := w.send(context.Background(), round, 1, nodes(200)...)
		require.NoError(t, err)
		require.Equal(t, 200, res.Samples)
	}
	w.Close() // the third of each, too
	labels := 0
	for node := range 200 {
		for round := range int64(3) {
			require.Equal(t, 3, w.copies(node, round))
		}
	}
	for _, f := range w.fakes {
		labels += f.label
	}
	require.GreaterOrEqual(t, labels, 600)
	require.LessOrEqual(t, labels, 1200, "labels go only until references are there")
}

// One of three may hang or be gone: nobody waits for it. Two may not.
func TestAMajorityIsEnough(t *testing.T) {
	w := newWorld(t, 3, nil)
	w.fakes[1].hang = make(chan struct{})
	res, err := w.send(context.Background(), 1, 1, nodes(10)...)
	require.NoError(t, err)
	require.Equal(t, 10, res.Samples)

	w.fakes[2].err = series.Errorf(series.Unavailable, "it is stopping")
	ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	_, err = w.send(ctx, 2, 1, nodes(10)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "10 of 10 series are not stored by a majority")

	w.fakes[1].mu.Lock()
	close(w.fakes[1].hang)
	w.fakes[1].hang, w.fakes[1].err = nil, series.Errorf(series.Internal, "broken")
	w.fakes[1].mu.Unlock()
	_, err = w.send(context.Background(), 3, 1, nodes(10)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "it is stopping")
	require.ErrorContains(t, err, "broken")

	w.fakes[1].err = nil
	_, err = w.send(context.Background(), 3, 1, nodes(10)...)
	require.NoError(t, err, "the resend")
}

// An owner that cannot be reached is as one that fails.
func TestUnreachableOwner(t *testing.T) {
	w := newWorld(t, 3, nil)
	w.view.Ingesters[1] = NewOwner(w.fakes[1].name, nil)
	for at := range int64(3) {
		res, err := w.send(context.Background(), at, 1, nodes(4)...)
		require.NoError(t, err)
		require.Equal(t, 4, res.Samples)
	}
	w.view.Ingesters[2] = NewOwner(w.fakes[2].name, nil)
	_, err := w.send(context.Background(), 4, 1, nodes(4)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, w.fakes[2].name)
}

// What one replica refuses and two have is stored; what two refuse is refused. What one refuses and one has while the third is away
// is to be sent again, as the third one may take it, and all else is stored.
func TestRefusals(t *testing.T) {
	w := newWorld(t, 3, nil)
	odd := func(s string) bool { return s == name(1) }
	w.fakes[0].refuse = odd
	res, err := w.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 4, res.Samples)
	w.Close()

	w.fakes[1].refuse = odd
	res, err = w.send(context.Background(), 2, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 3, res.Samples)
	require.Equal(t, 1, res.Rejected.Total())
	require.Contains(t, res.Rejected.First, "refuses")
	w.Close()

	w.fakes[1].refuse, w.fakes[1].err = nil, series.Errorf(series.Unavailable, "gone")
	res, err = w.send(context.Background(), 3, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, []int{3, 1}, []int{res.Samples, res.Shed})
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "gone")
	for _, node := range []int{0, 2, 3} {
		require.Equal(t, 2, w.copies(node, 3))
	}

	// With two away nobody knows what a majority would say.
	w.fakes[2].err = w.fakes[1].err
	_, err = w.send(context.Background(), 4, 1, nodes(4)...)
	require.Equal(t, series.Unavailable, series.KindOf(err))
}

// sendSeries writes samples of one series, and an exemplar beside each.
func (w *world) sendSeries(node int, v float64, times ...int64) (series.AppendResult, error) {
	b := &series.Batch{}
	for _, at := range times {
		b.Samples = append(b.Samples, series.Sample{T: at, V: v})
		b.Exemplars = append(b.Exemplars, series.Exemplar{T: at, V: v})
	}
	all := series.Range{To: uint32(len(times))}
	b.Entries = []series.Entry{{Labels: series.LabelBytes(name(node)), Ref: w.refs[name(node)], Samples: all, Exemplars: all}}
	var res series.AppendResult
	err := w.Append(w.t.Context(), "a", b, &res)
	if err == nil {
		w.refs[name(node)] = b.Entries[0].Ref
		require.Equal(w.t, len(times), res.Samples+res.Rejected.Total()+res.Shed, "every sample is accounted for")
	}
	return res, err
}

// Owners may refuse different samples of one series in one request: each sample is counted by itself.
func TestSamplesOfOneSeries(t *testing.T) {
	gone := series.Errorf(series.Unavailable, "gone")
	for _, c := range []struct {
		name     string
		taken    [3][]int64 // times at which each ingester has another value
		oldest   [3]int64
		traces   [3]int64
		err      [3]error
		stored   int
		again    int
		refused  map[series.Reason]int
		words    string
		exemplar int
	}{
		{
			name:  "two refuse one each, the third is away: only what neither refuses has a majority, and the third may take the others",
			taken: [3][]int64{{1}, {2}}, err: [3]error{2: gone}, stored: 1, again: 2, exemplar: 3,
		}, {
			name:  "two refuse one of them, the third is away",
			taken: [3][]int64{{1}, {1, 2}}, err: [3]error{2: gone},
			stored: 1, again: 1, refused: map[series.Reason]int{series.ReasonConflict: 1}, words: "refuses sample", exemplar: 3,
		}, {
			name:  "each refuses another one: all have a majority",
			taken: [3][]int64{{1}, {2}, {3}}, stored: 3, exemplar: 3,
		}, {
			name:  "two refuse the same one, and others besides",
			taken: [3][]int64{{1, 3}, {2, 3}}, stored: 2, refused: map[series.Reason]int{series.ReasonConflict: 1}, exemplar: 3,
		}, {
			name:  "for several reasons",
			taken: [3][]int64{{3}, {3}, {3}}, oldest: [3]int64{3, 3, 3},
			refused: map[series.Reason]int{series.ReasonTooOld: 2, series.ReasonConflict: 1}, words: "refuses sample 0 at 1", exemplar: 3,
		}, {
			name:    "two refuse all of the request",
			err:     [3]error{series.Errorf(series.Invalid, "there are 1000 tenants already"), series.Errorf(series.Invalid, "there are 1000 tenants already"), gone},
			refused: map[series.Reason]int{series.ReasonRequestRejected: 3}, words: "1000 tenants",
		}, {
			name:   "exemplars that only one has",
			traces: [3]int64{2, 3}, err: [3]error{2: gone}, stored: 3, exemplar: 1,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWorld(t, 3, nil)
			for i, f := range w.fakes {
				f.stored[name(0)] = map[int64]float64{}
				for _, at := range c.taken[i] {
					f.stored[name(0)][at] = -1
				}
				f.oldest, f.traces, f.err = c.oldest[i], c.traces[i], c.err[i]
			}
			res, err := w.sendSeries(0, 1, 1, 2, 3)
			require.NoError(t, err)
			got := map[series.Reason]int{}
			res.Rejected.Each(func(reason series.Reason, n int) { got[reason] = n })
			if c.refused == nil {
				c.refused = map[series.Reason]int{}
			}
			require.Equal(t, c.refused, got)
			require.Equal(t, []int{c.stored, c.again}, []int{res.Samples, res.Shed})
			require.Equal(t, c.exemplar, res.Exemplars)
			require.Equal(t, 3-c.exemplar, res.Dropped.Total())
			require.Contains(t, res.Rejected.First, c.words)
		})
	}
}

// What is said to be stored is exactly what a majority has, whoever refuses what.
func TestAnswersAreExact(t *testing.T) {
	partly := 0
	for seed := range uint64(30) {
		rnd := rand.New(rand.NewPCG(seed, 11))
		w := newWorld(t, 3+rnd.IntN(3), nil)
		for round := range int64(30) {
			node, first := rnd.IntN(5), 100*round
			for _, f := range w.fakes {
				f.err, f.oldest = nil, first+int64(rnd.IntN(4))
				if rnd.IntN(10) == 0 {
					f.forget()
				}
				if f.stored[name(node)] == nil {
					f.stored[name(node)] = map[int64]float64{}
				}
				for range rnd.IntN(4) {
					f.stored[name(node)][first+int64(rnd.IntN(12))] = -1
				}
			}
			if rnd.IntN(2) == 0 {
				w.fakes[rnd.IntN(3)].err = series.Errorf(series.Kind(rnd.IntN(4)), "it is so")
			}
			var times []int64
			for at := range int64(12) {
				if rnd.IntN(3) == 0 {
					times = append(times, first+at)
				}
			}
			res, err := w.sendSeries(node, 1, times...)
			require.NoError(t, err)
			w.Close()
			majority := 0
			for _, at := range times {
				have := 0
				for _, f := range w.fakes {
					if f.stored[name(node)][at] == 1 {
						have++
					}
				}
				if have >= 2 {
					majority++
				}
			}
			require.Equal(t, majority, res.Samples, "seed %d", seed)
			if res.Samples > 0 && res.Rejected.Total() > 0 {
				partly++
			}
		}
	}
	require.Positive(t, partly)
}

// Metadata alone have as many copies as a sample, so that they are known whoever is away then. It takes a majority to store them; who missed them gets them when they are repeated.
func TestMetadataAlone(t *testing.T) {
	w := newWorld(t, 5, nil)
	send := func() (got []int, err error) {
		before := w.begun()
		err = w.Append(t.Context(), "a", &series.Batch{Metadata: []series.Metadata{{Family: "m"}}}, &series.AppendResult{})
		w.sending.Wait()
		for i, n := range w.begun() {
			if n > before[i] {
				got = append(got, i)
			}
		}
		return got, err
	}
	all := map[int]bool{}
	for range 5 {
		got, err := send()
		require.NoError(t, err)
		require.Len(t, got, 3)
		for _, i := range got {
			all[i] = true
		}
	}
	require.Len(t, all, 5)

	w.fakes[1].err = series.Errorf(series.Unavailable, "gone")
	for range 5 {
		_, err := send()
		require.NoError(t, err)
	}
	w.fakes[2].err, w.fakes[3].err = w.fakes[1].err, w.fakes[1].err
	failed := 0
	for range 5 {
		if _, err := send(); err != nil {
			require.Equal(t, series.Unavailable, series.KindOf(err))
			failed++
		}
	}
	require.Equal(t, 3, failed, "one of five has two that work")

	var members []slots.Member
	for i, f := range w.fakes {
		members = append(members, slots.Member{Name: f.name, Down: i >= 1 && i <= 3})
	}
	w.view = &View{Owners: slots.Assign(members, 3), Ingesters: w.view.Ingesters}
	for range 5 {
		got, err := send()
		require.NoError(t, err)
		require.Equal(t, []int{0, 4}, got, "it is known who is down")
	}
}

// begun returns how many calls each ingester got.
func (w *world) begun() (calls []int) {
	for _, f := range w.fakes {
		f.mu.Lock()
		calls = append(calls, f.batch)
		f.mu.Unlock()
	}
	return calls
}

// A slot has two owners while the third is down, and where there are two ingesters only: nobody can take then what one of them refuses.
func TestRefusalsWithTwoIngesters(t *testing.T) {
	w := newWorld(t, 2, nil)
	w.fakes[1].refuse = func(s string) bool { return s == name(1) }
	res, err := w.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, []int{3, 1}, []int{res.Samples, res.Rejected.Total()})
}

// An ingester that refuses all of a request, as it has no place for another tenant, is one of three.
func TestRequestRefusedByOneIngester(t *testing.T) {
	w := newWorld(t, 3, nil)
	w.fakes[0].err = series.Errorf(series.Invalid, "there are 1000 tenants already")
	res, err := w.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, 4, res.Samples)
	w.Close()

	w.fakes[1].err = w.fakes[0].err
	res, err = w.send(context.Background(), 2, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, []int{0, 4}, []int{res.Samples, res.Rejected.Total()})
	require.True(t, res.Rejected.Has(series.ReasonRequestRejected))
	require.Contains(t, res.Rejected.First, "1000 tenants")
}

// One replica without memory for a new series costs nothing; with two the sender comes again
// for that series, and all others are stored, and known by reference from then on.
func TestFullMemory(t *testing.T) {
	w := newWorld(t, 3, nil)
	first := func(s string) bool { return s == name(0) }
	w.fakes[2].full = first
	res, err := w.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.NoError(t, res.ShedErr)
	require.Equal(t, 4, res.Samples)
	w.Close()

	w = newWorld(t, 3, nil)
	w.fakes[1].full, w.fakes[2].full = first, first
	res, err = w.send(context.Background(), 1, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "memory is full")
	require.Equal(t, []int{3, 1}, []int{res.Samples, res.Shed})
	w.Close()
	labelled := w.fakes[1].label
	_, err = w.send(context.Background(), 2, 1, 1, 2, 3)
	require.NoError(t, err)
	w.Close()
	require.Equal(t, labelled, w.fakes[1].label, "known series went by reference")

	// One is gone besides: what is known has two that take it, what is new has not.
	w.fakes[0].err = series.Errorf(series.Unavailable, "gone")
	res, err = w.send(context.Background(), 3, 1, 1, 2, 3)
	require.NoError(t, err)
	require.NoError(t, res.ShedErr)
	w.Close()
	w.fakes[0].err = nil
	w.fakes[1].full, w.fakes[2].full = nil, nil
	res, err = w.send(context.Background(), 4, 1, nodes(4)...)
	require.NoError(t, err)
	require.Equal(t, []int{4, 0}, []int{res.Samples, res.Shed})
}

// An ingester that was restarted knows no references: it gets labels, in the same request.
func TestRestartedIngesterIsTaughtAnew(t *testing.T) {
	w := newWorld(t, 3, nil)
	for round := range int64(6) {
		if round == 3 {
			for _, f := range w.fakes {
				f.mu.Lock()
				f.forget()
				f.label = 0
				f.mu.Unlock()
			}
		}
		res, err := w.send(context.Background(), round, 1, nodes(20)...)
		require.NoError(t, err)
		require.Equal(t, 20, res.Samples)
		w.Close()
	}
	for node := range 20 {
		for round := range int64(6) {
			require.GreaterOrEqual(t, w.copies(node, round), 2)
		}
	}
	for _, f := range w.fakes {
		require.LessOrEqual(t, f.label, 20)
	}
}

// A slow ingester has a bounded queue and costs nobody anything.
// RW-16: an owner that is slower than the majority gets the samples of a series in their order all
// the same; other series do not wait.
func TestSlowOwnerGetsSamplesInOrder(t *testing.T) {
	w := newWorld(t, 3, nil)
	send := func(at int64, node int) {
		t.Helper()
		_, err := w.send(t.Context(), at, 1, node)
		require.NoError(t, err)
	}
	send(1, 0)
	slow := w.fakes[2]
	w.Close() // it has the first one, too
	hang := make(chan struct{})
	slow.mu.Lock()
	slow.hang = hang
	slow.mu.Unlock()
	calls := func() int {
		slow.mu.Lock()
		defer slow.mu.Unlock()
		return slow.batch
	}
	began := calls()
	send(2, 0)
	send(3, 0)
	send(3, 1)
	require.Eventually(t, func() bool { return calls()-began == 2 }, time.Minute, time.Millisecond, "the first of node 0, and node 1")
	time.Sleep(50 * time.Millisecond)
	require.Equal(t, 2, calls()-began, "the second of node 0 waits for the first")
	slow.mu.Lock()
	slow.hang = nil
	slow.mu.Unlock()
	close(hang)
	w.Close()
	require.Equal(t, 3, calls()-began)
	known, _ := w.tables.Load("a")
	require.Empty(t, known.(*table).flights)
	require.Equal(t, 3, w.copies(0, 3))
}

// hangs has calls that begin from now on wait until the channel is closed, nil: they do not.
func (f *fake) hangs(until chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.hang = until
}

// begun waits until so many calls have begun, and looks whether more do.
func (f *fake) begun(t *testing.T, n int, why string) {
	t.Helper()
	calls := func() int {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.batch
	}
	require.Eventually(t, func() bool { return calls() >= n }, time.Minute, time.Millisecond, why)
	time.Sleep(50 * time.Millisecond)
	require.Equal(t, n, calls(), why)
}

// What is not sent to an owner since its queue is full does not let later samples overtake earlier ones.
func TestFullQueueKeepsTheOrder(t *testing.T) {
	w := newWorld(t, 3, func(c *Config) { c.Queue = 2 })
	slow, first, second := w.fakes[2], make(chan struct{}), make(chan struct{})
	send := func(at int64, node int) {
		t.Helper()
		_, err := w.send(t.Context(), at, 1, node)
		require.NoError(t, err)
	}
	slow.hangs(first)
	send(1, 0)
	slow.begun(t, 1, "the first of node 0")
	slow.hangs(second)
	send(1, 1)
	slow.begun(t, 2, "the first of node 1")
	slow.hangs(nil)
	send(2, 0) // is not sent to it
	close(second)
	require.Eventually(t, func() bool { return w.view.Ingesters[2].pending.Load() == 1 }, time.Minute, time.Millisecond)
	send(3, 0)
	slow.begun(t, 2, "the third of node 0 waits for the first")
	close(first)
	w.Close()
	require.Equal(t, []int{3, 2, 3}, []int{w.copies(0, 1), w.copies(0, 2), w.copies(0, 3)})
	known, _ := w.tables.Load("a")
	require.Empty(t, known.(*table).flights)
}

// What an ingester does not know by reference any more, and gets again with labels, is not overtaken either.
func TestTeachingKeepsTheOrder(t *testing.T) {
	w := newWorld(t, 3, nil)
	_, err := w.send(t.Context(), 1, 1, 0)
	require.NoError(t, err)
	w.Close()
	restarted, others, learns := w.fakes[2], make(chan struct{}), make(chan struct{})
	w.fakes[0].hangs(others)
	w.fakes[1].hangs(others)
	restarted.mu.Lock()
	restarted.forget()
	restarted.learns = learns
	restarted.mu.Unlock()
	sent := make(chan error, 1)
	go func() {
		_, err := w.send(t.Context(), 2, 1, 0)
		sent <- err
	}()
	restarted.begun(t, 3, "it gets the second sample by reference, and with labels")
	w.fakes[0].hangs(nil)
	w.fakes[1].hangs(nil)
	close(others)
	require.NoError(t, <-sent)
	_, err = w.send(t.Context(), 3, 1, 0)
	require.NoError(t, err)
	restarted.begun(t, 3, "the third sample waits")
	close(learns)
	w.Close()
	require.Equal(t, []int{3, 3}, []int{w.copies(0, 2), w.copies(0, 3)})
	known, _ := w.tables.Load("a")
	require.Empty(t, known.(*table).flights)
}

func TestQueueIsBounded(t *testing.T) {
	w := newWorld(t, 3, func(c *Config) { c.Queue = 4 })
	w.fakes[0].hang = make(chan struct{})
	for round := range int64(20) {
		_, err := w.send(context.Background(), round, 1, nodes(5)...)
		require.NoError(t, err)
	}
	w.fakes[0].mu.Lock()
	require.LessOrEqual(t, w.fakes[0].batch, 4)
	w.fakes[0].mu.Unlock()
	require.LessOrEqual(t, w.view.Ingesters[0].pending.Load(), int64(4))
}

// An owner may be behind with so many bytes, and so many may be on their way to it all the same
// while their requests are: those are no more than there are requests.
func TestQueueIsBoundedByBytes(t *testing.T) {
	w := newWorld(t, 3, func(c *Config) { c.QueueBytes = 3 * fakeSize })
	slow, hang := w.fakes[0], make(chan struct{})
	slow.hang = hang
	for round := range int64(20) {
		res, err := w.send(t.Context(), round, 1, nodes(5)...)
		require.NoError(t, err)
		require.Equal(t, 5, res.Samples)
	}
	require.EqualValues(t, 3, w.view.Ingesters[0].pending.Load())
	require.GreaterOrEqual(t, w.view.Ingesters[0].behind.Load(), int64(3*fakeSize))

	slow.mu.Lock()
	slow.hang = nil
	slow.mu.Unlock()
	close(hang)
	w.Close()
	for _, owner := range w.view.Ingesters {
		require.Zero(t, owner.behind.Load())
	}
	_, err := w.send(t.Context(), 20, 1, nodes(5)...)
	require.NoError(t, err)
	w.Close()
	require.Equal(t, 3, w.copies(0, 20), "it gets them again")
}

// What no slot could take is refused before it is read; as long as one can, it has to be tried.
func TestAdmit(t *testing.T) {
	w := newWorld(t, 3, nil)
	members := slices.Clone(w.view.Owners.Members())
	require.NoError(t, w.Admit())
	members[0].Down = true
	w.view = &View{Owners: slots.Assign(members, 3), Ingesters: slices.Clone(w.view.Ingesters)}
	require.NoError(t, w.Admit())
	w.view.Ingesters[1] = NewOwner(w.fakes[1].name, nil)
	err := w.Admit()
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "1 of 3 ingesters can be reached, 2 must have each sample")
	w.view = &View{Owners: slots.Assign(nil, 3)}
	require.Error(t, w.Admit())
}

func TestTooFewIngesters(t *testing.T) {
	w := newWorld(t, 1, nil)
	_, err := w.send(context.Background(), 1, 1, 1)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "has 1 ingesters, 2 of 3 must have each sample")
	w = newWorld(t, 2, nil)
	_, err = w.send(context.Background(), 1, 1, 1)
	require.NoError(t, err)
	w = newWorld(t, 1, func(c *Config) { c.ReplicationFactor = 1 })
	_, err = w.send(context.Background(), 1, 1, 1)
	require.NoError(t, err)
}

// A table that is full begins anew; nothing is mixed up.
func TestFullTable(t *testing.T) {
	w := newWorld(t, 3, func(c *Config) { c.MaxSeries = 10 })
	for round := range int64(10) {
		_, err := w.send(context.Background(), round, float64(round), nodes(25)...)
		require.NoError(t, err)
	}
	w.Close()
	for node := range 25 {
		for round := range int64(10) {
			require.Equal(t, 3, w.copies(node, round), "node %d, round %d", node, round)
		}
	}
}

// What the caller forgot makes room for other series, whose numbers are others; and a request that
// fails leaves nothing behind.
func TestForgottenSeriesMakeRoom(t *testing.T) {
	w := newWorld(t, 3, nil)
	records := func() int {
		known, _ := w.tables.Load("a")
		known.(*table).mu.Lock()
		defer known.(*table).mu.Unlock()
		return known.(*table).n
	}
	for round := range int64(20) {
		_, err := w.send(t.Context(), round, 1, int(2*round), int(2*round+1), 1000)
		require.NoError(t, err)
		old := []series.Ref{w.refs[name(int(2*round))], w.refs[name(int(2*round+1))]}
		w.Forget("a", old)
		w.Forget("a", old) // it may hear so twice
	}
	require.Equal(t, 3, records())
	_, err := w.send(t.Context(), 20, 1, nodes(40)...) // all by numbers that other series have had since
	require.NoError(t, err)
	w.Close()
	for node := range 40 {
		require.Equal(t, 3, w.copies(node, 20))
	}
	had := records()
	for _, f := range w.fakes {
		f.err = series.Errorf(series.Unavailable, "down")
	}
	for round := range int64(20) {
		_, err := w.send(t.Context(), round, 1, 50, 51, 52)
		require.Error(t, err)
		w.Close()
	}
	require.LessOrEqual(t, records(), had+3)

	w.ForgetTenant("a")
	_, known := w.tables.Load("a")
	require.False(t, known)
}

// TestFaults sends while ingesters fail, hang, restart and refuse at random. Whatever is
// acknowledged is on a majority of its owners, with the value that was acknowledged.
func TestFaults(t *testing.T) {
	for seed := range uint64(20) {
		synctest.Test(t, func(t *testing.T) { faults(t, seed) }) // it waits for many timeouts
	}
}

func faults(t *testing.T, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 7))
	w := newWorld(t, 3+rnd.IntN(5), func(c *Config) { c.Timeout, c.MaxSeries = 20*time.Millisecond, 50 })
	type sample struct {
		node int
		at   int64
	}
	acked := map[sample]float64{}
	type some struct { // of them are acknowledged, the answer does not tell which
		nodes []int
		at    int64
		v     float64
		n     int
	}
	var partly []some
	for round := range int64(60) {
		for _, f := range w.fakes {
			f.mu.Lock()
			f.err, f.refuse = nil, nil
			if f.hang != nil {
				close(f.hang)
				f.hang = nil
			}
			switch rnd.IntN(12) {
			case 0:
				f.err = series.Errorf(series.Unavailable, "down")
			case 1:
				f.hang = make(chan struct{})
			case 2:
				f.forget()
			case 3:
				only := name(rnd.IntN(30))
				f.refuse = func(s string) bool { return s == only }
			case 4:
				f.err = series.Errorf(series.Invalid, "no place for this tenant")
			}
			f.mu.Unlock()
		}
		list := rnd.Perm(30)[:1+rnd.IntN(29)]
		at, v := round-int64(rnd.IntN(3)), float64(rnd.IntN(2))
		res, err := w.send(context.Background(), at, v, list...)
		if err != nil {
			require.Equal(t, series.Unavailable, series.KindOf(err))
			continue
		}
		if res.Rejected.Total()+res.Shed > 0 {
			partly = append(partly, some{list, at, v, res.Samples})
			continue
		}
		for _, node := range list {
			if before, ok := acked[sample{node, at}]; ok {
				require.Equal(t, before, v, "seed %d: two values acknowledged", seed)
			}
			acked[sample{node, at}] = v
		}
	}
	w.Close()
	require.NotEmpty(t, acked)
	have := func(node int, at int64, v float64) (n int) {
		for _, f := range w.fakes {
			if got, ok := f.stored[name(node)][at]; ok && got == v {
				n++
			}
		}
		return n
	}
	for s, v := range acked {
		require.GreaterOrEqual(t, have(s.node, s.at, v), 2, "seed %d: node %d at %d", seed, s.node, s.at)
	}
	for _, p := range partly {
		safe := 0
		for _, node := range p.nodes {
			if have(node, p.at, p.v) >= 2 {
				safe++
			}
		}
		require.GreaterOrEqual(t, safe, p.n, "seed %d: at %d", seed, p.at)
	}
}

// BenchmarkAppend is a request of 2,000 known series of 250 nodes, before ingesters that do
// nothing.
func BenchmarkAppend(b *testing.B) {
	for _, c := range []struct{ ingesters, down int }{{3, 0}, {3, 1}, {12, 0}} {
		b.Run(fmt.Sprintf("%d ingesters, %d down", c.ingesters, c.down), func(b *testing.B) {
			w := newWorld(b, c.ingesters, nil)
			w.down(nodes(c.down)...)
			for i := range w.view.Ingesters {
				w.view.Ingesters[i] = NewOwner(w.fakes[i].name, nothing{})
			}
			batch := &series.Batch{}
			for i := range 2000 {
				batch.Samples = append(batch.Samples, series.Sample{T: 1, V: 1})
				batch.Entries = append(batch.Entries, series.Entry{Labels: series.LabelBytes(name(i / 8)), Samples: series.Range{From: uint32(i), To: uint32(i + 1)}})
			}
			b.ReportAllocs()
			for b.Loop() {
				var res series.AppendResult
				if err := w.Append(context.Background(), "a", batch, &res); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/2000, "ns/sample")
		})
	}
}

// nothing is an ingester that takes everything at once.
type nothing struct{}

func (nothing) NewCall(string, *series.Batch) Call             { return nothing{} }
func (nothing) NewRetryCall(string, *series.Batch, []int) Call { return nothing{} }
func (nothing) Size() int                                      { return 0 }
func (nothing) Do(context.Context) error                       { return nil }
func (nothing) AddTo(*series.AppendResult)                     {}
func (nothing) EachRef(func(int, series.Ref))                  {}
func (nothing) Unknown() []int                                 { return nil }
func (nothing) Release()                                       {}
