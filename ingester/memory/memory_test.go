package memory

import (
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/budget"
)

// fakeProcess has a limit of 1,000 bytes. Like the runtime, it learns how much is live only in a GC cycle.
type fakeProcess struct {
	*Monitor
	queries *budget.Pool
	now     time.Time

	live, garbage int64
	lastMarked    int64
	collections   int // Those that the monitor has forced.
	timesFull     int
}

func newFakeProcess() *fakeProcess {
	p := &fakeProcess{queries: budget.NewPool(1000), now: time.UnixMilli(0)}
	p.Monitor = New(Options{
		Limit:       1000,
		Queries:     p.queries,
		TenantSizes: func() []int64 { return []int64{300, 100} },
		OnFull:      func() { p.timesFull++ },
		Now:         func() time.Time { return p.now },
		Logger:      slog.New(slog.DiscardHandler),
		ReadHeap:    func() budget.HeapStats { return budget.HeapStats{Live: p.lastMarked, Used: p.live + p.garbage} },
		CollectGarbage: func() {
			p.collections++
			p.lastMarked = p.live
			p.garbage = 0
		},
	})
	return p
}

// collect ends a GC cycle of the runtime's own, after which the monitor checks.
func (p *fakeProcess) collect(live int64) {
	p.live = live
	p.lastMarked = live
	p.Check()
}

// grow adds series to a head, or removes some.
func (p *fakeProcess) grow(bytes int64) {
	p.live += bytes
	p.Charge(bytes)
}

func TestFullHasHysteresis(t *testing.T) {
	p := newFakeProcess()
	for _, step := range []struct {
		live int64
		want bool
	}{{700, false}, {701, true}, {651, true}, {650, false}, {700, false}} {
		p.collect(step.live)
		require.Equal(t, step.want, p.Full(), "%d live bytes", step.live)
	}
	require.Equal(t, 1, p.timesFull)
	require.Positive(t, budget.ReadHeapStats().Used)
}

func TestWhenTheHeapIsMeasured(t *testing.T) {
	for name, c := range map[string]struct {
		series, other, garbage int64 // The growth since a GC cycle has found 600 bytes.
		measured, full         bool
	}{
		"little has happened":          {series: 100, garbage: 100},
		"garbage does not fill memory": {garbage: 201, measured: true},
		"series fill it":               {series: 101, measured: true, full: true},
		"something else may fill it":   {other: 200},
		"something else has filled it": {other: 201, measured: true, full: true},
	} {
		t.Run(name, func(t *testing.T) {
			p := newFakeProcess()
			p.collect(600)
			p.grow(c.series)
			p.live += c.other
			p.garbage = c.garbage
			p.Check()
			require.Equal(t, c.measured, p.collections > 0)
			require.Equal(t, c.full, p.Full())
		})
	}
}

func TestLevelFollowsTheHeads(t *testing.T) {
	p := newFakeProcess()
	p.queries.AddCache(func() int64 { return 10 })
	p.FinishStart()
	p.grow(500)
	p.collect(740)
	for _, step := range []struct {
		name   string
		change func()
		want   int64
	}{
		{"memory has become full", func() {}, 730},
		{"series are created", func() { p.grow(50) }, 780},
		{"existing series grow", func() { p.collect(900) }, 780},
		{"series are evicted", func() { p.grow(-30) }, 750},
		{"something else is freed", func() { p.collect(700) }, 690},
		{"memory recovers and fills again", func() { p.collect(600); p.collect(770) }, 760},
	} {
		step.change()
		require.Equal(t, step.want, p.State().Level, step.name)
	}
}

func TestLevelIncludesAllThatAStartLoads(t *testing.T) {
	p := newFakeProcess()
	p.collect(720)
	p.collect(730)
	p.live = 840
	p.FinishStart()
	require.EqualValues(t, 840, p.State().Level)
}

func TestState(t *testing.T) {
	p := newFakeProcess()
	require.Equal(t, admit.Memory{Limit: 1000, Starting: true}, p.State())
	p.FinishStart()
	p.now = p.now.Add(time.Hour)
	p.collect(720)
	p.now = p.now.Add(time.Minute)
	end := p.BeginEviction()
	want := admit.Memory{Limit: 1000, Evicting: true, Full: true, FullFor: time.Minute, Level: 720, Share: 250}
	require.Equal(t, want, p.State())

	p.live = 600 // The end of the eviction must notice that at once.
	end()
	require.Equal(t, admit.Memory{Limit: 1000}, p.State())
}

func TestGrowthForcesACheck(t *testing.T) {
	p := newFakeProcess()
	p.collect(690)
	p.grow(30)
	p.CheckIfGrown()
	require.False(t, p.Full())
	p.grow(1)
	require.True(t, p.HasGrown())
	p.CheckIfGrown()
	require.True(t, p.Full())
	require.False(t, p.HasGrown())
}

func TestQueriesGetWhatWritesLeave(t *testing.T) {
	p := newFakeProcess()
	for _, step := range []struct{ live, want int64 }{{100, 800}, {890, 50}, {600, 300}} {
		p.collect(step.live)
		require.Equal(t, step.want, p.queries.Limit(), "%d live bytes", step.live)
	}
}

func TestLevelOmitsQueriesThatOutlastADrain(t *testing.T) {
	t.Parallel()
	p := newFakeProcess()
	p.FinishStart()
	_, model, err := p.queries.Admit(budget.Routine(t.Context()), 1000)
	require.NoError(t, err)
	defer model.Close()
	require.NoError(t, model.Reserve(200))
	p.collect(920)
	require.True(t, p.Full())
	require.EqualValues(t, 720, p.State().Level)
}
