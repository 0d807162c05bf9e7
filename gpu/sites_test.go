package gpu_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/pkg/rules"
)

// A checkpoint may lack names that its step would get now, after an upgrade or late samples. They begin with the next
// step, so that the checkpoint's failure goes on.
func TestRestoredStepKeepsItsNames(t *testing.T) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	spec, db := m.Spec(nil, nil), gputest.DB{}
	db.Add(t, "gpus x1,y1 0 - 0:resting", `series 0-4 slurm_node_status{cluster="east", node="x1", status="idle"}`,
		`series 5- slurm_node_status{cluster="east", node="x1", status="drained"}`,
		`series 5- slurm_node_drain_reason_info{cluster="east", node="x1", reason="bad GPU"}`)
	db.Insert(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), db.Query, 0, 10)...)
	db.Add(t, `series 0- slurm_node_status{cluster="west", node="y1", status="idle"}`)
	db.Insert(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), db.Query, 11, 20)...)

	idOf := map[string]string{}
	for _, s := range db.Matrix(rules.Named(failure.MetricRecords)...) {
		idOf[s.Metric.Get("cluster")] = s.Metric.Get("failure")
	}
	require.NotEmpty(t, idOf[""])
	require.Equal(t, map[string]string{"": idOf[""], "east": idOf[""]}, idOf)
}

// Without a query offset, a live step sees no later scrape, and may see only a part of its own.
func TestLiveStepWaitsForCompleteScrape(t *testing.T) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	r := gpu.NewRecorder(m.Spec(nil, nil), gpu.Options{})
	const lastOfPod = 8
	var billed []int
	for now := range 15 {
		db, podSeen := gputest.DB{}, min(lastOfPod, max(0, now-1)) // The pod's samples arrive after the step.
		db.Add(t, "gpus n1 0 - 0:resting", fmt.Sprintf(`series 0-%d kube_node_info{node="n1"}`, now),
			fmt.Sprintf(`series 0-%d kube_pod_status_phase{namespace="ml", pod="a", phase="Running"}`, podSeen),
			fmt.Sprintf(`series 0-%d kube_pod_container_resource_requests{namespace="ml", pod="a", node="n1", `+
				`resource="nvidia_com_gpu"}`, podSeen), "no-stale-markers")
		for _, s := range gputest.Record(t, r, db.Query, now, now) {
			if s.Metric.Get("__name__") == "varve:ledger_gpu_seconds" && s.Metric.Get("team") == "ml" {
				billed = append(billed, now)
			}
		}
	}
	// The scrape of minute 9 lacks the pod, and is complete at minute 10.
	require.Equal(t, []int{0, 1, 2, 3, 4, 5, 6, 7, 8, 9}, billed)
}

// Without stale markers, a pod is deleted. Live evaluation sees only the samples up to its query offset.
func TestBackfillLooksNoFurtherAheadThanLiveSteps(t *testing.T) {
	t.Parallel()
	for _, offset := range []int{0, 30, 60, 300} {
		for _, interval := range []int{30, 100, 240} {
			cfg := gpu.DefaultConfig()
			cfg.Offset = time.Duration(offset) * time.Second
			spec := modelSpec(t, cfg)
			scrapedUntil := func(second int) memDB {
				db, one := memDB{}, func(int) float64 { return 1 }
				scrapeEvery(t, db, `DCGM_FI_DEV_GPU_UTIL{UUID="a", Hostname="n1"}`, interval, second, one)
				scrapeEvery(t, db, `kube_node_info{node="n1"}`, interval, second, one)
				const pod = `namespace="ml", pod="a"}`
				for _, s := range []string{
					`kube_pod_status_phase{phase="Running", `,
					`kube_pod_container_resource_requests{resource="nvidia_com_gpu", node="n1", `,
				} {
					scrapeEvery(t, db, s+pod, interval, min(second, 250), one)
				}
				db.DropStaleMarkers()
				return db
			}
			billedSteps := func(m promql.Matrix) (n int) {
				for _, s := range m {
					if s.Metric.Get("__name__") == "varve:ledger_gpu_seconds" && s.Metric.Get("team") == "ml" {
						n += len(s.Floats)
					}
				}
				return n
			}
			live, r := 0, gpu.NewRecorder(spec, gpu.Options{})
			for now := 1; now <= 12; now++ {
				live += billedSteps(gputest.Record(t, r, scrapedUntil(60*now+offset).Query, now, now))
			}
			backfill := gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), scrapedUntil(1200).Query, 1, 12)
			require.Positive(t, live)
			require.Equal(t, live, billedSteps(backfill), "offset %ds, scrapes every %ds", offset, interval)
		}
	}
}
