package main

import (
	"bytes"
	"encoding/json"
	"io"
	"os"
	"reflect"
	"runtime/debug"
	"strings"
	"testing"
	"time"

	"github.com/alecthomas/kong"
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
		"export":       {"Examples:", "--end"},
		"bucket":       {"Examples:", "retention-preview"},
		"config check": {"Examples:"},
		"completion":   {"varve completion fish"},
	} {
		out, err := execute(t, append(strings.Fields(command), "--help")...)
		require.NoError(t, err, command)
		same, err := execute(t, strings.Fields("help "+command)...)
		require.NoError(t, err, command)
		require.Equal(t, out, same)
		for _, text := range want {
			require.Contains(t, out, text, command)
		}
		require.NotContains(t, out, "block-duration", "test-only flags must be hidden")
		for line := range strings.Lines(out) {
			require.LessOrEqual(t, len(line), 121, line) // 120 columns and the newline.
		}
	}
}

func TestHelpForUnknownCommand(t *testing.T) {
	for _, command := range []string{"improt", "bucket lss"} {
		_, err := execute(t, strings.Fields("help "+command)...)
		require.ErrorContains(t, err, "unexpected argument")
	}
}

func TestDurations(t *testing.T) {
	count := 0
	require.NoError(t, kong.Visit(newParser(&commands{}).Model, func(node kong.Visitable, next kong.Next) error {
		if f, ok := node.(*kong.Flag); ok && f.Target.Type() == reflect.TypeFor[time.Duration]() {
			require.NoError(t, f.Parse(kong.Scan("1y2w3d"), f.Target), f.Name)
			require.Equal(t, (365+14+3)*day, f.Target.Interface(), f.Name)
			count++
		}
		return next(nil)
	}))
	require.Greater(t, count, 20)

	for _, arg := range []string{
		"--retention=1y", writeConfig(t, "retention: 2w"), writeConfig(t, "{retention: [7d], gpu.expiry: 2w}"),
		"--limits.file=" + writeConfig(t, "tenants: {a: {retention: 1y, max_query_length: 2w}}"),
	} {
		_, err := execute(t, "config", "check", arg)
		require.NoError(t, err, arg)
	}
	_, err := execute(t, "config", "check", "--retention=1h")
	require.ErrorContains(t, err, "at least 1d")
}

func TestConfigCheckOfBuckets(t *testing.T) {
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", "")
	dir := t.TempDir()
	check := func(config string) error {
		_, err := execute(t, "config", "check", "--storage.path="+dir, "--objstore.config-file="+writeConfig(t, config))
		return err
	}
	// The loop closes the braces of each configuration. An empty want means that it is valid.
	const s3 = "S3, config: {bucket: varve, endpoint: s3.invalid"
	const azure = "AZURE, config: {storage_account: a, container: c"
	for config, want := range map[string]string{
		s3:                                  "",
		s3 + ", access_key: key":            "secret_key",
		s3 + ", buckte: a":                  "line 1",
		s3 + ", sse_config: {type: none}":   "SSE",
		s3 + "/path":                        "Endpoint",
		"S3, config: {bucket: varve":        "no s3 endpoint",
		"S3, config: {endpoint: s3.invalid": "Bucket name",
		"GCS, config: {bucket: varve":       "",
		"GCS, config: {":                    "bucket name",
		"GCS, config: {bucket: varve, service_account: nonsense": "credentials",
		azure + ", storage_create_container: true":               "",
		azure + ", storage_account_key: not-base64":              "decode account key",
		"AZURE, config: {storage_account: a":                     "container",
		"FILESYSTEM, config: {directory: " + dir + "/new/bucket": "",
		"FILESYSTEM, config: {directory: main.go/bucket":         "not a directory",
		"FILESYSTEM, config: {":                                  "directory is missing",
		"SWIFT, config: {":                                       "type must be",
	} {
		err := check("{type: " + config + "}}")
		if want == "" {
			require.NoError(t, err, config)
		} else {
			require.ErrorContains(t, err, want, config)
		}
	}
	require.NoDirExists(t, dir+"/new")
	for _, kind := range []string{"S3", "GCS", "AZURE", "FILESYSTEM"} {
		require.Error(t, check("type: "+kind), kind)
	}

	// The data directory now belongs to an installation of which the bucket has no record, as if it were not mounted.
	require.NoError(t, os.WriteFile(dir+"/installation.json", []byte(`{"id":"other"}`), 0o666))
	require.ErrorContains(t, check("{type: FILESYSTEM, config: {directory: "+dir+"}}"), "is it mounted?")
}

func TestVersion(t *testing.T) {
	for _, arg := range []string{"version", "--version"} {
		out, err := execute(t, arg)
		require.NoError(t, err)
		require.Equal(t, versionText()+"\n", out)
	}
}

func TestConfigCheckReadsTheOrganization(t *testing.T) {
	check := func(content string) error {
		_, err := execute(t, "config", "check", "--capacity.organization-file="+writeConfig(t, content))
		return err
	}
	require.NoError(t, check("teams: [{from: 2026-01-01, team: a, budget: 1, per: year}]"))
	require.ErrorContains(t, check("teams: [{from: 2026-01-01, team: a, budget: 1}]"),
		"--capacity.organization-file: line 1: per")
}

func TestConfigCheckReadsPrices(t *testing.T) {
	check := func(path string) error {
		_, err := execute(t, "config", "check", "--capacity.prices-file="+path)
		return err
	}
	require.NoError(t, check(writeConfig(t, "[{from: 2026-01-01, price: 2.50}]")))
	require.ErrorContains(t, check(writeConfig(t, "[{from: soon, price: 2.50}]")), "--capacity.prices-file: line 1")
	require.ErrorIs(t, check(t.TempDir()+"/missing.yaml"), os.ErrNotExist)
}

func TestConfigCheck(t *testing.T) {
	storage := t.TempDir() + "/data"
	out, err := execute(t, "config", "check", writeConfig(t, "storage.path: "+storage))
	require.NoError(t, err)
	require.Contains(t, out, "varve.yaml is valid")
	require.NoDirExists(t, storage)

	// The image's arguments listen on all interfaces, which requires credentials or explicit anonymous access.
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

	// main.go stands for a file that exists, but has invalid content.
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
		"varve export --m":             {"--match"},
		"varve export --query.ti":      nil, // A flag of another command.
		"varve --ingester.block-durat": nil, // A hidden flag.
	} {
		t.Setenv("COMP_LINE", line) // This is how Bash asks a program for completions.
		out, err := execute(t)
		require.NoError(t, err)
		require.ElementsMatch(t, want, strings.Fields(out), line)
	}
}
