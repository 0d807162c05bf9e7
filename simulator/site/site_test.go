package site

import (
	"hash/fnv"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func testConfig(scheduler Scheduler) Config {
	from := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	return Config{
		Seed: 1, Scheduler: scheduler, Nodes: 4, From: from, To: from.AddDate(0, 0, 2), Operations: Operations(scheduler),
	}
}

type appenderFunc func(ls series.LabelBytes, t int64, v float64)

func (f appenderFunc) Sample(ls series.LabelBytes, t int64, v float64) { f(ls, t, v) }

func TestSeedDeterminesSamples(t *testing.T) {
	digest := func(seed uint64) (sum uint64) {
		cfg := testConfig(Slurm)
		cfg.Seed = seed
		s, err := New(cfg)
		require.NoError(t, err)
		s.Scrape(appenderFunc(func(ls series.LabelBytes, at int64, v float64) {
			h := fnv.New64a()
			h.Write(ls)
			sum = 31*sum + h.Sum64() + uint64(at) + math.Float64bits(v)
		}))
		return sum
	}
	first := digest(1)
	require.Equal(t, first, digest(1))
	require.NotEqual(t, first, digest(2))
}

// The truth is fair only if the metrics suffice to find it. Here, a team owes for each request of a running pod.
func TestSchedulerShowsWhatTeamsOwe(t *testing.T) {
	s, err := New(testConfig(Kubernetes))
	require.NoError(t, err)
	requested := map[string]float64{}
	s.Scrape(appenderFunc(func(ls series.LabelBytes, _ int64, v float64) {
		if string(ls.Get("__name__")) == "kube_pod_container_resource_requests" && !value.IsStaleNaN(v) {
			requested[string(ls.Get("namespace"))] += v / 60
		}
	}))
	owed := s.GPUHours()
	require.Len(t, owed, 3)
	for team, hours := range owed {
		require.InEpsilon(t, hours, requested[team], 0.005, team)
	}
}

// Under Slurm, the list of jobs suffices, although it is older than its scrape.
func TestJobListShowsWhatTeamsOwe(t *testing.T) {
	s, err := New(testConfig(Slurm))
	require.NoError(t, err)
	accounts := map[string]string{}
	held := map[string]float64{}
	var listAge int64
	s.Scrape(appenderFunc(func(ls series.LabelBytes, at int64, v float64) {
		if value.IsStaleNaN(v) {
			return
		}
		id := string(ls.Get("job_id"))
		switch string(ls.Get("__name__")) {
		case "slurm_job_list_timestamp_seconds":
			listAge = at - int64(v)*second
		case "slurm_job_info":
			accounts[id] = string(ls.Get("account"))
		case "slurm_job_gpus":
			held[accounts[id]] += v / 60
		}
	}))
	require.Greater(t, listAge, second)
	require.Len(t, held, 3)
	for team, hours := range s.GPUHours() {
		require.InEpsilon(t, hours, held[team], 0.005, team)
	}
}

func TestOmittedMetrics(t *testing.T) {
	type seen struct{ jobLabels, scheduler bool }
	for _, c := range []struct {
		name   string
		change func(*Config)
		want   seen
	}{
		{"nothing", func(*Config) {}, seen{jobLabels: true, scheduler: true}},
		{"prolog", func(c *Config) { c.WithoutProlog = true }, seen{scheduler: true}},
		{"scheduler", func(c *Config) { c.WithoutSchedulerMetrics = true }, seen{jobLabels: true}},
	} {
		cfg := testConfig(Slurm)
		c.change(&cfg)
		s, err := New(cfg)
		require.NoError(t, err)
		var got seen
		s.Scrape(appenderFunc(func(ls series.LabelBytes, _ int64, _ float64) {
			got.jobLabels = got.jobLabels || len(ls.Get("hpc_job")) > 0
			got.scheduler = got.scheduler || strings.HasPrefix(string(ls.Get("__name__")), "slurm_")
		}))
		require.Equal(t, c.want, got, c.name)
	}
}

func TestNoGPUHasTwoJobs(t *testing.T) {
	for _, scheduler := range []Scheduler{Kubernetes, Slurm} {
		cfg := testConfig(scheduler)
		cfg.To = cfg.From.AddDate(0, 1, 0)
		s, err := New(cfg)
		require.NoError(t, err)
		for _, n := range s.nodes {
			for _, jobs := range n.jobs {
				freeFrom := n.life.From
				for _, j := range jobs {
					require.GreaterOrEqual(t, j.From, freeFrom, "%s, job %d", scheduler, j.id)
					freeFrom = j.To
				}
				require.LessOrEqual(t, freeFrom, n.life.To, "%s, %s", scheduler, n.name)
			}
		}
	}
}

func TestInvalidConfig(t *testing.T) {
	for want, change := range map[string]func(*Config){
		`unknown scheduler "lsf"`:                  func(c *Config) { c.Scheduler = "lsf" },
		"kubernetes has no prolog":                 func(c *Config) { c.WithoutProlog = true },
		"site needs nodes and time":                func(c *Config) { c.To = c.From },
		`kubernetes has no operation "suspension"`: func(c *Config) { c.Operations = []Operation{Suspension} },
	} {
		cfg := testConfig(Kubernetes)
		change(&cfg)
		_, err := New(cfg)
		require.ErrorContains(t, err, want)
	}
}
