package e2e

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// These must agree with testdata/slurm.
const (
	slurmNodes             = "n1 n2 n3 n4"
	slurmGPUsPerNode       = 4
	slurmNodeWithoutProlog = "n3"
)

// slurmCluster is a real Slurm with fake GPUs. It has namespaces of its own, because slurmdbd listens on all addresses,
// and jobs outlive slurmd.
type slurmCluster struct {
	t        *testing.T
	dir      string
	examples string   // The directory of Varve's scripts.
	enter    []string // The arguments with which nsenter runs a command in the cluster.
}

// requireSlurm skips the test if Slurm cannot run, or fails it if VARVE_SLURM_REQUIRED is set.
func requireSlurm(t *testing.T) {
	giveUp := t.Skipf
	if os.Getenv("VARVE_SLURM_REQUIRED") != "" {
		giveUp = t.Fatalf
	}
	for _, program := range []string{"slurmctld", "slurmd", "slurmdbd", "sbatch", "munged", "mariadbd", "ip"} {
		if _, err := exec.LookPath(program); err != nil {
			giveUp("%s is missing: see CONTRIBUTING.md", program)
		}
	}
	if out, err := exec.Command("unshare", "--net", "true").CombinedOutput(); err != nil {
		giveUp("cannot create a namespace (requires root): %v: %s", err, out)
	}
}

// startSlurm starts a cluster, and waits until its nodes are idle.
func startSlurm(t *testing.T, accounts ...string) *slurmCluster {
	examples, err := filepath.Abs("../deploy/examples/slurm")
	require.NoError(t, err)
	s := &slurmCluster{t: t, dir: t.TempDir(), examples: examples}
	paths := strings.NewReplacer("@DIR@", s.dir, "@EXAMPLES@", examples)
	for name, mode := range map[string]os.FileMode{
		"slurm.conf": 0o600, "slurmdbd.conf": 0o600, "gres.conf": 0o600, "prolog.sh": 0o700,
	} {
		template, err := os.ReadFile(filepath.Join("testdata/slurm", name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(s.path(name), []byte(paths.Replace(string(template))), mode))
	}
	for gpu := range slurmGPUsPerNode {
		require.NoError(t, os.Symlink(os.DevNull, s.path(fmt.Sprint("gpu", gpu))))
	}
	require.NoError(t, os.WriteFile(s.path("munge.key"), []byte(rand.Text()+rand.Text()), 0o600))
	require.NoError(t, os.Mkdir(s.path("db"), 0o700))

	s.createNamespaces()
	s.start("munged", "--foreground", "--force", "--socket="+s.path("munge.sock"), "--key-file="+s.path("munge.key"),
		"--pid-file="+s.path("munge.pid"), "--seed-file="+s.path("munge.seed"))
	s.start("mariadbd", "--no-defaults", "--user=root", "--skip-grant-tables", "--datadir="+s.path("db"),
		"--socket="+s.path("db.sock")).waitLog("ready for connections")
	s.start("slurmdbd", "-D").waitLog("started")
	s.run("sacctmgr", "--immediate", "add", "cluster", "test")
	// slurmctld 22.05 can crash if accounts are added in quick succession while it runs.
	for _, account := range accounts {
		s.run("sacctmgr", "--immediate", "add", "account", account)
		s.run("sacctmgr", "--immediate", "add", "user", "root", "account="+account)
	}
	s.start("slurmctld", "-D").waitLog("Running as primary")
	for node := range strings.FieldsSeq(slurmNodes) {
		s.startNode(node)
	}
	return s
}

func (s *slurmCluster) path(name string) string { return filepath.Join(s.dir, name) }

// createNamespaces starts the cluster's init process, with which all others end.
func (s *slurmCluster) createNamespaces() {
	// getaddrinfo returns no IPv4 address on a host that has only 127.0.0.1.
	const script = `ip link set lo up; ip address add 127.0.0.2/8 dev lo; hostname localhost; echo ready
		sleep infinity & wait`
	p := startProcess(s.t, "unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", script)
	p.waitLog("ready")
	pid := strconv.Itoa(p.cmd.Process.Pid)
	s.enter = []string{
		"--target=" + pid, "--net", "--uts", "--mount", "--pid=/proc/" + pid + "/ns/pid_for_children",
		"env", "SLURM_CONF=" + s.path("slurm.conf"), "SLURM_TIME_FORMAT=%s",
	}
	// The cleanup of a daemon kills only nsenter, and then waits for the daemon. So this must come first.
	context.AfterFunc(s.t.Context(), p.kill)
}

func (s *slurmCluster) start(args ...string) *process {
	p := startProcess(s.t, "nsenter", slices.Concat(s.enter, args)...)
	p.name = args[0]
	return p
}

// run returns the output of a command that must succeed.
func (s *slurmCluster) run(args ...string) string {
	s.t.Helper()
	out, err := exec.Command("nsenter", slices.Concat(s.enter, args)...).CombinedOutput()
	require.NoError(s.t, err, "%s: %s", args, out)
	return strings.TrimSpace(string(out))
}

func (s *slurmCluster) startNode(node string) {
	s.start("slurmd", "-D", "-N", node)
	s.waitNode(node, "idle")
}

func (s *slurmCluster) waitNode(node, state string) {
	waitFor(s.t, node+" is "+state, func() bool {
		return s.run("sinfo", "--noheader", "--Node", "--nodes="+node, "--format=%T") == state
	})
}

// enqueue submits a job, and returns its ID.
func (s *slurmCluster) enqueue(script string, options ...string) string {
	return s.run(slices.Concat([]string{"sbatch", "--parsable", "--chdir=" + s.dir, "--wrap=" + script}, options)...)
}

// submit starts a job that sleeps, and returns its ID once it runs. The job writes the PID of its slurmstepd to ID.pid.
func (s *slurmCluster) submit(length time.Duration, options ...string) string {
	script := fmt.Sprintf("echo $PPID >$SLURM_JOB_ID.pid; sleep %.0f", length.Seconds())
	id := s.enqueue(script, options...)
	waitFor(s.t, "job "+id+" runs", func() bool {
		_, err := os.Stat(s.path(id + ".pid"))
		return err == nil
	})
	return id
}

// kill sends SIGKILL to a node's slurmd or a job's slurmstepd.
func (s *slurmCluster) kill(nodeOrJob string) {
	s.run("sh", "-c", `kill -KILL $(cat "$0")`, s.path(nodeOrJob+".pid"))
}

// labeledJobs returns the jobs that the prolog has recorded for a GPU.
func (s *slurmCluster) labeledJobs(node string, gpu int) []string {
	content, _ := os.ReadFile(s.path(fmt.Sprintf("jobs-%s/%d", node, gpu))) // There is none until the first job.
	return strings.Fields(string(content))
}

// exposeGPUs is a node's dcgm-exporter. A GPU works while it has a label, and always on the node without a prolog.
func (s *slurmCluster) exposeGPUs(w io.Writer, node string) {
	for gpu := range slurmGPUsPerNode {
		jobs := s.labeledJobs(node, gpu)
		utilization, watts := 0, 70
		if len(jobs) > 0 || node == slurmNodeWithoutProlog {
			utilization, watts = 90, 550
		}
		if len(jobs) == 0 {
			jobs = []string{""}
		}
		for _, job := range jobs {
			labels := fmt.Sprintf(`{UUID="GPU-%s-%d",gpu="%[2]d",Hostname=%[1]q,modelName="H100",hpc_job=%[3]q}`, node, gpu, job)
			fmt.Fprintf(w, "DCGM_FI_DEV_GPU_UTIL%s %d\n", labels, utilization)
			fmt.Fprintf(w, "DCGM_FI_DEV_POWER_USAGE%s %d\n", labels, watts+time.Now().Second()%7)
		}
	}
}

// monitor runs job-info.sh once per interval, and has Prometheus scrape twice as often, as in the example
// configuration. It returns the loop that stands in for cron.
func (s *slurmCluster) monitor(prometheus string, varve *server, interval time.Duration) *process {
	cron := s.start("sh", "-c", `while :; do "$0" "$1" & sleep "$2"; done`,
		filepath.Join(s.examples, "job-info.sh"), s.path("slurm.prom"), fmt.Sprint(interval.Seconds()))

	var targets []string
	serve := func(handler http.HandlerFunc) {
		exporter := httptest.NewServer(handler)
		s.t.Cleanup(exporter.Close)
		targets = append(targets, strconv.Quote(exporter.Listener.Addr().String()))
	}
	serve(func(w http.ResponseWriter, r *http.Request) { http.ServeFile(w, r, s.path("slurm.prom")) })
	for node := range strings.FieldsSeq(slurmNodes) {
		serve(func(w http.ResponseWriter, _ *http.Request) { s.exposeGPUs(w, node) })
	}

	config := fmt.Appendf(nil, `
global: {scrape_interval: %dms, external_labels: {cluster: test}}
scrape_configs: [{job_name: exporters, static_configs: [{targets: [%s]}]}]
remote_write: [{url: "%s/api/v1/write", queue_config: {batch_send_deadline: 200ms}}]`,
		interval.Milliseconds()/2, strings.Join(targets, ", "), varve.url)
	require.NoError(s.t, os.WriteFile(s.path("prometheus.yml"), config, 0o600))
	startProcess(s.t, prometheus, "--config.file="+s.path("prometheus.yml"), "--storage.tsdb.path="+s.path("tsdb"),
		"--web.listen-address="+freeAddress(s.t))
	return cron
}
