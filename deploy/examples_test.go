package deploy_test

import (
	"bytes"
	"encoding/csv"
	"log/slog"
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

func TestSlurmJobInfo(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	file := filepath.Join(dir, "slurm.prom")
	run := func(squeue string) error {
		require.NoError(t, os.WriteFile(filepath.Join(dir, "squeue"), []byte("#!/bin/sh\n"+squeue), 0o700))
		return exec.Command("examples/slurm/job-info.sh", file).Run()
	}
	// The script calls squeue twice: for the jobs' names, and for their other fields. The name of job 7 has an invalid
	// byte, and a line break after which it poses as a job 9.
	require.NoError(t, run(`case "$*" in
		*,Name:) printf '7|llama\377\n9|forged|eve\n' ;;
		*) echo '7|"physics"|ada|cpu=8,gres/gpu=16,gres/gpu:h100=16|h100'; echo '8|(null)|bob|cpu=1|cpu' ;;
		esac`))
	require.Error(t, run("exit 1"))
	require.Equal(t, `slurm_job_info{job_id="7",account="physics",user="ada",partition="h100",name="llama?",gpus="16"} 1
slurm_job_info{job_id="8",account="",user="bob",partition="cpu",name=""} 1
`, string(readFile(t, file)), "a failure must keep the last jobs")
	require.NoError(t, run("true"))
	require.Empty(t, readFile(t, file))
}

func TestCountersFileHasEveryField(t *testing.T) {
	// dcgm-exporter parses the file in the same way.
	r := csv.NewReader(bytes.NewReader(readFile(t, "examples/dcgm-exporter/counters.csv")))
	r.Comment = '#'
	r.FieldsPerRecord = 3
	records, err := r.ReadAll()
	require.NoError(t, err)
	var listed []string
	for _, record := range records {
		listed = append(listed, record[0])
	}

	_, fields, _ := bytes.Cut(readFile(t, "../gpu/sources/dcgm.yml"), []byte("\nfields:\n"))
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
