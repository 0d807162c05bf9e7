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

// onlyNCCL configures training nodes with only dcgm-exporter and NCCL targets.
func onlyNCCL(c *Config) {
	c.NCCL, c.Failures, c.Inference, c.Video, c.MIG = true, 0, 0, 0, 0
	c.Cooling, c.Training, c.VLLM, c.TargetSeries, c.NoJitter = false, false, false, false, true
}

// trainingAt returns an NCCL target whose job trains throughout [at, at+length].
func trainingAt(t *testing.T, f *Fleet, at, length int64) (*Target, *job) {
	t.Helper()
	for i := range f.targets {
		tg := &f.targets[i]
		if tg.Kind != ncclTarget {
			continue
		}
		j := f.jobAt(tg.node, 0, at)
		if j.kind == jobTraining && at > j.readyAt()+ncclInterval && at+length < j.end {
			return tg, j
		}
	}
	t.Fatal("no sufficiently long training job found")
	return nil, nil
}

func TestNCCLLabels(t *testing.T) {
	f := testFleet(t, onlyNCCL)
	tg, j := trainingAt(t, f, testTime, minute)
	want := "comm_id collective rank slurm_job_id pid n_ranks coll_sn timestamp message_size"
	c := scrapeRange(f, tg, testTime, testTime+15*second)
	require.Len(t, c.order, 3*8)
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		got, sorted := exporterLabelNames(tg, ls), strings.Fields(want)
		slices.Sort(sorted)
		require.Equal(t, sorted, got)
		require.Regexp(t, `^0x[0-9a-f]{14}$`, string(ls.Get("comm_id")))
		require.Regexp(t, `^\d+\.\d\d[MG]B$`, string(ls.Get("message_size")))
		require.Equal(t, strconv.Itoa(j.numGPUs), string(ls.Get("n_ranks")))
		at, err := time.Parse(time.RFC3339, string(ls.Get("timestamp")))
		require.NoError(t, err)
		require.Less(t, at.UnixMilli(), testTime+15*second)
	}
	for name, sets := range labelSets(firstPage(t, f, ncclTarget, testTime)) {
		require.Equal(t, []string{want}, sets, name)
	}
}

func TestNCCLChurn(t *testing.T) {
	f := testFleet(t, onlyNCCL)
	const length = 4 * hour
	tg, j := trainingAt(t, f, testTime, length)
	c := scrapeRange(f, tg, testTime, testTime+length)
	created := map[string]int{} // by rank
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		if string(ls.Get("__name__")) == "nccl_bus_bandwidth_gbs" {
			created[string(ls.Get("rank"))]++
		}
		ps := c.series[k]
		for i, p := range ps[:len(ps)-1] {
			require.Equal(t, ps[0].v, p.v, "%s: value changed at sample %d", ls, i)
		}
		if last := ps[len(ps)-1]; last.t < testTime+length-15*second {
			require.True(t, value.IsStaleNaN(last.v), "%s ends without a stale marker", ls)
		}
	}
	// Ranks dump every 30 s, except during checkpoints.
	busy := j.busySeconds(testTime+length) - j.busySeconds(testTime)
	require.Len(t, created, 8)
	for rank, n := range created {
		require.InDelta(t, busy/30, n, 0.03*busy/30+3, "rank %s", rank)
	}
	perDay := float64(len(c.order)) / 8 * float64(day) / float64(length)
	t.Logf("%.0f new series per rank per day; busy %.1f%% of the time", perDay, 100*busy/seconds(length))
	require.InDelta(t, 3*2880*busy/seconds(length), perDay, 300) // 3 series per dump, 2,880 dumps per day
}

func TestNCCLRanksAgree(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyNCCL(c); c.Nodes = 32 })
	tg, j := trainingAt(t, f, testTime, minute)
	require.Greater(t, j.numUnits, 1, "the job on %s must span several nodes", tg.Name)
	ranks, collectives := map[string]bool{}, map[string]bool{}
	for local := j.firstUnit; local < j.firstUnit+j.numUnits; local++ {
		src := f.target("/nccl/" + f.nodes[local].name + "/metrics").newSource(noReplica)
		require.True(t, src.refresh(testTime))
		for _, g := range src.groups() {
			m := labelName.FindAllString(g.text, -1)
			// All labels but rank (m[2]) and pid (m[4]) describe the collective, and must be equal on every rank.
			ranks[m[2]] = true
			collectives[strings.Join([]string{m[0], m[1], m[3], m[5], m[6], m[7], m[8]}, ",")] = true
			bus, algorithm, duration := g.vals[0], g.vals[1], g.vals[2]
			require.True(t, bus > 5 && bus < 450, "bus bandwidth %v", bus)
			require.True(t, algorithm > 2 && algorithm < 450, "algorithm bandwidth %v", algorithm)
			require.True(t, duration > 10 && duration < 1e6, "duration %v", duration)
		}
	}
	require.Len(t, ranks, j.numGPUs)
	require.Len(t, collectives, 1)
}

func TestNCCLWithoutJob(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyNCCL(c); c.Nodes = 4 })
	empty, full := 0, 0
	for i := range f.targets {
		tg := &f.targets[i]
		if tg.Kind != ncclTarget {
			continue
		}
		src := tg.newSource(0)
		for at := testTime; at < testTime+20*day; at += hour {
			require.True(t, src.refresh(at))
			j := f.jobAt(tg.node, 0, at)
			running := j.kind == jobTraining && j.busySeconds(at) > 40
			if running {
				require.Len(t, src.groups(), 8)
				full++
			}
			if j.kind != jobTraining || at < j.readyAt() {
				require.Empty(t, src.groups())
				empty++
			}
		}
	}
	require.NotZero(t, empty)
	require.NotZero(t, full)
}
