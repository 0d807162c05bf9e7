package main

import (
	"fmt"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// heldGPUs returns the series of some GPUs of a node that a team holds.
func heldGPUs(team string, count int, from, to time.Time) (gpus []pastSeries) {
	for i := range count {
		const format = `DCGM_FI_DEV_GPU_UTIL{job="dcgm",UUID="%s%d",gpu="%[2]d",Hostname=%[1]q,namespace=%[1]q,pod="p"}`
		gpus = append(gpus, pastSeries{fmt.Sprintf(format, team, i), from, to})
	}
	return gpus
}

func billedSeconds(team string) string {
	const format = `sum(sum_over_time(varve:ledger_team_seconds{team=%q, state=~"busy|idle"}[2h]))`
	return fmt.Sprintf(format, team)
}

// The selectors could match the model's inputs, and the first removes up, which the model reads.
func TestUnrelatedDeletionDoesNotHoldBackABacklog(t *testing.T) {
	t.Parallel()
	for _, state := range []string{"pending", "completed"} {
		t.Run(state, func(t *testing.T) {
			t.Parallel()
			s := newSimulation(t, 0, gpuModelFlags...)
			from := s.now.Add(-3 * time.Hour)
			to := from.Add(2 * time.Hour)
			s.sendSeries(append(heldGPUs("early", 1, from, to), pastSeries{`up{job="web"}`, from, to},
				pastSeries{`http_requests_total{job="web"}`, from, to})...)
			s.settle()
			for _, match := range []string{`{job="web"}`, `DCGM_FI_DEV_GPU_UTIL{Hostname="typo"}`} {
				s.deleteMatching(match)
			}
			if state == "completed" {
				s.compactFully()
			}
			s.sendSeries(heldGPUs("late", 4, from, to)...)
			s.settle()
			require.NotContains(t, s.doctor(), "may lack")
			// The new results are exempt from the deletion, and compaction must not extend that to the deleted samples.
			for _, next := range []func(){func() {}, func() { s.compactFor(2 * day) }, s.compactFully} {
				next()
				require.Equal(t, fmt.Sprint(8*3600), s.values(billedSeconds("late"), to.Add(-time.Minute)))
				require.Empty(t, s.values("http_requests_total", to))
			}
		})
	}
}

// Whatever keeps late samples from being billed, the report, the doctor and the closing of the month say so.
func TestUnbilledSamplesAreExplained(t *testing.T) {
	t.Parallel()
	from := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 1, 0, 0, 0, time.UTC)
	to := from.Add(time.Hour)
	month := from.Format("2006-01")
	const input = `{UUID="early0"}`
	for _, c := range []struct {
		name      string
		isPending bool
		prepare   func(*simulation) (reason string)
	}{
		{name: "pending deletion", isPending: true, prepare: func(s *simulation) string {
			return "can still be canceled (deletion " + s.deleteMatching(input)
		}},
		{name: "deletion of hidden samples", isPending: true, prepare: func(s *simulation) string {
			first := s.deleteMatching(input)
			second := s.deleteMatching(`{Hostname="early", job="dcgm"}`)
			s.mustAdmin("undo", url.Values{"id": {first}})
			return "can still be canceled (deletion " + second
		}},
		{name: "final deletion", prepare: func(s *simulation) string {
			id := s.deleteMatching(input)
			s.compactFully()
			return "were deleted (deletion " + id
		}},
		{name: "deletion of only the targets", prepare: func(s *simulation) string {
			id := s.deleteMatching("up")
			s.compactFully()
			return "were deleted (deletion " + id
		}},
		{name: "other settings", prepare: func(s *simulation) string {
			s.serveFlags = append(slices.Clip(s.serveFlags), "--gpu.team-labels=owner,namespace")
			s.restart()
			return "other sources or settings"
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			prices := writeConfig(t, "- {from: 2000-01-01, price: 1}")
			s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)...)
			s.importSeries(append(heldGPUs("early", 2, from, to), pastSeries{`up{job="dcgm"}`, from, to})...)
			s.settle()
			reason := c.prepare(s)
			s.importSeries(heldGPUs("late", 1, from, to)...)
			if !c.isPending {
				s.settle()
			}
			report := func(month string) string {
				return s.post("/api/v1/capacity", url.Values{"range": {month}}, nil).Body.String()
			}
			require.Contains(t, report(month), reason)
			require.NotContains(t, report(month), "early0", "only admins learn what was deleted")
			require.NotContains(t, report(from.AddDate(0, 1, 0).Format("2006-01")), reason)
			require.Contains(t, s.doctor(), reason)

			if c.isPending {
				_, err := s.client("billing", "close", month)
				require.ErrorContains(t, err, reason)
				s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(s.logged("deletion")[0].ID)}})
			} else {
				s.setTime(s.now.Add(60 * day)) // The doctor forgets sooner than reports.
				receipt := s.post("/api/v1/admin/billing/close", url.Values{"month": {month}}, nil)
				require.Contains(t, receipt.Body.String(), reason)
				require.Contains(t, receipt.Body.String(), `"success"`)
				_, err := s.client("billing", "reopen", month)
				require.NoError(t, err)
				_, err = s.replay("backfill", "", from.Truncate(day), from.Truncate(day).Add(day), "--gpu", "--replace")
				require.NoError(t, err)
			}
			s.settle()
			require.Equal(t, "3600", s.values(billedSeconds("late"), to.Add(-time.Minute)))
			require.NotContains(t, report(month), reason)
		})
	}
}

// DCGM 4.6 sends percent under the name of a ratio.
func TestPercentUnderARatiosNameIsBilled(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, gpuModelFlags...)
	from := s.now.Add(-time.Hour)
	var req prompb.WriteRequest
	for team, percent := range map[string]float64{"busy": 90, "idle": 2, "idler": 1} {
		ts := prompb.TimeSeries{Labels: prompb.FromLabels(labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_UTIL_RATIO",
			"Hostname", "n1", "UUID", team, "namespace", team, "pod", "p"), nil)}
		for at := from; at.Before(from.Add(20 * time.Minute)); at = at.Add(time.Minute) {
			ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: at.UnixMilli(), Value: percent})
		}
		req.Timeseries = append(req.Timeseries, ts)
	}
	body, err := req.Marshal()
	require.NoError(t, err)
	require.Less(t, s.postWrite(body).Code, 300)
	s.settle()
	last := from.Add(19 * time.Minute)
	for _, team := range []string{"busy", "idle", "idler"} {
		require.Equal(t, "1200", s.values(billedSeconds(team), last), team)
	}
	require.Empty(t, s.values("max_over_time(varve:gpu_utilization_ratio[1h])", last))
	require.Equal(t, "90", s.values(`DCGM_FI_DEV_GPU_UTIL{UUID="busy"}`, last))
	require.Equal(t, "2", s.values(`avg_over_time(DCGM_FI_DEV_GPU_UTIL{UUID="idle"}[1h])`, last))
	require.Equal(t, "90", s.values(`DCGM_FI_DEV_GPU_UTIL_RATIO{UUID="busy"}`, last))
}
