package main

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier"
)

func parse(t *testing.T, config string, args ...string) (*flags, error) {
	t.Helper()
	if config != "" {
		path := filepath.Join(t.TempDir(), "varve.yaml")
		require.NoError(t, os.WriteFile(path, []byte(config), 0o666))
		args = append(args, "--config.file="+path)
	}
	var out, errs bytes.Buffer
	return parseFlags(args, &out, &errs)
}

func TestDefaultsAreTheDocumentedOnes(t *testing.T) {
	f, err := parse(t, "")
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1:9433", f.HTTP.Listen)
	require.Equal(t, "data", filepath.Base(f.Storage.Path))
	require.NoError(t, f.ingesterConfig("x").Validate())
	write := f.distributorConfig()
	require.NoError(t, write.Validate())
	require.NoError(t, f.querierConfig().Validate())
	require.NoError(t, f.historyConfig().Validate())
	require.Equal(t, "2h0m0s", f.values["ingester.out-of-order-time-window"])
}

func TestAClusterWaitsForItsQueries(t *testing.T) {
	for args, want := range map[string]time.Duration{
		"":                                     30 * time.Second,
		"--query.timeout=10m":                  30 * time.Second,
		"--target=ingester":                    2 * time.Minute,
		"--target=querier --query.timeout=10m": 10 * time.Minute,
		"--target=querier --query.timeout=1s":  30 * time.Second,
	} {
		f, err := parse(t, "", strings.Fields(args)...)
		require.NoError(t, err, args)
		require.Equal(t, want, f.shutdownTimeout(), args)
	}
}

func TestConfigFile(t *testing.T) {
	f, err := parse(t, `
web:
  listen-address: 127.0.0.1:1
ingester:
  out-of-order-time-window: 3h   # a comment
  min-free-disk: 1MiB
limits: {max-global-series-per-tenant: 7, ingestion-rate: 2.5}
write:
  otlp-promote: [host.name, a.b]
`, "--limits.max-global-series-per-tenant=8")
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1:1", f.HTTP.Listen)
	require.Equal(t, 3*time.Hour, f.Ingester.LateWindow)
	require.EqualValues(t, 1<<20, f.Ingester.MinFreeDisk)
	require.Equal(t, 8, f.Limits.Series, "the command line wins")
	require.Equal(t, 2.5, f.Limits.SampleRate)
	require.Equal(t, []string{"host.name", "a.b"}, f.Write.OTLPPromote)
}

func TestConfigFileFaultsNameThePlace(t *testing.T) {
	for name, c := range map[string]struct{ config, want string }{
		"an unknown key":          {"web:\n  listen-address: :1\ningester:\n  late-windw: 3h\n", "varve.yaml line 4: unknown key ingester.late-windw"},
		"an unknown section":      {"nonsense: {a: 1}\n", "varve.yaml line 1: unknown key nonsense.a"},
		"a key that stands twice": {"web.listen-address: :1\nweb:\n  listen-address: :2\n", "varve.yaml line 3: web.listen-address stands in line 1 already"},
		"a value of a wrong kind": {"ingester:\n  out-of-order-time-window: many\n", `varve.yaml line 2: --ingester.out-of-order-time-window: "many" is no duration such as 90s, 2h or 1d`},
		"a list of maps":          {"write:\n  otlp-promote: [{a: b}]\n", "varve.yaml line 2: the items of otlp.promote-resource-attributes must be plain values"},
		"a second document":       {"web: {listen-address: a}\n---\nfoo: 1\n", "a second document begins"},
		"no YAML":                 {"http: [", "parse"},
		"a list at the top":       {"- a\n", "varve.yaml line 1: want keys and values"},
	} {
		_, err := parse(t, c.config)
		require.ErrorContains(t, err, c.want, name)
	}
	_, err := parse(t, "", "--config.file=/no/such/file")
	require.ErrorContains(t, err, "read config file: open /no/such/file")
	_, err = parse(t, "", "--target=ingester,cook")
	require.ErrorContains(t, err, `invalid role "cook": must be one of distributor, ingester, querier`)
	_, err = parse(t, "", "--target=ingester", "--replication-factor=0")
	require.ErrorContains(t, err, "--replication-factor=0: between 1 and 16 are possible")
	_, err = parse(t, "", "--target=distributor", "--write.max-decoded=49MiB")
	require.ErrorContains(t, err, "--write.max-decoded=49MiB: at most 48MiB get from one process of a cluster to another")
	_, err = parse(t, "", "--target=ingester", "--grpc.tls.cert-file=none.pem")
	require.ErrorContains(t, err, "--grpc.tls")
	_, err = parse(t, "", "--memory.limit=1MiB")
	require.ErrorContains(t, err, "--memory.limit=1MiB: at least 128MiB is needed")
}

// Larger requests take of what may be in flight what they need, and no less starts.
func TestRequestsFitIntoWhatMayBeInFlight(t *testing.T) {
	for _, args := range [][]string{{"--write.max-decoded=200MiB"}, {"--write.max-inflight-bytes=128MiB"}, {"--write.max-decoded=1MiB"}} {
		f, err := parse(t, "", args...)
		require.NoError(t, err)
		c := f.distributorConfig()
		require.NoError(t, c.Validate(), args)
		require.LessOrEqual(t, c.MaxRequestBytes, 8*c.MaxDecodedBytes)
	}
	f, err := parse(t, "", "--write.max-inflight-bytes=64MiB")
	require.NoError(t, err)
	c := f.distributorConfig()
	require.ErrorContains(t, c.Validate(), "max in-flight bytes (67108864) is below the 126877696 that one request may take with max body bytes 16777216 and max decoded bytes 33554432")
}

func TestTenantsWithReplicaLabelsOfTheirOwn(t *testing.T) {
	want := map[string][]string{"a": {"x", "y"}, "b": {"z"}}
	for _, args := range [][]string{
		{"--deduplication.tenant-replica-label=a=x,y", "--deduplication.tenant-replica-label=b=z"},
		{"--deduplication.tenant-replica-label=a=x,y;b=z"},
	} {
		f, err := parse(t, "", args...)
		require.NoError(t, err, args)
		require.Equal(t, want, f.querierConfig().TenantReplicaLabels, args)
	}
	f, err := parse(t, "ha: {tenant-replica-labels: 'a=x,y;b=z'}")
	require.NoError(t, err)
	require.Equal(t, want, f.querierConfig().TenantReplicaLabels)
	f, err = parse(t, "", "--deduplication.tenant-replica-label=a=x,b=z")
	require.NoError(t, err)
	require.ErrorContains(t, f.querierConfig().Validate(), `tenant a: invalid replica label "b=z"`)
}

func TestMetricsThatWereRenamed(t *testing.T) {
	f, err := parse(t, "")
	require.NoError(t, err)
	usual := f.querierConfig().MetricAliases
	require.Equal(t, querier.DefaultConfig().MetricAliases, usual)
	want := append(usual, alias.Pair{Name: "a_bytes", Alias: "a_kb", Factor: 1024})
	for _, c := range []struct{ file, flag string }{
		{file: "query: {renamed: [dcgm, a_bytes=a_kb*1024]}"}, {flag: "--query.metric-aliases=dcgm,a_bytes=a_kb*1024"},
	} {
		f, err = parse(t, c.file, strings.Fields(c.flag)...)
		require.NoError(t, err)
		require.Equal(t, want, f.querierConfig().MetricAliases)
	}
	for _, c := range []struct{ file, flag string }{{file: "query: {renamed: []}"}, {flag: "--query.metric-aliases="}} {
		f, err = parse(t, c.file, strings.Fields(c.flag)...)
		require.NoError(t, err)
		require.Empty(t, f.querierConfig().MetricAliases)
	}
	_, err = parse(t, "", "--query.metric-aliases=a_bytes")
	require.ErrorContains(t, err, `--query.metric-aliases: "a_bytes" names no renamed metric`)
}

func TestRetentionRules(t *testing.T) {
	want := []string{`{__name__=~"a|b", c="}"} raw 7d, 1h 1y`, `team {} raw 1y`}
	for _, c := range []struct {
		file  string
		flags []string
	}{
		{file: "retention:\n- '" + want[0] + "'\n- 'team {} raw 1y'\n"},
		{flags: []string{"--retention=" + want[0], "--retention=" + want[1]}},
	} {
		f, err := parse(t, c.file, c.flags...)
		require.NoError(t, err)
		rules, err := f.rules()
		require.NoError(t, err)
		require.Equal(t, want, rules.Strings())
	}
	_, err := parse(t, "web: {listen-address: ':1'}\nretention: ['{} raw 7d', '{} raw 8x']")
	require.ErrorContains(t, err, `varve.yaml line 2: --retention: rule 2, {} raw 8x: at " raw 8x": invalid period "8x"`)
}

func TestHelpFitsAPerson(t *testing.T) {
	var out, errs bytes.Buffer
	_, err := parseFlags([]string{"--help"}, &out, &errs)
	require.ErrorIs(t, err, errHelp)
	text := out.String()
	for _, want := range []string{"GPU fleets", "--web.listen-address", "Writes", "Queries", "--ingester.out-of-order-time-window"} {
		require.Contains(t, text, want)
	}
	require.NotContains(t, text, "block-duration", "flags for tests are hidden")
	for line := range strings.Lines(text) {
		require.LessOrEqual(t, len(line), 121, line)
	}
}

// What deploy/kubernetes starts its processes with is understood.
func TestFlagsInKubernetes(t *testing.T) {
	dir := filepath.Join("..", "..", "deploy", "kubernetes")
	for _, role := range []string{"ingester", "distributor", "querier", "compactor"} {
		text, err := os.ReadFile(filepath.Join(dir, role+".yaml"))
		require.NoError(t, err)
		var object struct {
			Spec struct {
				Template struct {
					Spec struct {
						Containers []struct{ Args []string }
					}
				}
			}
		}
		require.NoError(t, yaml.Unmarshal(text, &object))
		args := object.Spec.Template.Spec.Containers[0].Args
		for i := range args {
			args[i] = strings.NewReplacer("/etc/varve/", dir+"/", "$(NAME)", "pod-0", "$(HOST)", "machine", "$(ZONE)", "").Replace(args[i])
		}
		f, err := parseFlags(args, io.Discard, io.Discard)
		require.NoError(t, err, role)
		require.Equal(t, role, f.roles().String())
		require.Equal(t, []string{"varve-gossip:9435"}, f.Cluster.Join)
		require.Equal(t, "pod-0", f.Node.Name)
	}
}
