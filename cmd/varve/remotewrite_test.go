package main

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"
)

// requireSplit checks that the first queue sends exactly the inputs of the GPU model, and the second all other metrics.
func requireSplit(t *testing.T, gpu, other []*relabel.Config) {
	sends := func(rules []*relabel.Config, metric string) bool {
		return relabel.ProcessBuilder(labels.NewBuilder(labels.FromStrings("__name__", metric)), rules...)
	}
	for metric, isInput := range map[string]bool{
		"DCGM_FI_DEV_XID_ERRORS": true, "up": true, "cdu_leak": true, "upstream": false, "node_load1": false,
	} {
		require.Equal(t, isInput, sends(gpu, metric), metric)
		require.Equal(t, !isInput, sends(other, metric), metric)
	}
}

func TestGPURemoteWrite(t *testing.T) {
	source := writeConfig(t, "source: coolant\nfields: {coolant_leak: [{metric: cdu_leak}]}")
	args := []string{"gpu", "remote-write", source, "--tenant=007"}

	t.Run("prometheus", func(t *testing.T) {
		out, err := execute(t, append(args, "--credentials=token: a", "--address=https://varve/prefix/")...)
		require.NoError(t, err)
		cfg, err := config.Load(out, slog.New(slog.DiscardHandler))
		require.NoError(t, err)
		queues := cfg.RemoteWriteConfigs
		require.Len(t, queues, 2)
		requireSplit(t, queues[0].WriteRelabelConfigs, queues[1].WriteRelabelConfigs)
		for _, q := range queues {
			require.Equal(t, "https://varve/prefix/api/v1/write", q.URL.String())
			require.Equal(t, "token: a", q.HTTPClientConfig.Authorization.CredentialsFile)
			require.Equal(t, "007", q.Headers["X-Scope-OrgID"])
			require.True(t, q.QueueConfig.RetryOnRateLimit)
		}
	})

	t.Run("helm", func(t *testing.T) {
		helm := []string{"--helm", "--credentials=write-token.1", "--address=http://varve:9433/api/v1/write"}
		out, err := execute(t, append(args, helm...)...)
		require.NoError(t, err)
		require.NotContains(t, out, "source_labels", "the operator spells it sourceLabels")
		var values struct {
			Prometheus struct {
				Spec struct {
					RemoteWrite []struct {
						URL           string
						Authorization struct{ Credentials struct{ Name, Key string } }
						Rules         []*relabel.Config `yaml:"writeRelabelConfigs"`
					} `yaml:"remoteWrite"`
				} `yaml:"prometheusSpec"`
			}
		}
		require.NoError(t, yaml.Unmarshal([]byte(strings.ReplaceAll(out, "sourceLabels", "source_labels")), &values))
		queues := values.Prometheus.Spec.RemoteWrite
		require.Len(t, queues, 2)
		requireSplit(t, queues[0].Rules, queues[1].Rules)
		require.Equal(t, "http://varve:9433/api/v1/write", queues[1].URL)
		require.Equal(t, "write-token.1", queues[1].Authorization.Credentials.Name)
	})

	t.Run("helm with a file instead of a Secret", func(t *testing.T) {
		_, err := execute(t, "gpu", "remote-write", "--helm", "--credentials=/etc/prometheus/token")
		require.ErrorContains(t, err, "--credentials: with --helm, expected the name of a Kubernetes Secret")
	})

	t.Run("the other write endpoint", func(t *testing.T) {
		out, err := execute(t, "gpu", "remote-write", "--address=http://varve/api/v1/push")
		require.NoError(t, err)
		require.Contains(t, out, `url: "http://varve/api/v1/push"`)
	})

	for name, arg := range map[string]string{
		"no scheme":      "--address=varve:9433",
		"query":          "--address=http://varve/?x=1",
		"fragment":       "--address=http://varve/#/fleet",
		"invalid tenant": "--tenant=team/a",
	} {
		t.Run(name, func(t *testing.T) {
			_, err := execute(t, "gpu", "remote-write", arg)
			flag, _, _ := strings.Cut(arg, "=")
			require.ErrorContains(t, err, flag+": ")
		})
	}
}
