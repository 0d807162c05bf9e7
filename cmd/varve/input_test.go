package main

import (
	"crypto/sha256"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// savedForms returns a text as it is, and as Notepad and PowerShell save it.
func savedForms(t *testing.T, text string) []string {
	windows := strings.ReplaceAll(text, "\n", "\r\n")
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(windows)
	require.NoError(t, err)
	return []string{text, "\ufeff" + windows, utf16}
}

func TestListsIgnoreSpaces(t *testing.T) {
	for _, config := range []string{
		"gpu:\n  team-labels: cost_center, namespace\ndeduplication:\n  replica-label: replica, prometheus_replica\n",
		"gpu.team-labels: [cost_center, namespace]\ndeduplication.replica-label: ['replica, prometheus_replica,']\n---\n",
	} {
		for _, saved := range savedForms(t, config) {
			f, err := parseServe(t, saved, "--auth.anonymous-scopes=read, write", "--slots.node-labels= a ,b",
				"--slots.node-labels=c", "--deduplication.tenant-replica-label=a = x, y; b=z;")
			require.NoError(t, err)
			assert.Equal(t, []string{"cost_center", "namespace"}, f.rulerConfig("").GPU.TeamLabels)
			assert.Equal(t, []string{"replica", "prometheus_replica"}, f.querierConfig().ReplicaLabels)
			assert.Equal(t, map[string][]string{"a": {"x", "y"}, "b": {"z"}}, f.querierConfig().TenantReplicaLabels)
			assert.Equal(t, []auth.Scope{auth.Read, auth.Write}, f.Auth.AnonymousScopes)
			assert.Equal(t, []string{"a", "b", "c"}, f.Slots.NodeLabels)
		}
	}
}

func TestUnambiguousValues(t *testing.T) {
	for _, prices := range []string{`["H100=2.50", "3.673"]`, "[H100=2.50, 3.673]", "[H100 = 2.50,3.673]"} {
		f, err := parseServe(t, "capacity: {energy-price: 1.125, price: "+prices+"}\nmemory.limit: 1.5 GiB\n"+
			"limits: {max-alerts: 1e6, max-tenants: 2_000}\ndeduplication.replica-label:\nquery.cache-size: 0")
		require.NoError(t, err, prices)
		require.Len(t, f.capacity.Prices, 2)
		assert.Equal(t, "H100", f.capacity.Prices[0].Model)
		assert.Equal(t, []float64{2.5, 3.673, 1.125},
			[]float64{f.capacity.Prices[0].PerHour, f.capacity.Prices[1].PerHour, f.capacity.EnergyPrice})
		assert.Equal(t, []int{1_000_000, 2000, 1536 << 20, 0},
			[]int{f.Limits.MaxAlerts, f.Limits.MaxTenants, int(f.MemoryLimit), int(*f.Query.CacheSize)})
		assert.Empty(t, f.ReplicaLabels)
	}
}

func TestAmbiguousFiles(t *testing.T) {
	const (
		config      = "config check --config.file="
		limits      = "config check --limits.file="
		prices      = "config check --capacity.prices-file="
		credentials = "config check --auth.credentials-file="
		objstore    = "config check --objstore.config-file="
		rules       = "rules check "
		credential  = "- name: a\n  tenants: [a]\n  scopes: [read]\n  certificate: c\n"
	)
	for _, c := range []struct{ command, content, want string }{
		{config, "capacity:\n  price: [H100=2,50]", `line 2: "H100=2,50" has a comma; write a number with a decimal point`},
		{config, "capacity:\n  price: [1,250.50]", `line 2: "1,250.50" has a comma`},
		{config, "capacity:\n  price:\n  - H100=2,50", `"2,50" has a comma`},
		{config, "capacity:\n  price: H100=2.50, A100=1.20", "has several prices"},
		{config, "capacity: {energy-price: 0,30}", `line 1: "0,30" has a comma`},
		{config, "limits.max-alerts: 0100", `:1: --limits.max-alerts: "0100" could be octal or decimal`},
		{config, "limits.ingestion-rate: 400.000", "write 400000 or 400.0000"},
		{config, "memory.limit: 1.024MiB", `:1: --memory.limit: the point in "1.024"`},
		{config, "gpu.team-labels: team namespace", `:1: --gpu.team-labels: "team namespace" is not a single item`},
		{config, "gpu.team-labels: [team;namespace]", "separate items with commas"},
		{config, "gpu.team-labels: team\u200b", "invisible character"},
		{config, "node:\n  zone: null", ":2: --node.zone: value is missing"},
		{config, "storage.path:", ":1: --storage.path: value is missing"},
		{config, "node.zone: [a]", "expected a single value"},
		{config, "deduplication.tenant-replica-label: a=x;a=y", `"a" is set twice`},
		{config, "deduplication.tenant-replica-label: a=x y", `"x y" is not a single item`},
		{config, "alertmanager.url: http://a,b", "repeat the flag for each Alertmanager"},
		{config, "log.level: info\ncapacity.operator: M\xfcller", "line 2: invalid character; save the file as UTF-8"},
		{config, "alertmanager.url: http://a:1,http://b:1", "repeat the flag for each Alertmanager"},
		{config, "a\x00:\x00 \x001\x00", "line 1: invalid character; save the file as UTF-8"},
		{config, "```yaml\nlog.level: info\n```", "line 1: remove the code fence"},
		{config, "log:\n\tlevel: info", "line 2: indent with spaces instead of a tab"},
		{rules, "groups:\n- name:\u00a0g\n  rules: []", "line 2: replace the no-break space"},
		{rules, "fields: {power_watts: [{metric: a}]}", `with a name such as "source: acme"`},
		{"config check --alertmanager.http-config-file=", "{}\n---\nbearer_token: " + canary, "line 2: multiple YAML"},
		{limits, "defaults:\n  max_series: 100.000", `line 2: max_series: the point in "100.000" could separate thousands`},
		{limits, "defaults:\n  max_series: 100,000", `line 2: max_series: "100,000" has a comma`},
		{limits, "defaults: {max_series: 100,000}", `line 1: "100,000" has a comma`},
		{limits, "defaults: {max_series: 0100}", "remove the leading zero"},
		{limits, "defaults: {metric_relabel_configs: [{action: hashmod, target_label: a, modulus: 010}]}", "octal"},
		{prices, "- {from: 2026-01-01, price: 2,50}", `line 1: "2,50" has a comma`},
		{prices, "\n- {from: 30.06.2027, price: 2}", `line 2: from must be a date such as 2026-01-01, got "30.06.2027"`},
		{prices, "- from: 2026-01-01\n  model:\n  price: 2", "line 2: value is missing"},
		{prices, "- {from: 2026-01-01, model: NVIDIA\u00a0H100, price: 2}", "unusual space"},
		{credentials, credential + "  expires: 30.06.2027", "line 5: expires: invalid time, expected a value such as 2027"},
		{credentials, credential + "  expires: 2027-06-30 12:00:00", "a time with its zone"},
		{credentials, credential + "  expires: " + canary, "line 5: expires: invalid time"},
		{credentials, credential + "---\n- " + canary, "line 5: multiple YAML documents"},
		{objstore, "type: FILESYSTEM\nconfig: {directory: a}\n---\nprefix: " + canary, "line 3: multiple YAML documents"},
		{rules, "groups: [{name: g, limit: 1.000, rules: []}]", `line 1: the point in "1.000"`},
		{rules, "source: dcgm\nrated_power: [{model: B200, watts: 1.000}]", `line 2: the point in "1.000"`},
		{rules, "source: dcgm\nfields: {power_watts: [{metric: a, factor: 010}]}", `line 2: "010" could be octal`},
		{rules, "source: dcgm\nfields: {power_watts: [{metric: a, factor: 0,001}]}", `line 2: "0,001" has a comma`},
	} {
		_, err := execute(t, strings.Fields(c.command+writeConfig(t, c.content))...)
		if assert.ErrorContains(t, err, c.want, c.content) {
			assertNoCanary(t, err.Error())
		}
	}
}

func TestAmbiguousFlags(t *testing.T) {
	for args, want := range map[string]string{
		"config check --capacity.price=H100=2,50":          `"2,50" has a comma`,
		"config check --limits.max-tenants=1.000":          "write 1000 or 1.0000",
		"config check --limits.max-tenants=1.5":            "expected an integer",
		"config check --config.file=a --config.file=b":     "merge them into one file",
		"export --start=20261220 out.csv":                  "20261220 could be a date or Unix seconds",
		"export --start=30.06.2027 out.csv":                "expected a value such as 2026-12-20T14:00:00Z",
		"bucket backup --keep=65536 dest":                  "65536 is out of range",
		"usage --top=-1":                                   "-1 is out of range",
		"import --tenant=a --label=a=1 --label=a=2 source": `"a" is set twice`,
	} {
		_, err := execute(t, strings.Fields(args)...)
		assert.ErrorContains(t, err, want, args)
	}
}

func TestFilesInAnyEncoding(t *testing.T) {
	for flags, content := range map[string]string{
		"--limits.file=":           "defaults:\n  max_series: 100000\n",
		"--capacity.prices-file=":  "- from: 2026-01-01\n  price: 2.50\n",
		"--auth.credentials-file=": "- {name: a, tenants: [a], scopes: [read], certificate: c}\n",
		"--objstore.config-file=":  "type: FILESYSTEM\nconfig: {directory: " + t.TempDir() + "}\n",

		"--target=querier --cluster.secret-file=": strings.Repeat("A", 44) + "\n",
	} {
		for _, saved := range savedForms(t, content) {
			_, err := execute(t, strings.Fields("config check "+flags+writeConfig(t, saved))...)
			assert.NoError(t, err, flags)
		}
	}
	for _, saved := range savedForms(t, "source: dcgm\nfields:\n  power_watts: [{metric: a}]\n") {
		out, err := execute(t, "rules", "check", writeConfig(t, saved))
		require.NoError(t, err)
		assert.Contains(t, out, "a source of the GPU model")
	}
	for _, saved := range savedForms(t, "rack-1\n") {
		f, err := parseServe(t, "", "--target=querier", "--node.zone-file="+writeConfig(t, saved))
		require.NoError(t, err)
		assert.Equal(t, "rack-1", f.Node.Zone)
	}
}

func TestTokensAndBodiesInAnyEncoding(t *testing.T) {
	credentials := fmt.Sprintf("- {name: a, tenants: [a], scopes: [read], expires: '2999-01-01', token_sha256: %x}\n",
		sha256.Sum256([]byte("token")))
	utf16File := writeConfig(t, savedForms(t, credentials)[2])
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+utf16File,
		"--auth.anonymous-scopes=rules")
	s.waitReady(t, http.StatusOK, "")
	query := []string{"query", "--url=http://" + s.listener.Addr().String(), "vector(1)"}
	for _, saved := range savedForms(t, "token\n") {
		_, err := execute(t, append(query, "--token-file="+writeConfig(t, saved))...)
		assert.NoError(t, err)
	}
	_, err := execute(t, append(query, "--token-file="+writeConfig(t, "\n"))...)
	assert.ErrorContains(t, err, "is empty")
	t.Setenv("VARVE_TOKEN", "\ufefftoken\r")
	_, err = execute(t, query...)
	assert.NoError(t, err)

	const path = "/prometheus/config/v1/rules/ns"
	for _, saved := range savedForms(t, "name: g\nrules: [{alert: Heiß, expr: up}]\n") {
		status, body := s.request(t, http.MethodPost, path, saved)
		assert.Equal(t, http.StatusAccepted, status, body)
	}
	status, body := s.request(t, http.MethodPost, path, "name: g\nlimit: 010\nrules: [{alert: A, expr: up}]")
	assert.Equal(t, http.StatusBadRequest, status)
	assert.Contains(t, body, "remove the leading zero")

	// An entry in UTF-8 would be garbage at the end of this file.
	_, err = execute(t, "token", "create", "--file="+utf16File, "--name=b", "--tenant=a", "--scope=read")
	assert.ErrorContains(t, err, "save the file as UTF-8")
}

func TestCAFileInAnyEncoding(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"status":"success","data":{"resultType":"vector","result":[]}}`)
	}))
	defer server.Close()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	for _, saved := range savedForms(t, string(ca)) {
		_, err := execute(t, "query", "--url="+server.URL, "--tls.ca-file="+writeConfig(t, saved), "up")
		assert.NoError(t, err)
	}
}

func writeTree(t *testing.T, files map[string]string) string {
	dir := t.TempDir()
	for name, content := range files {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o777))
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o666))
	}
	return dir
}

func TestRulesDirSkipsNoRules(t *testing.T) {
	t.Parallel()
	rules := ruleFile("r", "up")
	for _, name := range []string{"a/team-a/gpu.yml", "a/gpu.yml.txt", "a/alerts", "a/x/y/gpu.conf", "gpu.rules", "gpu"} {
		for _, saved := range savedForms(t, rules) {
			_, err := execute(t, "config", "check", "--rules.dir="+writeTree(t, map[string]string{name: saved}))
			assert.ErrorContains(t, err, strings.TrimPrefix(name, "a/")+" ")
		}
	}

	// A Kubernetes volume has links into a hidden directory.
	const version = "..2027_01_05/anonymous/"
	dir := writeTree(t, map[string]string{
		version + "gpu.rules": rules, version + "GPU.YML": savedForms(t, rules)[2],
		version + "source.yaml": savedForms(t, "source: dcgm\nfields: {power_watts: [{metric: a}]}\n")[2],
		version + "README.md":   "Like this:\n" + rules, version + "sync.sh": "kubectl get prometheusrules",
		version + "cluster.new": rules, version + "gpu.yml~": rules, version + "old.disabled/gpu.yml": rules,
		version + "tests/gpu.yml": "rule_files: [../gpu.rules]\ntests: []", "README": rules, "LICENSE": "None.",
	})
	require.NoError(t, os.Symlink("..2027_01_05", filepath.Join(dir, "..data")))
	require.NoError(t, os.Symlink("..data/anonymous", filepath.Join(dir, "anonymous")))
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--rules.dir="+dir)
	s.waitReady(t, http.StatusOK, "")

	// A misplaced file does not stop the others.
	require.NoError(t, os.WriteFile(filepath.Join(dir, version, "tests/late.yml"), []byte(rules), 0o666))
	status, _ := s.request(t, http.MethodPost, "/-/reload", "")
	require.Equal(t, http.StatusInternalServerError, status)
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, body := s.request(t, http.MethodGet, "/api/v1/rules", "")
		assert.Equal(c, 2, strings.Count(body, `"file":`), body)
		for _, want := range []string{`"file":"gpu.rules"`, `"file":"GPU.YML"`, "tests/late.yml has rules"} {
			assert.Contains(c, body, want)
		}
	}, time.Minute, 20*time.Millisecond)
}

func TestIncidentsFromSpreadsheets(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{`hot{node="a"}`, pastDay(0).Add(time.Hour), pastDay(0).Add(2 * time.Hour)})
	score := func(incidents string) (string, error) {
		return s.replay("backtest", backtestFile, pastDay(0), pastDay(1), "--incidents="+writeConfig(t, incidents))
	}
	const clean = "start,end,node\n2100-01-18T01:30:00Z,,a\n2100-01-18T05:00:00Z,,c\n"
	want, err := score(clean)
	require.NoError(t, err)
	require.Contains(t, want, "1 found, 1 missed")
	replace := func(pairs ...string) string { return strings.NewReplacer(pairs...).Replace(clean) }
	for _, incidents := range append(savedForms(t, clean),
		replace(",", ";"), replace(",", "\t"), replace(",", " , "), replace("\n", " \r"), replace("\n", ",\n,,,\n"),
		replace("start,end,node", "Start,End,Node"), "sep=;\n# Outages, by node\n"+replace(",", ";"),
		replace("T01:30:00Z", " 02:30:00+0100"),
	) {
		got, err := score(incidents)
		require.NoError(t, err, incidents)
		assert.Equal(t, want, got, incidents)
	}
	for incidents, want := range map[string]string{
		"ticket,start,node\n#12,2100-01-18T01:30:00Z,a": `the columns ["ticket"] are not labels`,
		"start,node\n18.01.2100 01:30,a":                `line 2: start must be a time with its zone`,
		"start,node\n2100-01-18 01:30:00,a":             `got "2100-01-18 01:30:00"`,
		"start,Start\n":                                 `line 1: two columns have the name "start"`,
		"start,\n2100-01-18T01:30:00Z,a":                `line 2: column 2 has the value "a", but no name`,
		"Outages\n" + clean:                             "the file must start with its header",
		"start,node\n2100-01-18T01:30:00Z,m\xfc":        "line 2: invalid character",
	} {
		_, err := score(incidents)
		assert.ErrorContains(t, err, want, incidents)
	}
}

func TestExportedCSVHasNoFormulas(t *testing.T) {
	dir := t.TempDir()
	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	at := time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC)
	buildtest.Upload(t, bkt, "acme", blocktest.Write(t, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "@m", "=name", "-1", "le", "+Inf", "user", "=1+1")
		_, err := app.Append(0, ls, 0, at.UnixMilli(), -1.5, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	}))
	out, err := execute(t, "export", "--storage.path="+dir, `--match={user!=""}`, "--format=csv", "-")
	require.NoError(t, err)
	require.Equal(t, "time,metric,value,'=name,le,user\n2026-12-20T14:00:00.000Z,'@m,-1.5,'-1,+Inf,'=1+1\n", out)
}
