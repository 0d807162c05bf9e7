package deploy_test

import (
	"flag"
	"log/slog"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/series"
)

var update = flag.Bool("update", false, "rewrite the pattern of the GPU model's inputs in the examples")

func modelInputs(t *testing.T) []string {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	return m.Spec(nil, nil).InputMetrics()
}

// The pattern is exact, because a single refused series of another metric would block the queue of the inputs.
func TestExamplePatternsAreCurrent(t *testing.T) {
	pattern := series.AnyOf(modelInputs(t))
	alternatives := regexp.MustCompile(`[\w:|]*DCGM_\w+\|[\w:|]+`)
	for _, file := range []string{
		"examples/alloy/config.alloy",
		"examples/kube-prometheus-stack/values.yaml",
		"examples/opentelemetry-collector/config.yaml",
		"examples/slurm/prometheus.yml",
		"examples/vmagent/gpu.yml",
		"examples/vmagent/other.yml",
		"prometheus/prometheus-a.yml",
		"prometheus/prometheus-b.yml",
	} {
		t.Run(file, func(t *testing.T) {
			want := alternatives.ReplaceAllLiteralString(string(readFile(t, file)), pattern)
			if *update {
				require.NoError(t, os.WriteFile(file, []byte(want), 0o666))
			}
			got := string(readFile(t, file))
			isCurrent := got == want && strings.Contains(got, pattern)
			require.True(t, isCurrent, "the pattern is missing or out of date; run make generate")
		})
	}
}

// queue holds the relabeling rules of one queue of a sender.
type queue []*relabel.Config

func (q queue) sends(metric string) bool {
	return relabel.ProcessBuilder(labels.NewBuilder(labels.FromStrings("__name__", metric)), q...)
}

func TestExamplesSendEachSeriesOnce(t *testing.T) {
	inputs := modelInputs(t)
	others := []string{"node_cpu_seconds_total", "DCGM_FI_DEV_VGPU_LICENSE_STATUS", "upstream", "node_network_up"}
	text := func(file string) string { return string(readFile(t, file)) }
	for name, queues := range map[string][]queue{
		"Slurm":                 prometheusQueues(t, text("examples/slurm/prometheus.yml")),
		"Compose, replica a":    prometheusQueues(t, text("prometheus/prometheus-a.yml")),
		"Compose, replica b":    prometheusQueues(t, text("prometheus/prometheus-b.yml")),
		"kube-prometheus-stack": operatorQueues(t, text("examples/kube-prometheus-stack/values.yaml")),
		"Alloy":                 alloyQueues(text("examples/alloy/config.alloy")),
		"vmagent":               vmagentQueues(t, text("examples/vmagent/scrape.yml")),
	} {
		t.Run(name, func(t *testing.T) {
			require.Len(t, queues, 2)
			for _, metric := range slices.Concat(inputs, others) {
				isInput := !slices.Contains(others, metric)
				require.Equal(t, isInput, queues[0].sends(metric), "the first queue sends %s", metric)
				require.Equal(t, !isInput, queues[1].sends(metric), "the second queue sends %s", metric)
			}
		})
	}
}

// The first remote_write that a newcomer sees has a single queue, and nothing to fill in.
func TestFirstRemoteWrite(t *testing.T) {
	const guide = "../docs/guides/getting-started.md"
	for name, queues := range map[string][]queue{
		"README":              prometheusQueues(t, documentedConfig(t, "../README.md", "remote_write:")),
		"guide to Prometheus": prometheusQueues(t, documentedConfig(t, guide, "remote_write:")),
		"guide to Kubernetes": operatorQueues(t, documentedConfig(t, guide, "remoteWrite:")),
	} {
		require.Equal(t, []queue{nil}, queues, name)
	}
}

// The relabeling of the guide gives a live series the labels that the import of a Thanos block does.
func TestRelabelingOfConflicts(t *testing.T) {
	var settings struct {
		Rules queue `yaml:"write_relabel_configs"`
	}
	text := documentedConfig(t, "../docs/guides/migrating.md", "write_relabel_configs:")
	require.NoError(t, yaml.Unmarshal([]byte(text), &settings))
	for _, rule := range settings.Rules {
		require.NoError(t, rule.Validate(model.UTF8Validation))
	}
	for sent, want := range map[string]string{
		"orders": `{cluster="eu-1", exported_cluster="orders"}`,
		"eu-1":   `{cluster="eu-1"}`,
	} {
		b := labels.NewBuilder(labels.FromStrings("cluster", sent))
		require.True(t, relabel.ProcessBuilder(b, settings.Rules...))
		require.Equal(t, want, b.Labels().String())
	}
}

// documentedConfig returns the first YAML example of a page that has a key.
func documentedConfig(t *testing.T, page, key string) string {
	for _, block := range regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllSubmatch(readFile(t, page), -1) {
		if text := string(block[1]); strings.Contains(text, key) {
			return text
		}
	}
	t.Fatalf("%s has no example with %s", page, key)
	return ""
}

func prometheusQueues(t *testing.T, text string) (queues []queue) {
	cfg, err := config.Load(text, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	for _, rw := range cfg.RemoteWriteConfigs {
		queues = append(queues, rw.WriteRelabelConfigs)
	}
	return queues
}

func operatorQueues(t *testing.T, text string) (queues []queue) {
	var values struct {
		Prometheus struct {
			Spec struct {
				RemoteWrite []struct {
					Rules queue `yaml:"writeRelabelConfigs"`
				} `yaml:"remoteWrite"`
			} `yaml:"prometheusSpec"`
		}
	}
	require.NotContains(t, text, "source_labels", "the operator spells it sourceLabels")
	require.NoError(t, yaml.Unmarshal([]byte(strings.ReplaceAll(text, "sourceLabels", "source_labels")), &values))
	for _, rw := range values.Prometheus.Spec.RemoteWrite {
		queues = append(queues, rw.Rules)
	}
	return queues
}

func alloyQueues(text string) (queues []queue) {
	rule := regexp.MustCompile(`action += "(\w+)"\s+source_labels = \["(\w+)"]\s+regex += "(.+)"`)
	for _, endpoint := range strings.Split(text, "endpoint {")[1:] {
		var q queue
		for _, match := range rule.FindAllStringSubmatch(endpoint, -1) {
			q = append(q, &relabel.Config{
				Action:       relabel.Action(match[1]),
				SourceLabels: model.LabelNames{model.LabelName(match[2])},
				Regex:        relabel.MustNewRegexp(match[3]),
			})
		}
		queues = append(queues, q)
	}
	return queues
}

func vmagentQueues(t *testing.T, command string) (queues []queue) {
	for _, match := range regexp.MustCompile(`urlRelabelConfig=(\S+)`).FindAllStringSubmatch(command, -1) {
		var q queue
		require.NoError(t, yaml.Unmarshal(readFile(t, "examples/vmagent/"+match[1]), &q))
		queues = append(queues, q)
	}
	return queues
}
