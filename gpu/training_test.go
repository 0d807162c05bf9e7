package gpu_test

import (
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/run"
)

// trainingLoop uses the example on a simulated clock, and prints a scrape and a form feed for each minute. It starts
// for ten minutes, saves in minute 30, fails to save in minute 40, and hangs after minute 60.
const trainingLoop = `
import contextlib, http.client, socket, types
import metrics

def work(metric, fails=False):
    metrics.time = types.SimpleNamespace(monotonic=iter([0, 60]).__next__)
    with contextlib.suppress(OSError), metrics.timed(metric):
        if fails:
            raise OSError("disk full")

other_job = socket.create_server(("127.0.0.1", 0))
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
metrics.serve([other_job.getsockname()[1], port], "127.0.0.1")

step = 9000
for minute in range(111):
    if minute in (30, 40):
        work(metrics.CHECKPOINT, fails=minute == 40)
    elif 10 <= minute <= 60:
        work(metrics.STEP)
        step += 1
        metrics.GLOBAL_STEP.set(step)
    scrape = http.client.HTTPConnection("127.0.0.1", port)
    scrape.request("GET", "/metrics")
    print(scrape.getresponse().read().decode(), end="\f")
`

func TestTrainingExample(t *testing.T) {
	t.Parallel()
	const python = "/usr/bin/python3" // Another one on the PATH would not see Debian's packages.
	if err := exec.Command(python, "-c", "import prometheus_client").Run(); err != nil {
		require.Empty(t, os.Getenv("VARVE_TOOLS_REQUIRED"), "python3-prometheus-client is missing")
		t.Skip("install python3-prometheus-client to enable this test")
	}
	for _, c := range []struct {
		name, owner, workload string
		env                   []string
		targetLabels          string
	}{
		{name: "Slurm", owner: "7", workload: "7", env: []string{"SLURM_JOB_ID=7"}, targetLabels: `instance="n1:9501"`},
		{name: "Kubernetes", owner: "ml/a", workload: "a", targetLabels: `namespace="ml", pod="a"`},
	} {
		t.Run(c.name, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), python, "-B", "-c", trainingLoop)
			cmd.Env = append([]string{"PYTHONPATH=../deploy/examples/training"}, c.env...)
			out, err := cmd.CombinedOutput()
			require.NoError(t, err, "%s", out)

			db := memDB{}
			for m, page := range strings.Split(string(out), "\f") {
				addTrainingPage(t, db, page, c.targetLabels, m)
			}
			db.Add(t, "gpus n1 0 "+c.owner+" 0:training")
			db.Add(t, "gpus n1 1 ml/neighbor 0:training") // So the node alone does not identify the job.

			o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(gputest.LastMinute))
			minutes := fmt.Sprintf("sum_over_time(%s{workload=%q}[3h]) / 60", run.MetricSeconds, c.workload)
			want := map[string]float64{run.Starting: 10, run.Productive: 50, run.Checkpointing: 1, run.Stalled: 50}
			require.Equal(t, want, o.By(minute(gputest.LastMinute), minutes, "phase"))
			require.Equal(t, "GPUWorkloadStalled:warning=1", o.Alerts())
		})
	}
}

// addTrainingPage adds the training metrics of one scrape. Like Prometheus, it drops labels without a value.
func addTrainingPage(t *testing.T, db memDB, page, targetLabels string, at int) {
	relabel := strings.NewReplacer("{", "{"+targetLabels+",", `slurm_job_id=""`, "")
	for line := range strings.SplitSeq(page, "\n") {
		if !strings.HasPrefix(line, "train_") {
			continue
		}
		series, text, _ := strings.Cut(line, " ")
		v, err := strconv.ParseFloat(text, 64)
		require.NoError(t, err)
		db.Constant(relabel.Replace(series), at, at, v)
	}
	db.DropOverwritten()
}
