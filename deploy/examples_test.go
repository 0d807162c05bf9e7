package deploy_test

import (
	"bytes"
	"encoding/csv"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/config"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"
)

func TestExampleScrapeConfigs(t *testing.T) {
	var collector struct {
		Receivers struct{ Prometheus struct{ Config any } }
	}
	require.NoError(t, yaml.Unmarshal(readFile(t, "examples/opentelemetry-collector/config.yaml"), &collector))
	receiver, err := yaml.Marshal(collector.Receivers.Prometheus.Config)
	require.NoError(t, err)
	for name, text := range map[string][]byte{
		"slurm":     readFile(t, "examples/slurm/prometheus.yml"),
		"vmagent":   readFile(t, "examples/vmagent/scrape.yml"),
		"collector": receiver,
	} {
		cfg, err := config.Load(string(text), slog.New(slog.DiscardHandler))
		require.NoError(t, err, name)
		require.NotEmpty(t, cfg.ScrapeConfigs, name)
	}
}

func TestSlurmGPUJobs(t *testing.T) {
	if _, err := exec.LookPath("flock"); err != nil {
		t.Skip("flock is not installed")
	}
	dir := filepath.Join(t.TempDir(), "jobs")
	run := func(context, job, gpus string) {
		cmd := exec.Command("examples/slurm/gpu-jobs.sh")
		cmd.Env = []string{
			"GPU_JOBS_DIR=" + dir, "SLURM_SCRIPT_CONTEXT=" + context, "SLURM_JOB_ID=" + job, "SLURM_JOB_GPUS=" + gpus,
		}
		out, err := cmd.CombinedOutput()
		require.NoError(t, err)
		require.Empty(t, string(out))
	}
	run("prolog_slurmd", "5", "") // A job without GPUs.
	run("epilog_slurmd", "5", "")
	// Each GPU has a file that lists its jobs. Jobs 1 and 11 share GPU 1, and removing "1" must not affect "11".
	run("prolog_slurmd", "1", "0,1")
	run("prolog_slurmd", "11", "1,2")
	require.Equal(t, "1\n11\n", string(readFile(t, dir+"/1")))
	run("epilog_slurmd", "1", "")
	for gpu, want := range map[string]string{"0": "", "1": "11\n", "2": "11\n"} {
		require.Equal(t, want, string(readFile(t, filepath.Join(dir, gpu))), "GPU %s", gpu)
	}
}

// slurmOutput is what Slurm's commands print, by the names of their files in testdata/slurm. A command without an entry
// fails.
type slurmOutput map[string]string

func readSlurmOutput(t *testing.T, capture string) slurmOutput {
	paths, err := filepath.Glob(filepath.Join("testdata/slurm", capture, "*.txt"))
	require.NoError(t, err)
	output := slurmOutput{}
	for _, path := range paths {
		output[filepath.Base(path)] = string(readFile(t, path))
	}
	return output
}

// oldJobList is in the file before job-info.sh runs.
const oldJobList = "slurm_job_list_timestamp_seconds 1\n"

// runJobInfo returns the file that job-info.sh leaves, and its messages.
func runJobInfo(t *testing.T, output slurmOutput) (metrics, messages string, err error) {
	const replay = `#!/bin/sh
case "$*" in *--details*) suffix=-details ;; esac
sed "s/@MARK/$MARK/g" "$0$suffix.txt"`
	files := map[string]string{
		"scontrol": replay, "squeue": replay, "sinfo": replay, "date": "#!/bin/sh\necho 1800000000",
		"slurm.prom": oldJobList,
	}
	maps.Copy(files, output)
	dir := t.TempDir()
	for name, content := range files {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o700))
	}

	file := filepath.Join(dir, "slurm.prom")
	cmd := exec.Command("examples/slurm/job-info.sh", file)
	cmd.Env = []string{"PATH=" + dir + ":" + os.Getenv("PATH"), "TMPDIR=" + dir}
	out, runErr := cmd.CombinedOutput()
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, entries, len(files), "temporary files must be removed")
	return string(readFile(t, file)), string(out), runErr
}

// testdata/slurm/README.md describes the jobs.
func TestSlurmJobInfo(t *testing.T) {
	for _, capture := range []string{"ordinary", "forged"} {
		t.Run(capture, func(t *testing.T) {
			metrics, messages, err := runJobInfo(t, readSlurmOutput(t, capture))
			require.NoError(t, err, messages)
			require.Empty(t, messages)
			require.Equal(t, string(readFile(t, filepath.Join("testdata/slurm", capture, "want.prom"))), metrics)
		})
	}
}

// Each case replaces a regular expression in captured output.
func TestSlurmJobInfoVariants(t *testing.T) {
	for _, c := range []struct {
		name, capture, file, pattern, replacement string
		want                                      []string
		unwanted, message                         string
	}{
		{
			name: "several ranges of nodes", capture: "ordinary", file: "scontrol-details.txt",
			pattern: ` Nodes=gpu11`, replacement: " Nodes=a-1,r[9-10]n[008,099-100]",
			want: []string{`"a-1"`, `"r9n008"`, `"r9n099"`, `"r10n100"`}, unwanted: "n009",
		},
		{
			name: "indexes with a gap", capture: "ordinary", file: "scontrol-details.txt",
			pattern: `IDX:0-3`, replacement: "IDX:0,9-11",
			want: []string{`slurm_job_gpus{job_id="5",node="gpu11",indexes="0,9,10,11",gpu_type="h100"} 4`},
		},
		{
			name: "GPUs without device files", capture: "ordinary", file: "scontrol-details.txt",
			pattern: `:4\(IDX:0-3\)`, replacement: "(CNT:4)",
			want: []string{`slurm_job_gpus{job_id="5",node="gpu11",gpu_type="h100"} 4`},
		},
		{
			name: "GPUs whose type is null", capture: "ordinary", file: "scontrol-details.txt",
			pattern: `h100:4\(IDX:0-3\)`, replacement: "(null):4(IDX:0-3)",
			want: []string{`slurm_job_gpus{job_id="5",node="gpu11",indexes="0,1,2,3"} 4`},
		},
		{
			name: "shards in later versions", capture: "ordinary", file: "scontrol-details.txt",
			pattern: `shard:3\(IDX:0\)`, replacement: "shard:h100:5(4/4,1/4)",
			want: []string{`slurm_job_gpu_shares{job_id="3",node="shared"} 5`},
		},
		{
			name: "GPUs with sockets", capture: "ordinary", file: "sinfo.txt",
			pattern: `gpu:h100:4`, replacement: "gpu:h100:4(S:0,2),gpu:l4:2(S:1)",
			want: []string{`slurm_node_gpus{node="gpu08"} 6`},
		},
		{
			name: "free text as the account, without slurmdbd", capture: "ordinary", file: "squeue.txt",
			pattern: `physics`, replacement: "a\"\n1|b",
			want: []string{`account="a??1|b",user="root"`},
		},
		{
			name: "no jobs", capture: "ordinary", file: "squeue.txt", pattern: `(?s).*`,
			want: []string{"slurm_job_list_timestamp_seconds 1800000000", "slurm_node_status"}, unwanted: "job_id",
		},
		{
			name: "a job starts between the calls", capture: "ordinary", file: "squeue.txt",
			pattern: `(?m)^5@MARK\d+@MARK\d+`, replacement: "99@MARK1800000000@MARK1800000000",
			unwanted: `slurm_job_info{job_id="99"`,
		},
		{
			name: "a forger ends between the calls", capture: "forged", file: "squeue.txt",
			pattern: `(?ms)^17@MARK.*?@MARK\n`,
			want:    []string{`slurm_job_info{job_id="18"`}, unwanted: `slurm_job_gpus{job_id="18"`,
			message: "job-info.sh: cannot tell from scontrol's output which GPUs job 18 holds\n",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			output := readSlurmOutput(t, c.capture)
			require.Regexp(t, c.pattern, output[c.file])
			output[c.file] = regexp.MustCompile(c.pattern).ReplaceAllString(output[c.file], c.replacement)
			metrics, messages, err := runJobInfo(t, output)
			require.NoError(t, err, messages)
			require.Equal(t, c.message, messages)
			for _, want := range c.want {
				require.Contains(t, metrics, want)
			}
			if c.unwanted != "" {
				require.NotContains(t, metrics, c.unwanted)
			}
		})
	}
}

// Each case adds a job that holds no GPUs to the output of squeue.
func TestSlurmJobInfoInactiveJobs(t *testing.T) {
	const submitted = `slurm_job_submit_timestamp_seconds{job_id="99"} 100`
	ended := func(state string) []string {
		return []string{`slurm_job_end_timestamp_seconds{job_id="99",state="` + state + `"} 300`, submitted}
	}
	const forgery = "x@0cpu=1@0COMPLETED@0300@00@0\n5@0100@0200@0gpu11@0a@0root@0main@0x"
	for _, c := range []struct {
		name, jobName, nodes, state, end, restarts string
		want                                       []string
	}{
		{"completed", "x", "gpu08", "COMPLETED", "300", "0", ended("COMPLETED")},
		{"out of memory after a requeue", "x", "gpu08", "OUT_OF_MEMORY", "300", "1", ended("OUT_OF_MEMORY")},
		{"ended at an unknown time", "x", "gpu08", "FAILED", "Unknown", "0", []string{submitted}},
		{"completing", "x", "gpu08", "COMPLETING", "300", "0", []string{submitted}},
		{"requeued", "x", "", "PENDING", "300", "1", []string{submitted}},
		{"requeued and held", "x", "", "REQUEUE_HOLD", "N/A", "1", []string{submitted}},
		{"pending for the first time", "x", "", "PENDING", "N/A", "0", nil},
		{"ended without having started", "x", "", "DEADLINE", "300", "0", nil},
		{"its name imitates the end of another job", forgery, "gpu08", "FAILED", "300", "0", ended("FAILED")},
	} {
		t.Run(c.name, func(t *testing.T) {
			row := []string{"99", "100", "200", c.nodes, "a", "root", "main", c.jobName, "cpu=1", c.state, c.end, c.restarts}
			output := readSlurmOutput(t, "ordinary")
			// The pending tasks of an array share one ID, so a row can come twice.
			output["squeue.txt"] = strings.Repeat(strings.Join(row, "@MARK")+"@MARK\n", 2) + output["squeue.txt"]
			metrics, messages, err := runJobInfo(t, output)
			require.NoError(t, err, messages)
			require.Empty(t, messages)
			others := strings.Split(string(readFile(t, "testdata/slurm/ordinary/want.prom")), "\n")
			require.ElementsMatch(t, append(others, c.want...), strings.Split(metrics, "\n"))
		})
	}
}

func TestSlurmJobInfoKeepsFileOnFailure(t *testing.T) {
	for name, change := range map[string]func(slurmOutput){
		"scontrol --details fails":  func(o slurmOutput) { delete(o, "scontrol-details.txt") },
		"scontrol fails":            func(o slurmOutput) { delete(o, "scontrol.txt") },
		"squeue fails":              func(o slurmOutput) { delete(o, "squeue.txt") },
		"sinfo fails":               func(o slurmOutput) { delete(o, "sinfo.txt") },
		"squeue ignores the format": func(o slurmOutput) { o["squeue.txt"] = "16 main victim root R 0:05 1 gpu08\n" },
		"sinfo ignores the format":  func(o slurmOutput) { o["sinfo.txt"] = "gpu08 1 main* mix\n" },
	} {
		output := readSlurmOutput(t, "forged")
		change(output)
		metrics, _, err := runJobInfo(t, output)
		require.Error(t, err, name)
		require.Equal(t, oldJobList, metrics, name)
	}
}

func TestCountersFileHasEveryField(t *testing.T) {
	content := readFile(t, "examples/dcgm-exporter/counters.csv")
	withOptional := bytes.ReplaceAll(content, []byte("\n#DCGM_"), []byte("\nDCGM_"))
	// dcgm-exporter parses the file in the same way.
	r := csv.NewReader(bytes.NewReader(withOptional))
	r.Comment = '#'
	r.FieldsPerRecord = 3
	records, err := r.ReadAll()
	require.NoError(t, err)
	var listed []string
	for _, record := range records {
		listed = append(listed, record[0])
	}

	_, fields, _ := bytes.Cut(readFile(t, "../gpu/sources/dcgm.yml"), []byte("\nfields:\n"))
	fields = regexp.MustCompile(`.*optional: true.*`).ReplaceAll(fields, nil) // Some releases refuse these.
	needed := regexp.MustCompile(`DCGM_(FI|EXP)_\w+`).FindAllString(string(fields), -1)
	require.NotEmpty(t, needed)
	require.Subset(t, listed, needed)
}

func TestAllowlistHasEveryLabel(t *testing.T) {
	var values struct {
		KubeStateMetrics struct {
			Allowlist []string `yaml:"metricLabelsAllowlist"`
		} `yaml:"kube-state-metrics"`
	}
	require.NoError(t, yaml.Unmarshal(readFile(t, "examples/kube-prometheus-stack/values.yaml"), &values))
	var exported []string
	for _, entry := range values.KubeStateMetrics.Allowlist {
		_, list, _ := strings.Cut(strings.TrimSuffix(entry, "]"), "[")
		for name := range strings.SplitSeq(list, ",") {
			exported = append(exported, "label_"+regexp.MustCompile(`\W`).ReplaceAllString(name, "_"))
		}
	}
	kubernetesLabel := regexp.MustCompile(`\b(label_\w+)[^\w(]`) // Not a function such as label_join.
	for _, file := range []string{"gpu.go", "sources/kubernetes.yml", "rules/ledger.yml"} {
		needed := kubernetesLabel.FindAllSubmatch(readFile(t, "../gpu/"+file), -1)
		require.NotEmpty(t, needed, file)
		for _, match := range needed {
			require.Contains(t, exported, string(match[1]), file)
		}
	}
}
