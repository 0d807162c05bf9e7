package main

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// The GPU model (package gpu) owns the metric names that start with "varve:", and the rule groups varve.gpu and
// varve.gpu.*, which only admins may change. "varve.gpus" is an ordinary group. gpu.ActionMetric records an operator's
// decision about a GPU, so writing it needs the admin scope. GPULost is one of the model's built-in alerts.

// startWithTokens starts a server with the GPU model, and the tokens user, admin and team for the default tenant.
func startWithTokens(t *testing.T, args ...string) *server {
	credentials := ""
	for name, permissions := range map[string]string{
		"user":  "scopes: [read, write, rules]",
		"admin": "scopes: [read, write, rules, admin]",
		"team":  `scopes: [read], matchers: '{namespace="own"}'`,
	} {
		credentials += fmt.Sprintf("- {name: %s, tenants: [anonymous], %s, token_sha256: %x}\n",
			name, permissions, sha256.Sum256([]byte(name)))
	}
	return startGPUServer(t, append(args, "--auth.credentials-file="+writeConfig(t, credentials))...)
}

func bearer(token string) []string { return []string{"Authorization", "Bearer " + token} }

func TestWritesOfReservedNames(t *testing.T) {
	t.Parallel()
	s := startWithTokens(t, "--limits.file="+writeConfig(t, `tenants: {anonymous: {metric_relabel_configs: [
		{source_labels: [__name__], regex: "renamed_(.*)", target_label: __name__, replacement: "varve:$1"}]}}`))
	now := time.Now()
	// Each request also has the series ordinary{case=id}.
	remoteWrite := func(p remotewrite.Protocol) func(token, name, id string) (int, string) {
		return func(token, name, id string) (int, string) {
			e := remotewrite.NewEncoder(p)
			header := http.Header{}
			for _, name := range []string{name, "ordinary"} {
				e.Series(series.FromStrings("__name__", name, "case", id))
				e.Sample(0, now.UnixMilli(), 1)
			}
			remotewrite.SetRequestHeaders(header, p)
			pairs := bearer(token)
			for name := range header {
				pairs = append(pairs, name, header.Get(name))
			}
			return s.requestWith(t, "POST", "/api/v1/write", string(e.Snappy()), pairs...)
		}
	}
	otlp := func(token, name, id string) (int, string) {
		point := fmt.Sprintf(`"gauge": {"dataPoints": [{"timeUnixNano": "%d", "asDouble": 1,
			"attributes": [{"key": "case", "value": {"stringValue": %q}}]}]}`, now.UnixNano(), id)
		body := fmt.Sprintf(`{"resourceMetrics": [{"scopeMetrics": [{"metrics": [
			{"name": %q, %s}, {"name": "ordinary", %[2]s}]}]}]}`,
			strings.ReplaceAll(name, "_", "."), point) // Translation restores the underscores.
		header := append(bearer(token), "Content-Type", "application/json")
		return s.requestWith(t, "POST", "/otlp/v1/metrics", body, header...)
	}
	for protocol, write := range map[string]func(token, name, id string) (int, string){
		"1.0":  remoteWrite(remotewrite.Protocol1),
		"2.0":  remoteWrite(remotewrite.Protocol2),
		"OTLP": otlp,
	} {
		// A repeated series finds the cache entry that the other writer has left.
		for _, c := range []struct{ token, name, want string }{
			{"user", ledger.TeamSeconds, "reserved for the GPU model"},
			{"admin", ledger.TeamSeconds, "reserved for the GPU model"},
			{"user", "renamed_gpu_model_timestamp_seconds", "reserved for the GPU model"},
			{"user", gpu.ActionMetric, "needs the admin scope"},
			{"admin", gpu.ActionMetric, ""},
			{"user", gpu.ActionMetric, "needs the admin scope"},
		} {
			status, body := write(c.token, c.name, protocol+c.name)
			rejected := c.want != ""
			// OTLP reports rejected samples in the body of a successful response.
			assert.Equal(t, rejected && protocol != "OTLP", status == http.StatusBadRequest, "%s %v", protocol, c)
			assert.Equal(t, rejected, strings.Contains(body, "reserved_name: 1)"), "%s %v: %s", protocol, c, body)
			assert.Contains(t, body, c.want, protocol)
		}
	}
	// Each of the three protocols has stored the admin's action, and an ordinary series for each of the three names in
	// the table, even where the other series of the request was rejected.
	s.waitModel(t, `count(ordinary) == 9 and count({case!=""}) == 12 and count(`+gpu.ActionMetric+`) == 3`,
		bearer("user")...)

	_, err := execute(t, "config", "check", "--query.metric-aliases="+ledger.TeamSeconds+"=other")
	require.ErrorContains(t, err, "reserved for the GPU model")
}

func TestRulesThatChangeTheModel(t *testing.T) {
	t.Parallel()
	s := startWithTokens(t)
	const (
		config   = "/config/v1/rules/ns"
		backfill = "/api/v1/rules/backfill?start=1700000000&end=1700000060"
		reserved = "reserved for the GPU model"
		admin    = "needs the admin scope"
		clash    = "GPULost runs in addition to the built-in alert"
		alert    = "{name: varve.gpu.dcgm, rules: [{alert: A, expr: up}]}"
	)
	record := func(group, name string) string {
		return fmt.Sprintf("{name: %s, rules: [{record: %q, expr: up}]}", group, name)
	}
	// The requests run in order, and each finds the groups that the earlier ones have stored.
	for _, c := range []struct {
		token, method, path, body string
		status                    int
		want                      string
	}{
		{"user", "POST", config, record("g", ledger.TeamSeconds), 400, reserved},
		{"admin", "POST", config, record("varve.gpus", ledger.TeamSeconds), 400, reserved},
		// Neither a YAML alias nor a __name__ label gets a reserved name past the check.
		{"user", "POST", config, "{name: &n 'varve:x', rules: [{record: *n, expr: up}]}", 400, reserved},
		{"user", "POST", config, "{name: g, rules: [{record: r, expr: up, labels: {__name__: 'varve:x'}}]}", 400, "__name__"},
		{"user", "POST", config, "{name: g, labels: {__name__: 'varve:x'}, rules: [{record: r, expr: up}]}", 400, "__name__"},
		{"admin", "POST", backfill, "groups: [" + record("g", ledger.TeamSeconds) + "]", 400, reserved},
		{"user", "POST", config, record("varve.gpu.x", ledger.TeamSeconds), 403, reserved},
		{"user", "POST", config, record("varve.gpu.dcgm", "varve:custom"), 403, admin},
		{"user", "POST", config, record("g", gpu.ActionMetric), 403, admin},
		{"admin", "POST", config, record("g", gpu.ActionMetric), 202, ""},
		{"user", "POST", config, alert, 403, admin},
		{"user", "POST", config, "{name: varve.gpu.alerts, rules: [{alert: GPULost, expr: vector(0) > 0}]}", 403, admin},
		{"user", "POST", config, "{name: own, rules: [{alert: A, expr: 'varve:gpu_healthy == 0'}]}", 202, ""},
		{"user", "POST", config, "{name: varve.gpu, rules: [{alert: GPULost, expr: up}]}", 403, admin},
		{"user", "POST", config, "{name: own, rules: [{alert: GPULost, expr: up}]}", 202, clash},
		{"admin", "GET", "/api/v1/rules", "", 200, clash},
		// The admin's group g records gpu.ActionMetric.
		{"user", "DELETE", config + "/g", "", 403, admin},
		{"admin", "POST", config, alert, 202, ""},
		{"user", "DELETE", config + "/varve.gpu.dcgm", "", 403, admin},
		{"admin", "POST", config, record("varve.gpu.dcgm", "varve:custom"), 202, ""},
		// Removing an override changes the model too.
		{"user", "POST", config, alert, 403, admin},
		{"user", "DELETE", config + "/varve.gpu.dcgm", "", 403, admin},
		{"user", "DELETE", config, "", 403, admin},
		{"admin", "DELETE", config, "", 202, ""},
	} {
		status, body := s.requestWith(t, c.method, c.path, c.body, bearer(c.token)...)
		assert.Equal(t, c.status, status, "%v: %s", c, body)
		assert.Contains(t, body, c.want, c)
	}
}

func TestRestrictedBacktestHidesTheTenantsRules(t *testing.T) {
	t.Parallel()
	s := startWithTokens(t)
	const group = `{name: varve.gpu.x, rules: [{alert: secret, expr: vector(1)}]}`
	status, body := s.requestWith(t, "POST", "/config/v1/rules/ns", group, bearer("admin")...)
	require.Equal(t, http.StatusAccepted, status, body)
	params := url.Values{"gpu": {"true"}, "start": {"1700000000"}, "end": {"1700000010"}}
	for _, file := range []string{"", "groups: [{name: varve.gpu.own, rules: [{alert: A, expr: up}]}]"} {
		for token, sees := range map[string]bool{"user": true, "team": false} {
			_, body := s.requestWith(t, "POST", "/api/v1/rules/backtest?"+params.Encode(), file, bearer(token)...)
			require.Contains(t, body, "GPULost")
			require.Contains(t, body, `"done":true`)
			require.Equal(t, sees, strings.Contains(body, "secret"), body)
		}
		params.Del("gpu") // A group that extends the model implies it.
	}
}

func TestRulesCheckWarnsOfClashes(t *testing.T) {
	for group, warns := range map[string]bool{"varve.gpu": false, "varve.gpu.x": false, "varve.gpus": true} {
		file := writeConfig(t, "groups: [{name: "+group+", rules: [{alert: GPULost, expr: up}]}]")
		out, err := execute(t, "rules", "check", file)
		require.NoError(t, err)
		assert.Equal(t, warns, strings.Contains(out, "runs in addition"), out)
	}
}
