package main

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier"
)

// parseServe parses the server's flags and, unless it is empty, a configuration file.
func parseServe(t *testing.T, config string, args ...string) (*serveCmd, error) {
	t.Helper()
	if config != "" {
		args = append(args, "--config.file="+writeConfig(t, config))
	}
	c, _, err := parse(args, io.Discard, io.Discard)
	if err != nil {
		return nil, err
	}
	return &c.Serve, nil
}

func writeConfig(t *testing.T, config string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "varve.yaml")
	require.NoError(t, os.WriteFile(path, []byte(config), 0o666))
	return path
}

func TestDefaults(t *testing.T) {
	f, err := parseServe(t, "")
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1:9433", f.Web.ListenAddress)
	require.Equal(t, "data", filepath.Base(f.StoragePath))
	require.NoError(t, f.validateComponents(t.Context(), t.Output()))
	require.Equal(t, "168h0m0s", f.flagValues["ingester.out-of-order-time-window"])
}

// A single process waits for 30s. A cluster member, which --target makes it, waits for the query timeout (by default
// 2m) if that is longer.
func TestShutdownTimeout(t *testing.T) {
	for args, want := range map[string]time.Duration{
		"":                                     30 * time.Second,
		"--query.timeout=10m":                  30 * time.Second,
		"--target=ingester":                    2 * time.Minute,
		"--target=querier --query.timeout=10m": 10 * time.Minute,
		"--target=querier --query.timeout=1s":  30 * time.Second,
	} {
		f, err := parseServe(t, "", strings.Fields(args)...)
		require.NoError(t, err, args)
		require.Equal(t, want, f.shutdownTimeout(), args)
	}
}

func TestConfigFile(t *testing.T) {
	f, err := parseServe(t, `
web:
  listen-address: 127.0.0.1:1
ingester:
  out-of-order-time-window: 3h   # a comment
  min-free-disk: 1MiB
limits: {max-global-series-per-tenant: 7, ingestion-rate: 2.5}
otlp:
  promote-resource-attributes: [default, a.b]
`, "--limits.max-global-series-per-tenant=8")
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1:1", f.Web.ListenAddress)
	require.Equal(t, 3*time.Hour, f.Ingester.OutOfOrderTimeWindow)
	require.EqualValues(t, 1<<20, f.Ingester.MinFreeDisk)
	require.Equal(t, 8, f.Limits.MaxGlobalSeriesPerTenant, "the command line takes precedence")
	require.Equal(t, 2.5, f.Limits.IngestionRate)
	require.Subset(t, f.distributorConfig().PromoteResourceAttributes, []string{"k8s.container.name", "a.b"})
}

func TestInvalidConfigFile(t *testing.T) {
	for _, c := range []struct{ name, config, want string }{
		{
			"mistyped key",
			"web:\n  listen-address: :1\nquery:\n  timeuot: 3h\n", "varve.yaml:4: unknown key query.timeuot",
		},
		{"unknown section", "nonsense: {a: 1}\n", "varve.yaml:1: unknown key nonsense.a"},
		{
			"duplicate key",
			"log.level: info\nlog:\n  level: warn\n", "varve.yaml:3: key log.level is already set on line 1",
		},
		{"invalid value", "query:\n  timeout: many\n", `varve.yaml:2: --query.timeout: invalid duration "many"`},
		{"mapping in a list", "cluster:\n  join: [{a: b}]\n", "varve.yaml:2: items of cluster.join must be scalars"},
		{"two documents", "web: {listen-address: a}\n---\nfoo: 1\n", "varve.yaml: line 2: multiple YAML documents"},
		{"syntax error in a second document", "web: {listen-address: a}\n---\nfoo: [", "varve.yaml: line 3"},
		{"syntax error", "http: [", "varve.yaml: line 1"},
		{"recursive anchor", "a: &a {b: *a}\n", "varve.yaml:1: keys are nested too deeply"},
		{"list at the top level", "- a\n", "varve.yaml:1: expected a mapping"},
		{"value out of range", "\nmemory.limit: 1MiB\n", "varve.yaml:2: --memory.limit: must be at least 128MiB"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := parseServe(t, c.config)
			require.ErrorContains(t, err, c.want)
		})
	}
}

func TestInvalidFlags(t *testing.T) {
	for _, c := range []struct{ args, want string }{
		{"--config.file=/no/such/file", "read config file: open /no/such/file"},
		{"--target=ingester,cook", `invalid role "cook": must be one of distributor, ingester, querier`},
		{"--target=ingester --replication-factor=0", "--replication-factor: must be between 1 and 16, got 0"},
		{"--target=distributor --write.max-decoded=49MiB", "--write.max-decoded: must be at most 48MiB in a cluster"},
		{"--target=ingester --grpc.tls.cert-file=none.pem", "--grpc.tls"},
		{"--memory.limit=1MiB", "--memory.limit: must be at least 128MiB, got 1MiB"},
		// The window (by default 7d) must not exceed the sum of the other two periods (by default 30d and 7d).
		{"--ingester.out-of-order-time-window=38d", "window (912h0m0s) must not exceed --compactor.ha-replica-retention"},
		{"--compactor.ha-replica-retention=1d --undo.window=5d", "(24h0m0s) plus --undo.window (120h0m0s)"},
	} {
		_, err := parseServe(t, "", strings.Fields(c.args)...)
		require.ErrorContains(t, err, c.want)
	}
}

// The per-request memory limit is lowered to fit --write.max-inflight-bytes. If the largest allowed request still does
// not fit, the configuration is invalid.
func TestRequestLimitFitsInflightLimit(t *testing.T) {
	for _, arg := range []string{
		"--write.max-decoded=200MiB", "--write.max-inflight-bytes=128MiB", "--write.max-decoded=1MiB",
	} {
		f, err := parseServe(t, "", arg)
		require.NoError(t, err)
		c := f.distributorConfig()
		require.NoError(t, c.Validate(), arg)
		// distributorConfig starts from the ratio of the defaults, 256 MiB to 32 MiB.
		require.LessOrEqual(t, c.MaxRequestBytes, 8*c.MaxDecodedBytes)
	}
	f, err := parseServe(t, "", "--write.max-inflight-bytes=64MiB")
	require.NoError(t, err)
	// 64 MiB are given, but 121 MiB are needed: --write.max-body (16), three times --write.max-decoded (32), and 9 of
	// slack.
	require.Regexp(t, `in-flight bytes.*67108864.*126877696`, f.validateComponents(t.Context(), t.Output()))
}

func TestInflightLimitFollowsMemoryLimit(t *testing.T) {
	for _, c := range []struct {
		name string
		args []string
		want int64
	}{
		{name: "much memory", args: []string{"--memory.limit=64GiB"}, want: 1 << 30},
		{name: "little memory", args: []string{"--memory.limit=512MiB"}, want: 256 << 20},
		{name: "just enough for the largest body", args: []string{"--memory.limit=128MiB"}, want: 121 << 20},
		{name: "set explicitly", args: []string{"--memory.limit=512MiB", "--write.max-inflight-bytes=2GiB"}, want: 2 << 30},
	} {
		t.Run(c.name, func(t *testing.T) {
			f, err := parseServe(t, "", c.args...)
			require.NoError(t, err)
			require.Equal(t, c.want, f.distributorConfig().MaxInflightBytes)
			require.NoError(t, f.distributorConfig().Validate())
		})
	}
}

func TestTenantReplicaLabels(t *testing.T) {
	want := map[string][]string{"a": {"x", "y"}, "b": {"z"}}
	for _, args := range [][]string{
		{"--deduplication.tenant-replica-label=a=x,y", "--deduplication.tenant-replica-label=b=z"},
		{"--deduplication.tenant-replica-label=a=x,y;b=z"},
	} {
		f, err := parseServe(t, "", args...)
		require.NoError(t, err, args)
		require.Equal(t, want, f.querierConfig().TenantReplicaLabels, args)
	}
	f, err := parseServe(t, "deduplication: {tenant-replica-label: 'a=x,y;b=z'}")
	require.NoError(t, err)
	require.Equal(t, want, f.querierConfig().TenantReplicaLabels)
	f, err = parseServe(t, "", "--deduplication.tenant-replica-label=a=x,b=z")
	require.NoError(t, err)
	require.ErrorContains(t, f.querierConfig().Validate(), `tenant a: invalid replica label "b=z"`)
}

func TestMetricAliases(t *testing.T) {
	f, err := parseServe(t, "")
	require.NoError(t, err)
	defaults := f.querierConfig().MetricAliases
	require.Equal(t, querier.DefaultConfig().MetricAliases, defaults)
	want := append(defaults, alias.Pair{Name: "a_bytes", Alias: "a_kb", Factor: 1024})
	for _, c := range []struct{ file, flag string }{
		{file: "query: {metric-aliases: [dcgm, a_bytes=a_kb*1024]}"},
		{flag: "--query.metric-aliases=dcgm,a_bytes=a_kb*1024"},
	} {
		f, err = parseServe(t, c.file, strings.Fields(c.flag)...)
		require.NoError(t, err)
		require.Equal(t, want, f.querierConfig().MetricAliases)
	}
	for _, c := range []struct{ file, flag string }{
		{file: "query: {metric-aliases: []}"},
		{flag: "--query.metric-aliases="},
	} {
		f, err = parseServe(t, c.file, strings.Fields(c.flag)...)
		require.NoError(t, err)
		require.Empty(t, f.querierConfig().MetricAliases)
	}
	_, err = parseServe(t, "", "--query.metric-aliases=a_bytes")
	require.ErrorContains(t, err, `--query.metric-aliases: invalid metric alias "a_bytes"`)
}

func TestRetentionRules(t *testing.T) {
	want := []string{`{__name__=~"a|b", c="}"} raw 7d, downsampled 1y`, `{} raw 1y`}
	for _, c := range []struct {
		file  string
		flags []string
	}{
		{file: "retention:\n- '" + want[0] + "'\n- '{} raw 1y'\n"},
		{flags: []string{"--retention=" + want[0], "--retention=" + want[1]}},
	} {
		f, err := parseServe(t, c.file, c.flags...)
		require.NoError(t, err)
		require.Equal(t, want, f.limits.Retention("a").Strings())
	}
	_, err := parseServe(t, "web: {listen-address: ':1'}\nretention: ['{} raw 7d', '{} raw 8x']")
	require.ErrorContains(t, err, `varve.yaml:2: --retention: rule 2, {} raw 8x: at " raw 8x": invalid period "8x"`)
}
