package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// patient is a tenant that varve gpu doctor examines. It implements fleet.Appender.
type patient struct {
	t       *testing.T
	tenant  string
	at      time.Time
	server  *server
	encoder *remotewrite.Encoder
}

// startClinic starts a server. admit returns a patient on it, whose tenant is named after the given test.
func startClinic(t *testing.T, args ...string) (admit func(t *testing.T) *patient) {
	s, _ := startServer(t, append(args, "--storage.path="+t.TempDir())...)
	s.waitReady(t, http.StatusOK, "")
	return func(t *testing.T) *patient {
		return &patient{
			t: t, server: s, at: time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC),
			encoder: remotewrite.NewEncoder(remotewrite.Protocol1),
			tenant:  strings.ReplaceAll(t.Name(), "/", "-"),
		}
	}
}

func (p *patient) Sample(ls series.LabelBytes, t int64, v float64) {
	p.encoder.Series(ls)
	p.encoder.Sample(0, t, v)
}
func (*patient) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

// add writes a sample for each of the last 20 minutes, growing by slope per second.
func (p *patient) add(name string, v, slope float64, more ...string) {
	ls := series.AppendLabels(nil, labels.FromStrings(append(more, "__name__", name)...))
	for s := -1200; s <= 0; s += 60 {
		p.Sample(ls, p.at.UnixMilli()+int64(s)*1000, v+slope*float64(s))
	}
}

// record writes one sample as the ruler does, which may use the model's names.
func (p *patient) record(name string, v float64, more ...string) {
	rejected, err := p.server.distributor.WriteResults(p.t.Context(), p.tenant, promql.Matrix{{
		Metric: labels.FromStrings(append(more, "__name__", name)...), Floats: []promql.FPoint{{T: p.at.UnixMilli(), F: v}},
	}})
	require.NoError(p.t, err)
	require.Zero(p.t, rejected.Total())
}

// examine sends the pending samples and returns the doctor's output with spaces collapsed. The output ends in FAILED
// if the command has failed.
func (p *patient) examine(args ...string) string {
	if body := p.encoder.Snappy(); p.encoder.Len() > 0 {
		code, text := p.server.requestWith(p.t, http.MethodPost, "/api/v1/write", string(body),
			"Content-Type", "application/x-protobuf", "Content-Encoding", "snappy", "X-Scope-OrgID", p.tenant)
		require.Equal(p.t, http.StatusNoContent, code, text)
		p.encoder.Reset()
	}
	out, err := execute(p.t, append([]string{"gpu", "doctor", "--url=http://" + p.server.listener.Addr().String(),
		"--tenant=" + p.tenant, "--time=" + p.at.Format(time.RFC3339)}, args...)...)
	if err != nil {
		require.EqualError(p.t, err, "no GPU is reporting")
		out += "FAILED"
	}
	return regexp.MustCompile(" +").ReplaceAllString(out, " ")
}

func TestDoctorOnExporterPages(t *testing.T) {
	pages, err := realdata.ExporterPages()
	require.NoError(t, err)
	admit := startClinic(t)
	for page, want := range map[string][]string{
		"operator-exported": {"8 reporting (1 allocated, 7 free, 0 unknown)", "workloads in exported_pod"},
		"operator-honor":    {"16 reporting (1 allocated, 15 free, 0 unknown)", "workloads in pod"},
		"helm-default":      {"1 reporting (0 allocated, 0 free, 1 unknown)"},
		"t4-busy":           {"1 reporting (0 allocated, 0 free, 1 unknown)", "GPULost unconfirmed"},
		"vgpu":              {"1 reporting", "DCGM_FI_DEV_GPU_TEMP, gauge, "},
		"mig":               {"1 reporting (1 allocated", "partitions in GPU_I_ID"},
		"fraction":          {"2 reporting (1 allocated, 1 free"},
		"smi":               {"1 reporting", "nvidia_gpu_exporter, 1 GPU"},
		"smi-mig":           {"1 reporting"},
		"amd":               {"1 reporting", "device-metrics-exporter, 1 GPU", `"GPU_ECC_UNCORRECT_TOTAL",`},
	} {
		t.Run(page, func(t *testing.T) {
			if page != "operator-exported" && page != "amd" {
				skipIfShort(t)
			}
			p := admit(t)
			for _, s := range pages[page] {
				p.Sample(series.AppendLabels(nil, s.Labels), s.Times[0], s.Values[0])
			}
			out := p.examine()
			for _, text := range want {
				assert.Contains(t, out, text)
			}
			assert.NotContains(t, out, "seems to hold")
		})
	}
}

func TestDoctorOnConventions(t *testing.T) {
	admit := startClinic(t)
	const throttling = "DCGM_FI_DEV_THERMAL_VIOLATION, counter, "
	for _, c := range []struct {
		convention     fleet.Convention
		exporter       fleet.Version
		profile        fleet.Profile
		want, unwanted []string
	}{
		{fleet.Operator, "4.8.2", fleet.Default25, []string{"exported_pod", throttling}, []string{"rack label"}},
		{fleet.OperatorHonor, "4.9.0", fleet.Default25, []string{"workloads in pod", "racks in rack"}, nil},
		{fleet.Mixed, "1.7", fleet.Default25, nil, nil},
		{fleet.Slurm, "4.8.3", fleet.Extended, []string{"Slurm jobs in hpc_job"}, []string{throttling, "workload labels"}},
		{fleet.Standalone, "4.8.2", fleet.Default25, []string{
			// A row of the alert table has a status, the number of GPUs (two nodes of eight), and what they lack.
			"nodes in Hostname", "16 unknown", "cannot fire 16 rack label", "cannot fire 16 workload labels",
			"fallback 16 DCGM_FI_DEV_MEM_MAX_OP_TEMP",
		}, nil},
		{fleet.AMD, "4.8.3", fleet.Default25, []string{"cannot fire 16 support by the exporter"}, []string{"DCGM"}},
		{fleet.NvidiaSMI, "4.8.3", fleet.Default25, []string{"nvidia_gpu_exporter, 16 GPUs"}, []string{"DCGM"}},
	} {
		t.Run(string(c.convention), func(t *testing.T) {
			if c.convention != fleet.Standalone {
				skipIfShort(t)
			}
			cfg := fleet.DefaultConfig()
			cfg.Nodes = 2
			cfg.Convention = c.convention
			cfg.Exporter = c.exporter
			cfg.Profile = c.profile
			cfg.Failures = 0
			cfg.Rollouts = 0
			cfg.ScrapeInterval = 2 * time.Minute
			cfg.Cooling = false
			cfg.Training = false
			cfg.VLLM = false
			f, err := fleet.New(cfg)
			require.NoError(t, err)
			p := admit(t)
			for i := range f.Targets() {
				s := f.NewScraper(&f.Targets()[i], 0, p.at.Add(-15*time.Minute).UnixMilli())
				for s.At() <= p.at.UnixMilli() {
					s.Scrape(p)
				}
			}
			out := p.examine()
			for _, text := range append(c.want, "16 reporting", "Model: not recorded yet") {
				assert.Contains(t, out, text)
			}
			for _, text := range append(c.unwanted, "seems to hold", "impossible", "matches no GPU", "had no sample") {
				assert.NotContains(t, out, text)
			}
		})
	}
}

func TestDoctorFindsWrongUnits(t *testing.T) {
	write := func(p *patient) {
		for _, m := range []struct {
			name         string
			value, slope float64
		}{
			{name: "GPU_TEMP_CELSIUS", value: 60},
			{name: "BOARD_POWER_WATTS", value: 500},
			// The other five are not in the unit of their names.
			{name: "GPU_UTIL_RATIO", value: 87},                          // percent
			{name: "FB_USED_BYTES", value: 80_000},                       // MiB
			{name: "FB_FREE_BYTES", value: 1000},                         // MiB
			{name: "GPU_ENERGY_JOULES_TOTAL", value: 1e12, slope: 500e3}, // mJ
			{name: "SM_CLOCK_HERTZ", value: 1980},                        // MHz
		} {
			p.add("DCGM_FI_DEV_"+m.name, m.value, m.slope, "UUID", "GPU-1")
		}
	}
	admit := startClinic(t)
	p := admit(t)
	write(p)
	out := p.examine()
	assert.Contains(t, out, "DCGM_FI_DEV_GPU_UTIL_RATIO seems to hold percent instead of a ratio")
	var aliases []string
	for _, m := range regexp.MustCompile(`--query.metric-aliases='dcgm,(.*)'`).FindAllStringSubmatch(out, -1) {
		aliases = append(aliases, m[1])
	}
	require.Len(t, aliases, 5, out)

	t.Run("fixed", func(t *testing.T) {
		p := startClinic(t, "--query.metric-aliases=dcgm,"+strings.Join(aliases, ","))(t)
		write(p)
		out := p.examine()
		assert.Contains(t, out, "1 reporting")
		assert.NotContains(t, out, "seems to hold")
	})
	t.Run("old-names", func(t *testing.T) {
		p := admit(t)
		// A ratio in place of percent, and milliwatts in place of watts.
		p.add("DCGM_FI_DEV_GPU_UTIL", 0.87, 0, "UUID", "GPU-1")
		p.add("DCGM_FI_DEV_POWER_USAGE", 500e3, 0, "UUID", "GPU-1")
		out := p.examine()
		assert.Contains(t, out, "DCGM_FI_DEV_GPU_UTIL seems to hold a ratio instead of percent")
		assert.Contains(t, out, "field utilization_ratio of the source dcgm with the factor 1;")
		assert.Contains(t, out, "1 series of DCGM_FI_DEV_POWER_USAGE keep having impossible values")
	})
}

func TestDoctorReadsRecordedModel(t *testing.T) {
	p := startClinic(t)(t)
	assert.Contains(t, p.examine(), "No GPU has reported")

	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-1")
	// The model has two GPUs, whose uuid omits the prefix "GPU-". Only the model knows their rack, so the doctor would
	// miss that label if it read only the exporter's series.
	p.record("varve:gpu_model_timestamp_seconds", float64(p.at.Unix()))
	p.record("varve:gpu_info", 1, "uuid", "1", "rack", "from-a-flag")
	p.record("varve:gpu_info", 1, "uuid", "2", "rack", "from-a-flag")
	p.record("varve:gpu_fault_timestamp_seconds", 1, "uuid", "2", "reason", "missing")
	var got struct {
		ModelRunning bool
		GPUs         struct{ Reporting, Missing int }
		Alerts       []struct {
			Status string
			Lacks  []string
		}
	}
	require.NoError(t, json.Unmarshal([]byte(p.examine("--format=json")), &got))
	assert.True(t, got.ModelRunning)
	assert.Contains(t, p.examine(), "Some GPUs are missing, such as 2 ")
	assert.Equal(t, struct{ Reporting, Missing int }{1, 1}, got.GPUs)
	require.NotEmpty(t, got.Alerts)
	for _, a := range got.Alerts {
		assert.NotEmpty(t, a.Lacks)
		assert.False(t, slices.Contains(a.Lacks, "rack label"))
	}
}

func TestDoctorTellsSilencesApart(t *testing.T) {
	p := startClinic(t)(t)
	assert.Regexp(t, "(?s)nor has any scrape target of a tenant that you may read.*FAILED", p.examine())
	p.add("up", 1, 0, "job", "node")
	assert.Regexp(t, "(?s)the tenant receives other metrics.*FAILED", p.examine())
	mistyped := *p
	mistyped.tenant += "x"
	assert.Regexp(t, "(?s)Other tenants have samples: "+p.tenant+`\..*FAILED`, mistyped.examine())
	p.add("up", 0, 0, "job", "nvidia-dcgm-exporter")
	p.add("npu_chip_info_power", 190, 0, "id", "0")
	p.add("neuroncore_utilization_ratio", 0.8, 0, "neuroncore", "0")
	assert.Regexp(t, "(?s)Ascend NPUs.*AWS Neuron.*the scrapes of 1 exporter fail.*FAILED", p.examine())

	// The recorded model may have GPUs that the doctor does not find.
	p.record("varve:gpu_model_timestamp_seconds", float64(p.at.Unix()))
	p.record("varve:gpu_info", 1, "uuid", "1")
	assert.NotRegexp(t, "No GPU has reported|FAILED", p.examine())

	other := httptest.NewServer(http.NotFoundHandler())
	defer other.Close()
	_, err := execute(t, "gpu", "doctor", "--url="+other.URL)
	assert.ErrorContains(t, err, "is not a Varve server")
}

func TestDoctorChecksScrapes(t *testing.T) {
	p := startClinic(t)(t)
	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-1", "Hostname", "n1", "gpu", "0", "instance", "a:9400")
	assert.NotRegexp(t, "serves several|both report|ignores|FAILED", p.examine())
	// Nodes of different clusters may have the same name.
	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-4", "Hostname", "n1", "gpu", "0", "k8s_cluster_name", "c1")
	assert.NotContains(t, p.examine(), "both report")
	// Four faults: GPU-2 shares GPU-1's target from another node, GPU-3 has GPU-1's position, an application uses a
	// metric name of AMD's exporter, and GPU-5 is scraped too rarely.
	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-2", "Hostname", "n2", "gpu", "0", "instance", "a:9400")
	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-3", "Hostname", "n1", "gpu", "0", "instance", "b:9400")
	p.add("gpu_power_usage", 1, 0, "gpu_id", "0", "gpu", "total", "instance", "app:80")
	rare := series.AppendLabels(nil, labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_TEMP", "UUID", "GPU-5"))
	p.Sample(rare, p.at.Add(-15*time.Minute).UnixMilli(), 60)
	p.Sample(rare, p.at.UnixMilli(), 60)
	out := p.examine()
	assert.Contains(t, out, "The GPU 5 had no sample for 15 minutes")
	assert.Contains(t, out, "The target a:9400 serves several nodes")
	assert.Contains(t, out, "both report from position 0 of n1")
	assert.Regexp(t, "ignores 1 series .*app:80.* of the source amd", out)
}

func TestDoctorChecksJoins(t *testing.T) {
	p := startClinic(t)(t)
	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-1", "Hostname", "n1", "cluster", "a", "namespace", "ml", "pod", "p")
	// The first series differs from the GPU in the node's name, and the second in the cluster.
	p.add("kube_node_info", 1, 0, "node", "n2.example")
	p.add("kube_pod_labels", 1, 0, "cluster", "b", "namespace", "ml", "pod", "p")
	p.add("slurm_job_info", 1, 0, "job_id", "1")
	out := p.examine()
	assert.Regexp(t, "kube_node_info matches no GPU.*n2.example.* such as n1", out)
	assert.Contains(t, out, "kube_pod_labels matches no GPU")
	assert.NotContains(t, out, "slurm_job_info") // No GPU runs a job.

	// A series without a cluster label can match a GPU that has one.
	p.add("kube_node_info", 1, 0, "node", "n1")
	p.add("kube_pod_labels", 1, 0, "namespace", "ml", "pod", "p")
	assert.NotContains(t, p.examine(), "matches no GPU")
}

func TestDoctorAsksTheRuler(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "default"), 0o700))
	for _, name := range []string{"acme", "other"} {
		const format = "{source: %s, presence: [%[1]s_up], labels: {id: [id]}, fields: {unhealthy: [{metric: bad}]}}"
		file := fmt.Sprintf(format, name)
		require.NoError(t, os.WriteFile(filepath.Join(dir, "default", name+".yml"), []byte(file), 0o600))
	}
	rule := "groups: [{name: g, rules: [{alert: A, expr: vector(1)}]}]"
	require.NoError(t, os.WriteFile(filepath.Join(dir, "default", "rule.yml"), []byte(rule), 0o600))
	s := startGPUServer(t, "--tenant.default=default", "--rules.dir="+dir)
	ls := series.AppendLabels(nil, labels.FromStrings("__name__", "other_up", "id", "1"))
	s.writeGPUs(t, func(b gpuBatch) { b.Sample(ls, time.Now().UnixMilli(), 1) })
	s.waitModel(t, `ALERTS and on () count_over_time(varve:gpu_info[1m]) > 1`)
	out, err := execute(t, "gpu", "doctor", "--url=http://"+s.listener.Addr().String())
	require.NoError(t, err)
	assert.Contains(t, out, "other, 1 GPU")
	assert.Regexp(t, `GPUUnhealthy +cannot fire +1 +bad`, out)
	assert.Contains(t, out, "ALERTS ARE FIRING, BUT NOBODY IS NOTIFIED")
}

func TestDoctorAsksOnlyForFieldsThatAnExporterLacks(t *testing.T) {
	p := startClinic(t)(t)
	add := func(metric, node, index string) {
		p.add(metric, 50, 0, "Hostname", node, "gpu", index, "UUID", node+index)
	}
	const advice = "DCGM_FI_DEV_MEMORY_TEMP, gauge, "
	// One GPU of node a has the field, so its exporter is already configured for it. That of node b, below, is not.
	add("DCGM_FI_DEV_GPU_UTIL", "a", "0")
	add("DCGM_FI_DEV_GPU_UTIL", "a", "1")
	add("DCGM_FI_DEV_MEMORY_TEMP", "a", "0")
	out := p.examine()
	require.Contains(t, out, "cannot fire 1 DCGM_FI_DEV_MEMORY_TEMP")
	require.NotContains(t, out, advice)

	add("DCGM_FI_DEV_GPU_UTIL", "b", "0")
	require.Contains(t, p.examine(), advice)

	// A GPU in MIG mode has no GPU_UTIL, however its exporter is configured.
	p.add("DCGM_FI_DEV_POWER_USAGE", 100, 0, "Hostname", "c", "gpu", "0", "UUID", "c0", "GPU_I_ID", "1",
		"GPU_I_PROFILE", "1g.10gb", "namespace", "team", "pod", "job")
	p.add("DCGM_FI_PROF_GR_ENGINE_ACTIVE", 0.5, 0, "Hostname", "c", "gpu", "0", "UUID", "c0", "GPU_I_ID", "1")
	out = p.examine()
	require.Contains(t, out, "cannot fire 1 a GPU without MIG")
	require.NotContains(t, out, "DCGM_FI_DEV_GPU_UTIL")
}

func TestDoctorEndpoint(t *testing.T) {
	limits := writeConfig(t, "tenants: {limited: {max_query_length: 1m}}")
	p := startClinic(t, "--gpu.rack-labels=cabinet", "--limits.file="+limits)(t)
	p.add("DCGM_FI_DEV_GPU_TEMP", 60, 0, "UUID", "GPU-1", "Hostname", "n1", "cabinet", "c1")
	// This call only sends the samples.
	p.examine()
	for _, c := range []struct {
		name, tenant, time string
		code               int
		want               string
	}{
		{"server's settings", p.tenant, fmt.Sprint(p.at.Unix()), http.StatusOK, "racks in cabinet"},
		{"defaults to now", p.tenant, "", http.StatusOK, `"exporters":[]`},
		{"other tenant", "other", fmt.Sprint(p.at.Unix()), http.StatusOK, `"exporters":[]`},
		{"invalid time", p.tenant, "noon", http.StatusBadRequest, "invalid time"},
		{"query limits", "limited", "", http.StatusOK, `"exporters":[]`},
	} {
		t.Run(c.name, func(t *testing.T) {
			code, body := p.server.send(t, http.MethodGet, "/api/v1/gpu/doctor?time="+c.time, "X-Scope-OrgID", c.tenant)
			require.Equal(t, c.code, code, body)
			require.Contains(t, body, c.want)
		})
	}
}
