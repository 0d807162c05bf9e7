package e2e

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// silenceSite has three tenants that share an Alertmanager. In each, the alert Hot fires for the node n1.
type silenceSite struct {
	varve, alertmanager *server
}

func startSilenceSite(t *testing.T) silenceSite {
	const rules = "groups: [{name: g, rules: [{alert: Hot, expr: vector(1), labels: {node: n1, fan: a}}]}]"
	dir := t.TempDir()
	credentials := ""
	addToken := func(name, grant string) {
		credentials += fmt.Sprintf("- {name: %s, token_sha256: %x, %s}\n", name, sha256.Sum256([]byte(name)), grant)
	}
	tenants := []string{"anonymous", "a", "b"}
	for _, tenant := range tenants {
		addToken(tenant, "scopes: [read, silence], tenants: ["+tenant+"]")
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
