package fleet

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// onlyNCCL has training nodes, and no other targets than exporters and dumps.
func onlyNCCL(c *Config) {
	c.NCCL, c.Failures, c.Inference, c.Video, c.MIG = true, 0, 0, 0, 0
	c.Cooling, c.Training, c.Inferring, c.TargetSeries, c.JitterOff = false, false, false, false, true
}

// trainingAt looks for a node whose job trains for the given time from at on.
func trainingAt(t *testing.T, f *Fleet, at, length int64) (*Target, *job) {
	t.Helper()
	for i := range f.targets {
		tg := &f.targets[i]
		if tg.Kind != NCCLTarget {
			continue
		}
		if j := f.jobAt(tg.node, 0, at); j.kind == jobTraining && at > j.alloc+j.load+ncclEvery && at+length < j.end {
			return tg, j
		}
	}
	t.Fatal("no node trains for so long")
	return nil, nil
}

func TestNCCLSeriesHaveExactlyTheirLabels(t *testing.T) {
	f := testFleet(t, onlyNCCL)
	tg, j := trainingAt(t, f, someDay, minute)
	want := "comm_id collective rank slurm_job_id pid n_ranks coll_sn timestamp message_size"
	c := scrapeRange(f, tg, someDay, someDay+15*second)
	require.Len(t, c.order, 3*8)
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		got, sorted := names(f, tg, ls), strings.Fields(want)
		slices.Sort(sorted)
		require.Equal(t, sorted, got)
		require.Regexp(t, `^0x[0-9a-f]{14}$`, string(ls.Get("comm_id")))
		require.Regexp(t, `^\d+\.\d\d[MG]B$`, string(ls.Get("message_size")))
		require.Equal(t, strconv.Itoa(j.size), string(ls.Get("n_ranks")))
		at, err := time.Parse(time.RFC3339, string(ls.Get("timestamp")))
		require.NoError(t, err)
		require.Less(t, at.UnixMilli(), someDay+15*second)
	}
	for name, sets := range labelSets(pageOf(t, f, NCCLTarget, someDay)) {
		require.Equal(t, []string{want}, sets, name)
	}
}

func TestEveryNCCLDumpIsNewSeries(t *testing.T) {
	f := testFleet(t, onlyNCCL)
	const length = 4 * hour
	tg, j := trainingAt(t, f, someDay, length)
	c := scrapeRange(f, tg, someDay, someDay+length)
	began := map[string]int{} // by rank
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		if string(ls.Get("__name__")) == "nccl_bus_bandwidth_gbs" {
			began[string(ls.Get("rank"))]++
		}
		ps := c.series[k]
		for i, p := range ps[:len(ps)-1] {
			require.Equal(t, ps[0].v, p.v, "%s at %d: a dump changes", ls, i)
		}
		if last := ps[len(ps)-1]; last.t < someDay+length-15*second {
			require.True(t, value.IsStaleNaN(last.v), "%s ends without a marker", ls)
		}
	}
	// A dump each 30 s, but none of a checkpoint.
	busy := j.busySeconds(someDay+length) - j.busySeconds(someDay)
	require.Len(t, began, 8)
	for rank, n := range began {
		require.InDelta(t, busy/30, n, 0.03*busy/30+3, "rank %s", rank)
	}
	perDay := float64(len(c.order)) / 8 * float64(day) / float64(length)
	t.Logf("%.0f new series per rank and day, %.1f%% of the time busy", perDay, 100*busy/seconds(length))
	require.InDelta(t, 3*2880*busy/seconds(length), perDay, 300)
}

func TestCollectivesAreOfAllRanksTogether(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyNCCL(c); c.Nodes = 32 })
	tg, j := trainingAt(t, f, someDay, minute)
	require.Greater(t, j.n, 1, "the job of %s has one node only", tg.Name)
	ranks, same := map[string]bool{}, map[string]bool{}
	for local := j.lo; local < j.lo+j.n; local++ {
		src := f.Target("/nccl/" + f.nodes[local].Name + "/metrics").newSource(-1)
		require.True(t, src.refresh(someDay))
		for _, g := range src.groups() {
			m := labelName.FindAllString(g.text, -1)
			ranks[m[2]] = true
			same[strings.Join([]string{m[0], m[1], m[3], m[5], m[6], m[7], m[8]}, ",")] = true
			bus, algorithm, took := g.vals[0], g.vals[1], g.vals[2]
			require.True(t, bus > 5 && bus < 450 && algorithm > 2 && algorithm < 450 && took > 10 && took < 1e6, "%v", g.vals)
		}
	}
	require.Len(t, ranks, j.size)
	require.Len(t, same, 1)
}

func TestNCCLShowsNothingWithoutAJob(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyNCCL(c); c.Nodes = 4 })
	empty, full := 0, 0
	for i := range f.targets {
		tg := &f.targets[i]
		if tg.Kind != NCCLTarget {
			continue
		}
		src := tg.newSource(0)
		for at := someDay; at < someDay+20*day; at += hour {
			require.True(t, src.refresh(at))
			j := f.jobAt(tg.node, 0, at)
			works := j.kind == jobTraining && j.busySeconds(at) > 40
			if works {
				require.Len(t, src.groups(), 8)
				full++
			}
			if j.kind != jobTraining || at < j.alloc+j.load {
				require.Empty(t, src.groups())
				empty++
			}
		}
	}
	require.NotZero(t, empty)
	require.NotZero(t, full)
}
