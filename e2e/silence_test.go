package e2e

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// silenceSite has three tenants that share an Alertmanager. In each, the alert Hot fires for the node n1.
type silenceSite struct {
	varve, alertmanager *server
}

func startSilenceSite(t *testing.T) silenceSite {
	const rules = "groups: [{name: g, rules: [{alert: Hot, expr: vector(1), labels: {node: n1, fan: a}}]}]"
	return startSilenceSiteWith(t, rules)
}

func startSilenceSiteWith(t *testing.T, rules string) silenceSite {
	dir := t.TempDir()
	credentials := ""
	addToken := func(name, grant string) {
		credentials += fmt.Sprintf("- {name: %s, token_sha256: %x, %s}\n", name, sha256.Sum256([]byte(name)), grant)
	}
	addToken("team", `scopes: [read], tenants: [anonymous], matchers: '{team="ml"}'`)
	tenants := []string{"anonymous", "a", "b"}
	for _, tenant := range tenants {
		addToken(tenant, "scopes: [read, write, silence], tenants: ["+tenant+"]")
		require.NoError(t, os.MkdirAll(filepath.Join(dir, "rules", tenant), 0o777))
		require.NoError(t, os.WriteFile(filepath.Join(dir, "rules", tenant, "hot.yml"), []byte(rules), 0o666))
	}
	require.NoError(t, os.WriteFile(filepath.Join(dir, "credentials.yaml"), []byte(credentials), 0o600))

	s := silenceSite{alertmanager: startAlertmanagerWith(t, "{route: {receiver: none}, receivers: [{name: none}]}")}
	s.varve = startVarve(t, t.TempDir(), "--rules.dir="+dir+"/rules", "--auth.credentials-file="+dir+"/credentials.yaml",
		"--alertmanager.url=http://127.0.0.1:1", "--alertmanager.url="+s.alertmanager.url, // The first is down.
		"--rules.evaluation-interval=1s", "--rules.query-offset=0s", "--rules.poll-interval=200ms")
	for _, tenant := range tenants {
		waitFor(t, "the alert fires", func() bool { return strings.Contains(s.call(t, tenant, "GET alerts", 200), "firing") })
	}
	return s
}

// call sends a request such as "GET alerts" to Varve's API, and returns the body of the response.
func (s silenceSite) call(t *testing.T, token, request string, wantStatus int) string {
	t.Helper()
	method, path, _ := strings.Cut(request, " ")
	req, err := http.NewRequestWithContext(t.Context(), method, s.varve.url+"/api/v1/"+path, nil)
	require.NoError(t, err)
	req.Header.Set("Authorization", "Bearer "+token)
	return requireResponse(t, req, wantStatus)
}

// silenceByHand creates a silence in Alertmanager itself, and returns its ID.
func (s silenceSite) silenceByHand(t *testing.T, comment string, matchers ...string) string {
	body := fmt.Sprintf(`{"matchers": [%s], "createdBy": "amtool", "comment": %q, "startsAt": %q, "endsAt": %q}`,
		strings.Join(matchers, ","), comment, time.Now().Format(time.RFC3339), time.Now().Add(time.Hour).Format(time.RFC3339))
	url := s.alertmanager.url + "/api/v2/silences"
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(body))
	require.NoError(t, err)
	req.Header.Set("Content-Type", "application/json")
	var created struct{ SilenceID string }
	mustUnmarshal(t, []byte(requireResponse(t, req, 200)), &created)
	return created.SilenceID
}

func requireResponse(t *testing.T, req *http.Request, wantStatus int) string {
	t.Helper()
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Equal(t, wantStatus, resp.StatusCode, "%s: %s", req.URL, body)
	return string(body)
}

func TestSilences(t *testing.T) {
	t.Parallel()
	s := startSilenceSite(t)
	const nothing = `{"silences":[],"alerts":[]}`

	for _, c := range []struct{ owner, other string }{{"anonymous", "a"}, {"a", "anonymous"}, {"a", "b"}} {
		t.Run(c.owner+" is hidden from "+c.other, func(t *testing.T) {
			const create = "POST silences/create?alertname=Hot&node=n1&fan=a&duration=1h&comment=mine&author=Ada"
			var created struct{ Data struct{ ID string } }
			mustUnmarshal(t, []byte(s.call(t, c.owner, create, 200)), &created)
			expire := "POST silences/expire?id=" + created.Data.ID

			assert.Contains(t, s.call(t, c.other, "GET silences", 200), nothing)
			s.call(t, c.other, expire, 404)
			list := s.call(t, c.owner, "GET silences", 200)
			assert.Contains(t, list, `"createdBy":"Ada (`+c.owner+`)"`)
			assert.Contains(t, list, `"silencedBy":"`+created.Data.ID)
			s.call(t, c.owner, expire, 200)
			assert.Contains(t, s.call(t, c.owner, "GET silences", 200), nothing)
		})
	}

	for _, c := range []struct{ name, params, want string }{
		// A silence must name one of the tenant's alerting rules. Hot has a subject label (node; see subjectLabels), so
		// the silence must have one too.
		{"foreign alert", "alertname=Watchdog&node=n1&duration=1h&comment=x", "no alerting rule"},
		{"other tenant", "alertname=Hot&node=n1&duration=1h&comment=x&varve_tenant=b", "unknown parameter"},
		{"mistyped label", "alertname=Hot&node=n1&fun=a&duration=1h&comment=x", "unknown parameter"},
		{"no subject", "alertname=Hot&duration=1h&comment=x", "name the subject"},
		{"empty subject", "alertname=Hot&node=&duration=1h&comment=x", "node must not be empty"},
		{"two nodes", "alertname=Hot&node=n1&node=n2&duration=1h&comment=x", "only once"},
		{"too long", "alertname=Hot&node=n1&duration=1y&comment=x", "from 1m to 90d"},
		{"whole cluster", "cluster=eu&duration=1h&comment=x", "a node or rack"},
		{"whole node of another tenant", "node=n1&varve_tenant=b&duration=1h&comment=x", "unknown parameter"},
		{"mistyped alertname", "alertnam=Hot&node=n1&duration=1h&comment=x", "unknown parameter"},
		{"empty alertname", "alertname=&node=n1&duration=1h&comment=x", "must not be empty"},
		{"invalid start", "node=n1&start=soon&duration=1h&comment=x", "invalid time"},
		{"past window", "node=n1&start=-2h&duration=1h&comment=x", "in the past"},
		{"distant window", "node=n1&start=%2B91d&duration=1h&comment=x", "at most 90d"},
		{"no comment", "alertname=Hot&node=n1&duration=1h", "comment is required"},
	} {
		t.Run(c.name, func(t *testing.T) {
			assert.Contains(t, s.call(t, "a", "POST silences/create?"+c.params, 400), c.want)
		})
	}

	t.Run("made by hand", func(t *testing.T) {
		const anyNode = `{"name": "node", "value": "n.*", "isRegex": true}`
		const hot = `{"name": "alertname", "value": "Hot", "isRegex": false}`
		s.silenceByHand(t, "unrelated", `{"name": "node", "value": "other", "isRegex": false}`)
		shared := s.silenceByHand(t, "for all", hot)
		broad := s.silenceByHand(t, "for b", hot, anyNode, `{"name": "varve_tenant", "value": "b", "isRegex": false}`)

		// A silence without varve_tenant mutes every tenant's alert, but only the default tenant may read it. Tenant a
		// learns only that its alert is muted.
		assert.Contains(t, s.call(t, "a", "GET silences", 200),
			`{"silences":[],"alerts":[{"labels":{"alertname":"Hot","fan":"a","node":"n1"}}]}`)
		assert.Contains(t, s.call(t, "b", "GET silences", 200), "for b")
		list := s.call(t, "anonymous", "GET silences", 200)
		assert.Contains(t, list, "for all")
		assert.NotRegexp(t, "unrelated|for b", list)
		// A tenant can expire only silences of the form that Varve creates, even if it can read others.
		s.call(t, "anonymous", "POST silences/expire?id="+shared, 404)
		s.call(t, "b", "POST silences/expire?id="+broad, 404)
	})

	s.alertmanager.kill()
	assert.Contains(t, s.call(t, "a", "GET silences", 503), "no Alertmanager answers")
}

// fireInPrometheus sends an alert as Prometheus does: to Alertmanager, and as ALERTS to a tenant.
func (s silenceSite) fireInPrometheus(t *testing.T, token string, pairs ...string) {
	encoded, err := labels.FromStrings(pairs...).MarshalJSON()
	require.NoError(t, err)
	body := strings.NewReader(fmt.Sprintf(`[{"labels": %s}]`, encoded))
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.alertmanager.url+"/api/v2/alerts", body)
	require.NoError(t, err)
	req.Header.Set("Content-Type", "application/json")
	requireResponse(t, req, 200)

	encoder := remotewrite.NewEncoder(remotewrite.Protocol1)
	ls := labels.FromStrings(append(pairs, "__name__", "ALERTS", "alertstate", "firing")...)
	encoder.Series(series.AppendLabels(nil, ls))
	encoder.Sample(0, time.Now().UnixMilli(), 1)
	samples := bytes.NewReader(encoder.Snappy())
	req, err = http.NewRequestWithContext(t.Context(), http.MethodPost, s.varve.url+"/api/v1/write", samples)
	require.NoError(t, err)
	req.Header.Set("Content-Encoding", "snappy")
	req.Header.Set("Authorization", "Bearer "+token)
	requireResponse(t, req, 204)
}

// alertsInAlertmanager returns the alerts that a query string selects, each as tenant/name/cluster/node.
func (s silenceSite) alertsInAlertmanager(t *testing.T, query string) (names []string) {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, s.alertmanager.url+"/api/v2/alerts?"+query, nil)
	require.NoError(t, err)
	var alerts []struct{ Labels map[string]string }
	mustUnmarshal(t, []byte(requireResponse(t, req, 200)), &alerts)
	for _, a := range alerts {
		l := a.Labels
		names = append(names, strings.Join([]string{l["varve_tenant"], l["alertname"], l["cluster"], l["node"]}, "/"))
	}
	return names
}

func TestSilencesOfWholeNodesAndRacks(t *testing.T) {
	t.Parallel()
	s := startSilenceSiteWith(t, `groups: [{name: g, rules: [
  {alert: Hot, expr: vector(1), labels: {cluster: eu, rack: r1, node: n1}},
  {alert: "Kube.*", expr: vector(1), labels: {cluster: eu, rack: r1, node: n1}},
  {alert: Hot, expr: vector(1), labels: {cluster: eu, rack: r1, node: n2}},
  {alert: Hot, expr: vector(1), labels: {cluster: us, rack: r2, node: n1}}]}]`)
	s.fireInPrometheus(t, "anonymous", "alertname", "KubeNodeNotReady", "cluster", "eu", "rack", "r1", "node", "n1")
	waitFor(t, "Alertmanager has all alerts", func() bool { return len(s.alertsInAlertmanager(t, "")) == 3*4+1 })
	const create = "POST silences/create?duration=1h&comment=x&"

	for _, c := range []struct {
		name, tenant, params, listed string
		silenced                     []string
	}{
		{"node", "anonymous", "cluster=eu&node=n1", `"node":"n1"`, []string{"/Hot/eu/n1", "/Kube.*/eu/n1"}},
		{"rack", "a", "rack=r1", `"rack":"r1"`, []string{"a/Hot/eu/n1", "a/Kube.*/eu/n1", "a/Hot/eu/n2"}},
		{"cluster is filled in", "a", "node=n2", `"target":{"cluster":"eu","node":"n2"}`, []string{"a/Hot/eu/n2"}},
		{"window has begun", "a", "node=n2&start=-10m", `"node":"n2"`, []string{"a/Hot/eu/n2"}},
		{"planned", "a", "node=n2&start=%2B1d", `"planned":true`, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			var created struct{ Data struct{ ID string } }
			mustUnmarshal(t, []byte(s.call(t, c.tenant, create+c.params, 200)), &created)
			assert.ElementsMatch(t, c.silenced, s.alertsInAlertmanager(t, "active=false"))
			list := s.call(t, c.tenant, "GET silences", 200)
			assert.Contains(t, list, c.listed)
			assert.Equal(t, len(c.silenced), strings.Count(list, "silencedBy"))

			s.call(t, "b", "POST silences/expire?id="+created.Data.ID, 404)
			s.call(t, c.tenant, "POST silences/expire?id="+created.Data.ID, 200)
			assert.NotContains(t, s.call(t, c.tenant, "GET silences", 200), created.Data.ID)
		})
	}
	assert.Contains(t, s.call(t, "a", create+"node=n1", 400), "name the cluster")
	assert.Contains(t, s.call(t, "a", create+"node=typo", 200), "check the name")
	s.call(t, "team", create+"node=n2", 403)
}

func TestSilencesOfAlertsWithoutACluster(t *testing.T) {
	t.Parallel()
	s := startSilenceSiteWith(t, `groups: [{name: g, rules: [
  {alert: Hot, expr: vector(1), labels: {cluster: eu.1, node: unique}},
  {alert: Own, expr: vector(1), labels: {node: unique}},
  {alert: Hot, expr: vector(1), labels: {cluster: eu.1, node: twin}},
  {alert: Hot, expr: vector(1), labels: {cluster: us, node: twin}},
  {alert: Own, expr: vector(1), labels: {node: twin}}]}]`)
	waitFor(t, "Alertmanager has all alerts", func() bool { return len(s.alertsInAlertmanager(t, "")) == 3*5 })

	for _, c := range []struct {
		name, params string
		silenced     []string
		warns        bool
	}{
		{"cluster is given", "cluster=eu.1&node=unique", []string{"a/Hot/eu.1/unique", "a/Own//unique"}, false},
		{"cluster is filled in", "node=unique", []string{"a/Hot/eu.1/unique", "a/Own//unique"}, false},
		{"two clusters have the name", "cluster=eu.1&node=twin", []string{"a/Hot/eu.1/twin"}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			response := s.call(t, "a", "POST silences/create?duration=1h&comment=x&"+c.params, 200)
			assert.Equal(t, c.warns, strings.Contains(response, "not muted"), response)
			assert.ElementsMatch(t, c.silenced, s.alertsInAlertmanager(t, "active=false"))
			assert.Contains(t, s.call(t, "a", "GET silences", 200), `"target":{"cluster":"eu.1"`)

			var created struct{ Data struct{ ID string } }
			mustUnmarshal(t, []byte(response), &created)
			s.call(t, "a", "POST silences/expire?id="+created.Data.ID, 200)
		})
	}
}

func TestSilencesOfPrometheusAlerts(t *testing.T) {
	t.Parallel()
	s := startSilenceSite(t)
	for _, tenant := range []string{"anonymous", "a"} {
		s.fireInPrometheus(t, tenant, "alertname", "Down", "node", "n1", "prometheus_replica", "a")
		s.fireInPrometheus(t, tenant, "alertname", "Down", "node", "n1", "prometheus_replica", "b")
		s.fireInPrometheus(t, tenant, "alertname", "Hot", "team", "ml") // One of Varve's rules has this name too.
	}
	const down, hot = `{"alertname":"Down","node":"n1"}`, `{"alertname":"Hot","team":"ml"}`
	assert.Contains(t, s.call(t, "anonymous", "GET alerts/external", 200),
		`{"alerts":[`+down+","+hot+`],"alertmanager":"http://127.0.0.1:1"}`)
	assert.Contains(t, s.call(t, "team", "GET alerts/external", 200), `"alerts":[`+hot+`]`)
	assert.Contains(t, s.call(t, "b", "GET alerts/external", 200), `"alerts":[]`)
	s.call(t, "anonymous", "POST silences/create?alertname=Down&node=n1&duration=1h&comment=x", 400)

	id := s.silenceByHand(t, "first", `{"name": "prometheus_replica", "value": "a", "isRegex": false}`)
	assert.Contains(t, s.call(t, "anonymous", "GET silences", 200), `"alerts":[]`, "the other server still notifies")
	s.silenceByHand(t, "second", `{"name": "prometheus_replica", "value": "b", "isRegex": false}`)
	assert.Contains(t, s.call(t, "anonymous", "GET silences", 200), down+`,"silencedBy"`)
	assert.Contains(t, s.call(t, "a", "GET silences", 200), `{"silences":[],"alerts":[]}`)
	s.call(t, "anonymous", "POST silences/expire?id="+id, 404)

	s.silenceByHand(t, "secret", `{"name": "varve_tenant", "value": "b", "isRegex": false}`)
	s.fireInPrometheus(t, "anonymous", "alertname", "Forged", "varve_tenant", "b")
	assert.NotRegexp(t, "secret|Forged", s.call(t, "anonymous", "GET silences", 200))
}
