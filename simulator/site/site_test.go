package site

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"
)

func testConfig(scheduler Scheduler) Config {
	from := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	return Config{
		Seed: 1, Scheduler: scheduler, Nodes: 4, From: from, To: from.AddDate(0, 0, 2), Operations: Operations(scheduler),
	}
}

func newSite(t *testing.T, cfg Config) *Site {
	s, err := New(cfg)
	require.NoError(t, err)
	return s
}

func TestSeedDeterminesSamples(t *testing.T) {
	scrape := func(seed uint64) []*Series {
		cfg := testConfig(Slurm)
		cfg.Seed = seed
		return slices.Collect(newSite(t, cfg).Scrape)
	}
	first := scrape(1)
	require.True(t, slices.EqualFunc(first, scrape(1), isSameSeries))
	require.False(t, slices.EqualFunc(first, scrape(2), isSameSeries))
}

func isSameSeries(a, b *Series) bool {
	return a.Labels.String() == b.Labels.String() && reflect.DeepEqual(a.Replicas, b.Replicas)
}

func TestReusedPagesAreCurrent(t *testing.T) {
	for _, scheduler := range []Scheduler{Kubernetes, Slurm} {
		training, divided := testConfig(scheduler), testConfig(scheduler)
		training.Training = true
		divided.Monitoring = Monitoring{MIG: true, Outages: true}
		divided.TeamLabel = OnNamespace
		for name, cfg := range map[string]Config{"training": training, "MIG and outages": divided} {
			t.Run(string(scheduler)+"/"+name, func(t *testing.T) {
				scrape := func(reuses bool) (all []*Series) {
					rng := random{rand.New(rand.NewPCG(1, 1))}
					for _, tg := range newSite(t, cfg).targets(rng) {
						if !reuses {
							tg.version = everChanging
						}
						all = append(all, tg.scrape(rng)...)
					}
					return all
				}
				require.True(t, slices.EqualFunc(scrape(true), scrape(false), isSameSeries))
			})
		}
	}
}

// If every source works, the metrics show just what the teams owe. Otherwise that lies within the charges' bounds.
func TestChargesBoundBills(t *testing.T) {
	for name, m := range map[string]Monitoring{
		"complete": {MIG: true},
		"gaps":     {MIG: true, LacksExporters: true, Outages: true},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := testConfig(Kubernetes)
			cfg.Operations = []Operation{Crash, GPUFailure, UpgradeByDrain}
			cfg.Monitoring = m
			s := newSite(t, cfg)
			var least, most, owed float64
			for _, c := range s.Charges() {
				least += c.Least
				most += c.Most
			}
			for _, bill := range s.Bills() {
				owed += bill.Hours
			}
			const rounding = 0.001
			require.Less(t, least, owed*(1+rounding))
			require.Greater(t, most, owed*(1-rounding))
			require.Equal(t, m.Outages, most > least*(1+rounding))
		})
	}
}

func TestReplicasScrapeIndependently(t *testing.T) {
	tg := target{life: Span{0, 24 * hour}, version: everChanging, expose: func(p *page, _ int64) bool {
		p.add("metric", 1)
		return true
	}}
	scraped := tg.scrape(random{rand.New(rand.NewPCG(1, 1))})
	metric, up := scraped[0], scraped[1]
	require.NotEqual(t, up.Replicas[0].Times[0], up.Replicas[1].Times[0])

	var failed [Replicas][]int
	for replica, ups := range up.Replicas {
		for i, at := range ups.Times {
			if ups.At(i) != 0 {
				continue
			}
			failed[replica] = append(failed[replica], i)
			next, _ := slices.BinarySearch(metric.Replicas[replica].Times, at+1)
			require.True(t, value.IsStaleNaN(metric.Replicas[replica].At(next-1)))
		}
		require.NotEmpty(t, failed[replica])
	}
	require.NotEqual(t, failed[0], failed[1])
}

// The truth is fair only if the metrics suffice to find it. Without failures, a team owes all that the scheduler lists.
func TestSchedulerShowsWhatTeamsOwe(t *testing.T) {
	// hours integrates a series from its first sample to its last stale marker.
	hours := func(series *Series) float64 {
		a := series.Replicas[0]
		if a.Len() == 0 {
			return 0
		}
		return a.At(0) * Span{a.Times[0], a.Times[a.Len()-1]}.hours()
	}
	for _, scheduler := range []Scheduler{Kubernetes, Slurm} {
		t.Run(string(scheduler), func(t *testing.T) {
			cfg := testConfig(scheduler)
			cfg.Operations = []Operation{UpgradeByDrain, Autoscaling, ExporterRestart}
			s := newSite(t, cfg)
			held := map[string]float64{}
			ofJobs := map[string]float64{}
			for series := range s.Scrape { // Metrics come in alphabetical order.
				switch label := series.Labels.Get; label("__name__") {
				case "kube_pod_container_resource_requests":
					held[label("namespace")] += hours(series)
				case "slurm_job_gpus":
					ofJobs[label("job_id")] += hours(series)
				case "slurm_job_info":
					held[label("account")] += ofJobs[label("job_id")]
				}
			}
			require.Len(t, s.Bills(), 3)
			for team, bill := range s.Bills() {
				require.InEpsilon(t, bill.Hours, held[team], 0.005, team)
			}
		})
	}
}

func TestOptionalMetrics(t *testing.T) {
	type seen struct{ jobLabels, scheduler, targetLabels, claims bool }
	for _, c := range []struct {
		name   string
		change func(*Config)
		want   seen
	}{
		{"nothing", func(*Config) {}, seen{jobLabels: true, scheduler: true}},
		{"prolog", func(c *Config) { c.WithoutProlog = true }, seen{scheduler: true}},
		{"scheduler", func(c *Config) { c.WithoutSchedulerMetrics = true }, seen{jobLabels: true}},
		{"target labels", func(c *Config) { c.TargetLabels = true },
			seen{jobLabels: true, scheduler: true, targetLabels: true}},
		{"DRA", func(c *Config) {
			*c = testConfig(Kubernetes)
			c.DRA = true
		}, seen{claims: true}},
	} {
		cfg := testConfig(Slurm)
		c.change(&cfg)
		s, err := New(cfg)
		require.NoError(t, err)
		var got seen
		for series := range s.Scrape {
			metric := series.Labels.Get("__name__")
			got.jobLabels = got.jobLabels || series.Labels.Has("hpc_job")
			got.scheduler = got.scheduler || strings.HasPrefix(metric, "slurm_")
			got.targetLabels = got.targetLabels || series.Labels.Has("team")
			got.claims = got.claims || metric == "kube_pod_resourceclaim_info"
		}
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
