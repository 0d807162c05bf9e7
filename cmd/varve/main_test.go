package main

import (
	"bytes"
	"encoding/json"
	"io"
	"os"
	"runtime/debug"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
)

func TestMain(m *testing.M) {
	// The servers in these tests have small heaps, so at the default they spend a quarter of their time in collections.
	debug.SetGCPercent(400)
	os.Exit(m.Run())
}

// skipIfShort leaves a slow test to make test-long.
func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("runs in make test-long")
	}
}

// scaled returns the size of a test with and without -short.
func scaled(short, long int) int {
	if testing.Short() {
		return short
	}
	return long
}

// execute runs a command line and returns its standard output.
func execute(t *testing.T, args ...string) (string, error) {
	t.Helper()
	var out bytes.Buffer
	err := run(cli.Env{Ctx: t.Context(), Stdout: &out, Stderr: io.Discard, Now: time.Now}, args)
	return out.String(), err
}

func TestServeIsTheDefaultCommand(t *testing.T) {
	implicit, err := parseServe(t, "", "--query.timeout=1d")
	require.NoError(t, err)
	explicit, err := parseServe(t, "", "serve", "--query.timeout=1d")
	require.NoError(t, err)
	require.Equal(t, "24h0m0s", implicit.flagValues["query.timeout"])
	require.Equal(t, implicit.flagValues, explicit.flagValues)

	_, err = execute(t, "improt")
	require.ErrorContains(t, err, "improt")
}

func TestHelp(t *testing.T) {
	for command, want := range map[string][]string{
		"":             {"GPU fleets", "serve", "import", "export", "bucket ls", "config check", "version", "completion"},
		"serve":        {"Examples:", "\nWrites\n", "\nQueries\n", "--web.listen-address", "Default: 127.0.0.1:9433"},
		"import":       {"Examples:", "--from-tenant", "--storage.path"},
		"export":       {"Examples:", "--max-time"},
		"bucket":       {"Examples:", "retention-preview"},
		"config check": {"Examples:"},
		"completion":   {"varve completion fish"},
	} {
		out, err := execute(t, append(strings.Fields(command), "--help")...)
		require.NoError(t, err, command)
		for _, text := range want {
			require.Contains(t, out, text, command)
		}
		require.NotContains(t, out, "block-duration", "test-only flags must be hidden")
		for line := range strings.Lines(out) {
			require.LessOrEqual(t, len(line), 121, line)
		}
	}
}

func TestVersion(t *testing.T) {
	for _, arg := range []string{"version", "--version"} {
		out, err := execute(t, arg)
		require.NoError(t, err)
		require.Equal(t, versionText()+"\n", out)
	}
}

func TestConfigCheck(t *testing.T) {
	storage := t.TempDir() + "/data"
	out, err := execute(t, "config", "check", writeConfig(t, "storage.path: "+storage))
	require.NoError(t, err)
	require.Contains(t, out, "varve.yaml is valid")
	require.NoDirExists(t, storage)

	// The image's arguments listen on all interfaces.
	dockerfile, err := os.ReadFile("../../deploy/Dockerfile")
	require.NoError(t, err)
	_, cmd, _ := strings.Cut(string(dockerfile), "\nCMD ")
	var args []string
	require.NoError(t, json.Unmarshal([]byte(cmd), &args))
	args = append([]string{"config", "check", writeConfig(t, "log.level: info")}, args...)
	_, err = execute(t, args...)
	require.ErrorContains(t, err, "must know whom to admit")
	_, err = execute(t, append(args, "--auth.anonymous-scopes=read,write")...)
	require.NoError(t, err)
	_, err = execute(t, "config", "check", writeConfig(t, "auth.credentials-file: /missing/credentials.yaml"))
	require.ErrorContains(t, err, "open /missing/credentials.yaml")

	config := writeConfig(t, "memory.limit: 1GiB")
	_, err = execute(t, "config", "check", config, "--tenant.required=false")
	require.NoError(t, err)
	_, err = execute(t, "config", "check", config, "--memory.limit=2MiB")
	require.Regexp(t, "^--memory.limit: ", err, "the file must not be blamed for a command-line value")
	_, err = execute(t, "config", "check", "--limits.file", writeConfig(t, "tenants: {a: {max_series: 5}}"))
	require.NoError(t, err)
	_, err = execute(t, "config", "check", "--limits.file="+config)
	require.ErrorContains(t, err, "line 1")
	_, err = execute(t, "config", "check", "")
	require.Error(t, err)

	for _, c := range []struct{ config, flags, want string }{
		{"query: {timeuot: 1m}", "", "varve.yaml:1: unknown key query.timeuot"},
		{"retention: ['{} raw 8x']", "", "varve.yaml:1: --retention: rule 1"},
		{"limits.ingestion-rate: -1", "", "ingestion_rate must not be negative"},
		{"limits: {ingestion-rate: 5, ingestion-burst-size: 0}", "", "ingestion_burst_size must be positive"},
		{"limits.max-tenants: 0", "", "tenants"}, // Rejected by a component, not by the parser.
		{"objstore.config-file: /no/such/file", "", "--objstore.config-file: "},
		{"web.listen-address: 9433", "", "--web.listen-address: address 9433: missing port"},
		{"web.listen-address: ':9433'", "", "set --auth.credentials-file"},
		{"auth.credentials-file: main.go", "", "--auth.credentials-file: "},
		{"auth.anonymous-scopes: [root]", "", `unknown scope "root"`},
		{"web.cors.origin: ['*']", "", "CORS origin"},
		{"web.tls.cert-file: main.go", "", "--web.tls: "},
		{"tenant.default: a/b", "", "default tenant"},
		{"gossip.listen-address: ':99999'", "", "--gossip.listen-address: "},
		{"cluster.secret-file: main.go", "--target=querier", "--cluster.secret-file: line 1: secret is not base64"},
		{"cluster.name: x", "--target=compactor", "--gossip.listen-address=:9435 is not a loopback IP address"},
		{"replication-factor: 0", "--target=ingester", "varve.yaml:1: --replication-factor"},
	} {
		out, err := execute(t, append([]string{"config", "check", writeConfig(t, c.config)}, strings.Fields(c.flags)...)...)
		require.ErrorContains(t, err, c.want)
		require.Empty(t, out)
	}
}

func TestCompletion(t *testing.T) {
	script, err := execute(t, "completion", "bash")
	require.NoError(t, err)
	require.Contains(t, script, "-C varve varve")

	for line, want := range map[string][]string{
		"varve co":                     {"config", "completion"},
		"varve bucket ve":              {"verify"},
		"varve --query.ti":             {"--query.timeout"},
		"varve serve --log.format ":    {"logfmt", "json"},
		"varve export --m":             {"--min-time", "--max-time", "--match"},
		"varve export --query.ti":      nil,
		"varve --ingester.block-durat": nil,
	} {
		t.Setenv("COMP_LINE", line)
		out, err := execute(t)
		require.NoError(t, err)
		require.ElementsMatch(t, want, strings.Fields(out), line)
	}
}
