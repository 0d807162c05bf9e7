package e2e

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// slurmStep is the interval of the model and of job-info.sh. A real site has a minute for each.
const slurmStep = 5 * time.Second

// TestSlurm runs jobs on a real Slurm and loses a node. Each job's bill must be within two steps of what sacct has
// recorded, its run must agree with sacct exactly, and the lost node must be the only failure.
func TestSlurm(t *testing.T) {
	skipIfShort(t)
	requireSlurm(t)
	prometheus := toolPath(t, "prometheus-2")
	slurm := startSlurm(t,
		"multinode", "array", "heterogeneous", "suspended", "requeued", "killed", "forger", "lost", "successor", "waiter")
	varve := startVarve(t, t.TempDir(), "--gpu.model", "--rules.poll-interval=200ms",
		fmt.Sprint("--rules.evaluation-interval=", slurmStep), fmt.Sprint("--rules.query-offset=", slurmStep))
	cron := slurm.monitor(prometheus, varve, slurmStep)
	waitResult := func(query string) {
		waitFor(t, query, func() bool { return len(varve.instant(query, time.Now())) > 0 })
	}
	waitResult("count(varve:gpu_info) == 16 and count(slurm_node_status)")

	runSlurmJobs(t, slurm)
	// The last job's end takes a step each to be listed, scraped and recorded.
	waitResult(fmt.Sprint("timestamp(varve:ledger_gpu_seconds) > ", time.Now().Add(3*slurmStep).Unix()))
	assert.Empty(t, cron.log.String(), "messages of job-info.sh")

	const bills = `sum by (team, workload) (sum_over_time(
		varve:ledger_workload_seconds{workload!="", state!~"unhealthy|blocked|unavailable", failure=""}[1h]))`
	billed := valuesByJob(t, varve, bills)
	accounted := slurm.accountedJobs()
	jobs := slices.Sorted(maps.Keys(accounted))
	assert.Equal(t, jobs, slices.Sorted(maps.Keys(billed)))
	var states []string
	for _, name := range jobs {
		job := accounted[name]
		seconds := billed[name] / float64(job.gpus)
		t.Logf("%-18s %d GPUs, sacct %3d s, billed %5.1f s, %s", name, job.gpus, job.seconds, seconds, job.states)
		assert.InDelta(t, job.seconds, seconds, 2*slurmStep.Seconds(), name)
		states = append(states, job.states...)
	}
	//nolint:misspell // Slurm's spelling.
	assert.Subset(t, states, []string{"COMPLETED", "REQUEUED", "CANCELLED", "NODE_FAIL", "FAILED"})
	checkSlurmRuns(t, varve, accounted)

	const records = `max by (node, failure, cause) (max_over_time(varve:ledger_failure_end_timestamp_seconds[1h]))`
	failures := varve.instant(records, time.Now())
	require.Len(t, failures, 1)
	t.Log("failure:", failures[0].Metric)
	require.Equal(t, "n4", failures[0].Metric["node"])

	blamed := varve.instant(`sum_over_time(varve:run_interruptions{failure!=""}[1h])`, time.Now())
	require.Len(t, blamed, 1)
	assert.Equal(t, "lost", blamed[0].Metric["team"])
	assert.Equal(t, failures[0].Metric["failure"], blamed[0].Metric["failure"])
}

// valuesByJob returns the result of a query by account/ID.
func valuesByJob(t *testing.T, varve *server, query string) map[string]float64 {
	values := map[string]float64{}
	for _, s := range varve.instant(query, time.Now()) {
		value, err := strconv.ParseFloat(strings.Trim(string(s.Value[1]), `"`), 64)
		require.NoError(t, err)
		values[s.Metric["team"]+"/"+s.Metric["workload"]] = value
	}
	return values
}

// checkSlurmRuns compares the runs with sacct. They take their times from Slurm, so there is no tolerance.
func checkSlurmRuns(t *testing.T, varve *server, accounted map[string]accountedJob) {
	waits := valuesByJob(t, varve, `sum by (team, workload) (max_over_time(varve:run_attempt_wait_seconds[1h]))`)
	attempts := valuesByJob(t, varve, `count by (team, workload) (max_over_time(varve:run_attempt_wait_seconds[1h]))`)
	ends := valuesByJob(t, varve, `last_over_time(varve:run_end_timestamp_seconds[1h])`)
	interruptions := valuesByJob(t, varve, `sum by (team, workload) (sum_over_time(varve:run_interruptions[1h]))`)
	states := map[string]string{}
	const lastInfo = `topk by (workload) (1, max_over_time(varve:run_info_timestamp_seconds[1h]))`
	for _, s := range varve.instant(lastInfo, time.Now()) {
		states[s.Metric["team"]+"/"+s.Metric["workload"]] = strings.ToUpper(s.Metric["state"])
	}

	for _, name := range slices.Sorted(maps.Keys(accounted)) {
		job := accounted[name]
		t.Logf("%-18s waited %2.0f s, %.0f interruptions, %s", name, waits[name], interruptions[name], states[name])
		assert.Equal(t, job.wait, int(waits[name]), "wait of %s", name)
		assert.Len(t, job.states, int(attempts[name]), "attempts of %s", name)
		assert.Equal(t, job.end, int(ends[name]), "end of %s", name)
		assert.Equal(t, job.states[len(job.states)-1], states[name], "state of %s", name)
		assert.Equal(t, job.interruptions, int(interruptions[name]), "interruptions of %s", name)
		if strings.HasPrefix(name, "waiter/") {
			assert.Greater(t, waits[name], 2*slurmStep.Seconds(), "%s must really have waited", name)
		}
	}
}

// runSlurmJobs runs a job of each kind under an account of that name, and returns when all have ended. n3 has no
// prolog, and n4 is lost.
func runSlurmJobs(t *testing.T, s *slurmCluster) {
	const length = 9 * slurmStep // Half of a bill is well above the tolerance.
	place := func(account, nodes string, gpus int) []string {
		return []string{"--account=" + account, "--nodelist=" + nodes, fmt.Sprint("--gpus=", gpus)}
	}

	lost := s.submit(time.Hour, append(place("lost", "n4", 4), "--no-requeue")...)
	suspended := s.submit(2*length, place("suspended", "n1", 2)...)
	requeued := s.submit(length, place("requeued", "n1", 1)...)
	killed := s.submit(time.Hour, place("killed", "n1", 1)...)
	s.submit(length, append(place("multinode", "n2,n3", 7), "--nodes=2")...)
	// n1 is full until its job is requeued.
	s.enqueue(fmt.Sprintf("sleep %.0f; exit 1", length.Seconds()), place("waiter", "n1", 1)...)
	time.Sleep(length / 2)

	s.run("scontrol", "suspend", suspended)
	s.run("scontrol", "requeue", requeued)
	s.kill("n4")
	s.kill(lost)
	s.waitNode("n4", "down*")
	s.run("scontrol", "update", "JobId="+requeued, "StartTime=now") // It would wait for two minutes.
	s.run("scancel", "--signal=KILL", killed)

	s.submit(length, append(place("array", "n2", 1), "--array=1-3")...)
	s.submit(length, slices.Concat(place("heterogeneous", "n2", 1), []string{":"}, place("heterogeneous", "n3", 2))...)
	record := "\n\n" + s.run("scontrol", "--details", "show", "job", suspended)
	s.submit(length, append(place("forger", "n3", 1),
		"--job-name="+record[:1000], "--comment="+record[:1000], "--constraint=h100", "--batch=h100|"+record)...)
	time.Sleep(4 * slurmStep)

	s.run("scontrol", "resume", suspended)
	s.startNode("n4")
	s.submit(length, place("successor", "n4", 2)...)
	waitFor(t, "all jobs have ended", func() bool { return s.run("squeue", "--noheader") == "" })
	assert.Equal(t, []string{lost}, s.labeledJobs("n4", 0), "the epilog must have been lost")
}

// accountedJob is the sum of a job's attempts.
type accountedJob struct {
	gpus    int
	seconds int // From start to end, so including a suspension.
	states  []string

	wait          int // In seconds.
	end           int // In Unix seconds.
	interruptions int
}

// accountedJobs returns sacct's jobs by account/ID.
func (s *slurmCluster) accountedJobs() map[string]accountedJob {
	out := s.run("sacct", "--allocations", "--duplicates", "--noheader", "--parsable2", "--starttime=now-1hour",
		"--format=Account,JobIDRaw,Submit,Start,End,State,AllocTRES")
	pattern := regexp.MustCompile(`^(\w+)\|(\d+)\|(\d+)\|(\d+)\|(\d+)\|(\w+).*gres/gpu=(\d+).*`)
	jobs := map[string]accountedJob{}
	for line := range strings.Lines(out) {
		var name, state string
		var submit, start, end, gpus int
		fields := pattern.ReplaceAllString(line, "$1/$2 $3 $4 $5 $6 $7")
		_, err := fmt.Sscan(fields, &name, &submit, &start, &end, &state, &gpus)
		require.NoError(s.t, err, line)
		job := jobs[name]
		job.gpus = gpus
		job.seconds += end - start
		job.states = append(job.states, state)
		job.wait += start - submit
		job.end = end
		if state == "REQUEUED" || state == "NODE_FAIL" {
			job.interruptions++
		}
		jobs[name] = job
	}
	return jobs
}
