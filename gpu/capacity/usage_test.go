package capacity

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// gauge gives a reading by the minute.
type gauge func(minute int) float64

func steady(v float64) gauge { return func(int) float64 { return v } }

// burst is high for some minutes after the first half hour.
func burst(low, high float64, minutes int) gauge {
	return func(m int) float64 {
		if m > 30 && m <= 30+minutes {
			return high
		}
		return low
	}
}

func TestEfficiency(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	gpus := 0
	// run adds two hours of a GPU with a size in MiB.
	run := func(labels string, size float64, used gauge, readings map[string]gauge) {
		readings["DEV_FB_USED"] = used
		readings["DEV_GPU_TEMP"] = steady(50)
		readings["DEV_FB_FREE"] = func(m int) float64 { return size - used(m) }
		gpus++
		if !strings.Contains(labels, "UUID") {
			labels += fmt.Sprint(" UUID=GPU-", gpus)
		}
		for name, read := range readings {
			pairs := strings.Fields("DCGM_FI_" + name + " " + strings.ReplaceAll(labels, "=", " "))
			for m := range 121 {
				s.add(monday.Add(time.Duration(m)*time.Minute), read(m), pairs...)
			}
		}
	}
	util := func(g gauge) map[string]gauge { return map[string]gauge{"DEV_GPU_UTIL": g} }
	const h100, size = "modelName=H100 namespace=b pod=", 81008
	// A MIG profile such as 2g.20gb has two of a GPU's seven compute slices, and 20 GB. "sparse" needs two slices for
	// its SM activity, which overrides utilization, and "spike" needs 40 GB for its peak. "snug" fills its instance.
	small := steady(1536)
	run("modelName=H100 namespace=a pod=small", size, small, util(steady(6)))
	run("modelName=H100 namespace=a pod=sparse", size, steady(2048), map[string]gauge{
		"DEV_GPU_UTIL": steady(90), "PROF_SM_ACTIVE": steady(0.2), "PROF_PIPE_TENSOR_ACTIVE": steady(0.1),
	})
	run(h100+"brief", size, small, util(burst(6, 100, 3)))
	run(h100+"spike", size, burst(1536, 20_000, 1), util(steady(6)))
	run(h100+"serve-7d9f8b6c5d-x2k4b", size, small, util(steady(3)))
	run(h100+"serve-7d9f8b6c5d-b5b7k", size, small, util(steady(3)))
	run("modelName=H200 namespace=b pod=large", 143_771, steady(12_000), util(steady(6)))
	run("modelName=A30 namespace=b pod=old", 24_576, small, util(steady(15)))
	for pod, activity := range map[string]float64{"roomy": 0.2, "snug": 0.9} {
		run(h100+pod+" UUID=GPU-mig GPU_I_PROFILE=3g.40gb GPU_I_ID="+pod, 40_192, steady(10_240*activity),
			map[string]gauge{"PROF_GR_ENGINE_ACTIVE": steady(activity), "PROF_PIPE_TENSOR_ACTIVE": steady(activity / 2)})
	}
	// None of these fits a smaller profile. "batch" is at 100% whenever it is busy, "full" needs the memory once, and
	// "unused" never computes. "stuck" has an SM activity of 0, so its utilization counts. "video" needs the decoder,
	// an L40S has no MIG, the two workers are one job, and the last GPU is time-sliced.
	run(h100+"batch", size, small, util(burst(0, 100, 4)))
	run(h100+"full", size, burst(1536, 70_000, 1), util(steady(6)))
	run(h100+"unused", size, small, util(steady(0)))
	run(h100+"stuck", size, small, map[string]gauge{"DEV_GPU_UTIL": steady(90), "PROF_SM_ACTIVE": steady(0)})
	run(h100+"video", size, small, map[string]gauge{"DEV_GPU_UTIL": steady(6), "DEV_DEC_UTIL": steady(90)})
	run("modelName=L40S namespace=b pod=plain", 46_068, small, util(steady(6)))
	for i := range 2 {
		run(fmt.Sprint(h100, "train-worker-", i), size, small, util(steady(6)))
		run(fmt.Sprint("UUID=GPU-sliced ", h100, "slice", i), size, small, util(steady(6)))
	}
	end := monday.Add(2 * time.Hour)
	s.record(monday, end, time.Minute)
	report := s.report("price=3.5", end)

	// Ranges are rounded to whole local hours. At UTC+5:45, one ends after the first 15 minutes.
	// That is fewer than minOversized (30) steps. The two replicas of "serve" must not add up to 30.
	assert.Empty(t, s.report("end=2026-03-30T00:15:00Z&timezone=Asia/Kathmandu", end).records("oversized"),
		"15 minutes say too little, however many replicas there are")
	// Two hours of a GPU cost 7.00, so each freed slice saves 1.00, or 1.75 on an A30, which has four. "brief" fits in
	// 117 of its 120 minutes, and "serve" has two replicas. A workload may fill 80% of a profile.
	// It may need more compute for maxCramped (5%) of its busy time: "brief" has 3 of 120 minutes, "batch" 4 of 4.
	// "roomy" uses 0.2 of three slices, so it fits one and frees two.
	fits := map[string]string{}
	for _, row := range report.records("oversized") {
		fits[row.Text("workload")] = fmt.Sprintf("%s %s %.2f", row["held"], row["fits"], row["saving"])
	}
	assert.Equal(t, map[string]string{
		"small": "7g.80gb 1g.10gb 6.00", "sparse": "7g.80gb 2g.20gb 5.00", "brief": "7g.80gb 1g.10gb 5.85",
		"spike": "7g.80gb 3g.40gb 4.00", "serve": "7g.80gb 1g.10gb 12.00", "large": "7g.141gb 1g.18gb 6.00",
		"old": "4g.24gb 1g.6gb 5.25", "roomy": "3g.40gb 1g.10gb 2.00",
	}, fits)
	// The sum of the savings above.
	assert.Equal(t, "46.10 EUR", report.Findings[len(report.Findings)-1].Answer)

	figures := map[string]string{}
	for _, row := range append(report.records("teams"), report.records("workloads")...) {
		for _, id := range []string{"utilization", "smActivity", "tensorActivity", "peakMemory"} {
			figures[row.Text("team")+"/"+row.Text("workload")] += " " + formatCell(row[id])
		}
	}
	// Team a averages 6% and 90%, and only "sparse" has its other two readings. Memory is in GiB, and is unknown for a
	// pod on a time-sliced GPU.
	require.Subset(t, figures, map[string]string{
		"a/": " 0.48 0.20 0.10 2", "a/small": " 0.06 - - 1.5", "b/roomy": " 0.20 - 0.10 2", "b/slice0": " 0.06 - - -",
	})
}
