package site

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestConventionsChangeOnlyLabels(t *testing.T) {
	// summarize returns each series' metric and the sums of its samples, without its labels.
	summarize := func(s *Site) (lines []string) {
		for series := range s.Scrape {
			metric := series.Labels.Get("__name__")
			if strings.HasSuffix(metric, "_labels") {
				continue
			}
			var times, values int64
			for _, replica := range series.Replicas {
				for i := range replica.Times {
					times += replica.Times[i]
					values += replica.Values[i]
				}
			}
			lines = append(lines, fmt.Sprint(metric, times, values))
		}
		slices.Sort(lines)
		return lines
	}
	for _, scheduler := range []Scheduler{Kubernetes, Slurm} {
		t.Run(string(scheduler), func(t *testing.T) {
			cfg := testConfig(scheduler)
			cfg.To = cfg.From.AddDate(0, 0, 1)
			plain := newSite(t, cfg)
			cfg.Conventions = Conventions{
				ExternalLabel: "site", SharesNames: true, TeamLabel: OnBoth,
				ExporterNodes: Spelling{IsUpperCase: true}, SchedulerNodes: Spelling{HasDomain: true},
			}
			renamed := newSite(t, cfg)
			require.Equal(t, plain.Bills(), renamed.Bills())
			require.Equal(t, plain.Failures(), renamed.Failures())
			require.Equal(t, summarize(plain), summarize(renamed))
		})
	}
}

// Equal names test something only if the jobs run at the same time, and for different teams.
func TestClustersShareNamesAllMonth(t *testing.T) {
	for _, sharesNames := range []bool{false, true} {
		cfg := testConfig(Kubernetes)
		cfg.To = cfg.From.AddDate(0, 1, 0)
		cfg.Conventions = Conventions{SharesNames: sharesNames, TeamLabel: OnPod}
		cfg.Cluster = 1
		a := newSite(t, cfg)
		cfg.Cluster, cfg.Seed = 2, 2
		b := newSite(t, cfg)

		lastJobs := a.jobs[len(a.jobs)-100:]
		clashes := 0
		for _, j := range lastJobs {
			if slices.ContainsFunc(b.jobs, func(other *job) bool {
				return j.Overlaps(other.Span) && j.team != other.team &&
					slices.Equal(a.podLabels(j, j.parts[0].node), b.podLabels(other, other.parts[0].node))
			}) {
				clashes++
			}
		}
		if sharesNames {
			require.Greater(t, clashes, 20)
		} else {
			require.Zero(t, clashes)
		}
	}
}
