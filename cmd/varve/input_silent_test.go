package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Each of these could pass for a value that matches nothing, or everything.
func TestSilentMisreadsAreRefused(t *testing.T) {
	const (
		config   = "config check --config.file="
		limits   = "config check --limits.file="
		prices   = "config check --capacity.prices-file="
		importer = "import --dry-run http://127.0.0.1:1 --from-http-config="
		notItem  = "is not a single item"
	)
	for _, c := range []struct{ command, content, want string }{
		{config, `gpu.team-labels: "[team,namespace]"`, notItem},
		{config, `gpu.team-labels: "'team'"`, notItem},
		{config, "gpu.team-labels: “team”", notItem},
		{config, "gpu.team-labels: team|namespace", notItem},
		{config, "query.metric-aliases: dcgm a=b", notItem},
		{config, "query.metric-aliases: a=b;c=d", notItem},
		{config, "capacity.price: H100,A100=2", "several prices or models"},
		{config, "capacity.price: 2.5;H100=3", "several prices or models"},
		{config, "alertmanager.url:", ":1: --alertmanager.url: value is missing"},
		{config, `alertmanager.url: ""`, "URL 1 is invalid"},
		{config, "retention:", ":1: --retention: value is missing"},
		{config, "config: {file: other.yml}", ":1: a configuration file cannot include another"},
		{limits, "defaults:\n  metric_relabel_configs:\n  - action: labeldrop\n    regex:", "4: regex: missing value"},
		{prices, "- {from: 2026-01-01, price: 2, tenant: 'a, b'}", `line 1: tenant name "a, b"`},
		{importer, "basic_auth: {username: a, password:" + canary + "}", "line 1: unknown key"},
		{importer, "{}\n---\nbearer_token: " + canary, "line 2: multiple YAML documents"},
	} {
		args := strings.Fields(c.command + writeConfig(t, c.content))
		_, err := execute(t, append(args, "--storage.path="+t.TempDir())...)
		if assert.ErrorContains(t, err, c.want, c.content) {
			assertNoCanary(t, err.Error())
		}
	}
}

func TestUnusualButClearInput(t *testing.T) {
	rules := writeTree(t, map[string]string{
		"a/gpu.yml.dpkg-dist": ruleFile("r", "up"), "a/gpu.yml.rpmnew": ruleFile("r", "up"),
	})
	_, err := execute(t, "config", "check", "--rules.dir="+rules, "--query.metric-aliases=dcgm, a = b * 1024",
		"--web.cors.origin=http://[::1]:3000",
		"--config.file="+writeConfig(t, "alertmanager.url: []\nretention: []\ngpu.rack-labels:"),
		"--auth.credentials-file="+writeConfig(t,
			"- {name: a, tenants: [a], scopes: [read], certificate: c, expires: 2027-6-1}"))
	require.NoError(t, err)
}
