package ruler_test

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler"
)

const configPath = "/config/v1/rules"

// expect sends a request to the configuration API, and checks the status and that the response contains text.
func (m *member) expect(tenant, method, path, body string, status int, text string) {
	m.w.t.Helper()
	rec := m.request(tenant, method, configPath+path, body)
	assert.Equal(m.w.t, status, rec.Code, "%s %s: %s", method, path, rec.Body)
	assert.Contains(m.w.t, rec.Body.String(), text)
}

func (m *member) post(tenant, namespace, name string) {
	m.w.t.Helper()
	m.expect(tenant, http.MethodPost, "/"+url.PathEscape(namespace),
		fmt.Sprintf("{name: %q, rules: [{record: one, expr: '1'}]}", name), http.StatusAccepted, `"status":"success"`)
}

// listing returns "file/group/rule:health" for each rule.
func (s shown) listing() (list []string) {
	for _, g := range s.Data.Groups {
		for _, r := range g.Rules {
			list = append(list, fmt.Sprintf("%s/%s/%s:%s", g.File, g.Name, r.Name, r.Health))
		}
	}
	return list
}

func TestConfigurationAPI(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		m := w.run("querier") // A member of this name serves the API, but evaluates no rules.
		// Grafana probes for a group that does not exist, and looks for these messages.
		m.expect("a", http.MethodGet, "/test/test", "", http.StatusNotFound, "group does not exist")
		m.expect("a", http.MethodGet, "/test", "", http.StatusNotFound, "no rule groups found")
		m.expect("a", http.MethodGet, "", "", http.StatusOK, "{}")
		const group = `{name: g, interval: 30s, query_offset: 2m, limit: 3, labels: {team: x}, rules: [
			{alert: Hot, expr: "temp\n  > 90\n", for: 5m, keep_firing_for: 1m, annotations: {a: '{{ $value }}'}}]}`
		m.post("a", "ns", "g")
		m.expect("a", http.MethodPost, "/ns", group, http.StatusAccepted, "")
		for _, c := range []struct{ path, want string }{
			{"", "ns: [" + group + "]"},
			{"/ns", "ns: [" + group + "]"},
			{"/ns/g", group},
		} {
			rec := m.request("a", http.MethodGet, configPath+c.path, "")
			require.Equal(t, "application/yaml", rec.Header().Get("Content-Type"))
			require.YAMLEq(t, c.want, rec.Body.String())
		}
		m.expect("b", http.MethodGet, "/ns/g", "", http.StatusNotFound, "")
		m.expect("b", http.MethodDelete, "/ns", "", http.StatusNotFound, "")
		require.Contains(t, m.get("a", "rules").Warnings, "no ruler is running")

		m.post("a", "ns", "h")
		m.post("a", "ns", "i")
		m.expect("a", http.MethodDelete, "/ns/g", "", http.StatusAccepted, "")
		m.expect("a", http.MethodDelete, "/ns/g", "", http.StatusNotFound, "")
		m.expect("a", http.MethodGet, "/ns/h", "", http.StatusOK, "name: h")
		m.expect("a", http.MethodDelete, "/ns", "", http.StatusAccepted, "")
		require.Empty(t, w.bucket.Objects())
	})
}

// Grafana fetches each group of /api/v1/rules, with its escaped file as the namespace. It shows a rule as being created
// or deleted unless both responses have it.
func TestListedGroupsCanBeFetched(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.also(func(c *ruler.Config, _ *ruler.Options) { c.GPU = new(gpu.DefaultConfig()) })
		const group = `{name: a/b, interval: 30s, query_offset: 2m, limit: 3, rules: [{record: one, expr: "1"},
			{alert: Hot, expr: temp > 90, for: 5m, keep_firing_for: 1m, labels: {l: x}, annotations: {a: "\t\n"}}]}`
		const object = "{kind: PrometheusRule, metadata: {namespace: ns, name: x}, spec: {groups: [" + group + "]}}"
		m := w.run("querier")
		setFile := func(name, content string) {
			w.files[name] = []byte(content)
			require.NoError(t, m.loadDir())
		}
		setFile("a/f.yml", object)
		const inFile = "/f.yml:ns%2Fx/a%2Fb"
		require.YAMLEq(t, group, m.request("a", http.MethodGet, configPath+inFile, "").Body.String())
		m.expect("b", http.MethodGet, inFile, "", http.StatusNotFound, "group does not exist")
		m.expect("a", http.MethodGet, "", "", http.StatusOK, "{}")

		// The model includes a tenant's own alerts.
		setFile("a/own.yml", "groups: [{name: varve.gpu.own, rules: [{alert: Own, expr: up}]}]")
		m.expect("a", http.MethodGet, "/own.yml/varve.gpu.own", "", http.StatusOK, "alert: Own")
		const builtIn = "/" + gpu.File + "/" + gpu.GroupName
		m.expect("a", http.MethodGet, builtIn, "", http.StatusOK, "alert: GPUMissing")
		m.expect("a", http.MethodGet, builtIn, "", http.StatusOK, "alert: Own")

		for _, path := range []string{inFile, builtIn} {
			namespace := path[:strings.LastIndex(path, "/")]
			m.expect("a", http.MethodGet, namespace, "", http.StatusNotFound, "no rule groups found")
			m.expect("a", http.MethodDelete, path, "", http.StatusBadRequest, "cannot be changed through the API")
			m.expect("a", http.MethodDelete, namespace, "", http.StatusBadRequest, "cannot be changed through the API")
			body := m.request("a", http.MethodGet, configPath+path, "").Body.String()
			m.expect("a", http.MethodPost, namespace, body, http.StatusBadRequest, "cannot be changed through the API")
		}
		require.Empty(t, w.bucket.Objects())

		// A file hides a stored group, which can still be deleted.
		m.post("a", "later.yml", "g")
		setFile("a/later.yml", "groups: [{name: g, rules: [{record: two, expr: '2'}]}]")
		m.expect("a", http.MethodGet, "/later.yml/g", "", http.StatusOK, "record: two")
		m.expect("a", http.MethodDelete, "/later.yml/g", "", http.StatusAccepted, "")
	})
}

// Files and the API accept the same fields. The API returns them as they came, or mimirtool would see a difference.
func TestFieldsOfOtherRulers(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		m := w.run("r1")
		for _, c := range []struct{ fields, offset, err string }{
			{fields: "evaluation_delay: 3m", offset: "3m"},
			{fields: "evaluation_delay: 0s", offset: "0s"},
			{fields: "evaluation_delay: 3m, query_offset: 3m", offset: "3m"},
			{fields: "align_evaluation_time_on_interval: true, partial_response_strategy: warn", offset: "1m"},
			{fields: "evaluation_delay: 3m, query_offset: 2m", err: "evaluation_delay and query_offset differ"},
			{fields: "evaluation_delay: soon", err: "not a valid duration"},
			{fields: "align_evaluation_time_on_interval: often", err: "cannot unmarshal"},
			{fields: "source_tenants: [b]", err: "source_tenants is not supported"},
		} {
			group := "{name: g, " + c.fields + ", rules: [{alert: A, expr: up}]}"
			err := w.setFile("a/f.yml", "{namespace: ns, groups: ["+group+"]}")
			if c.err != "" {
				require.ErrorContains(t, err, c.err)
				m.expect("a", http.MethodPost, "/ns", group, http.StatusBadRequest, c.err)
				continue
			}
			require.NoError(t, err)
			m.expect("a", http.MethodGet, "/f.yml:ns/g", "", http.StatusOK, "query_offset: "+c.offset)
			m.expect("a", http.MethodPost, "/ns", "{namespace: ns, "+group[1:], http.StatusAccepted, "")
			require.YAMLEq(t, group, m.request("a", http.MethodGet, configPath+"/ns/g", "").Body.String())
		}
	})
}

func TestEvaluationDelay(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const group = "{name: g, evaluation_delay: 3m, source_tenants: [], rules: [{record: one, expr: '1'}]}"
		w.run("querier").expect("a", http.MethodPost, "/ns", group, http.StatusAccepted, "")
		w.until(3.5)
		w.run("r1")
		w.until(8.5)
		require.Equal(t, "0-5:1", w.points("one"))
	})
}

func TestInvalidGroupsAreRejected(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		m := w.run("querier")
		const rules = "rules: [{alert: A, expr: up}]"
		for body, want := range map[string]string{
			"":                                     "parse rule group",
			"name: g":                              "at least one rule",
			rules:                                  "must not be empty",
			"groups: [{name: g}]":                  "field groups not found",
			"name: g\n" + rules + "\n---\nname: h": "multiple YAML documents",
			"name: g\ninterval: 1ms\n" + rules:     "at least 1s",
			"name: g\nrules: [{alert: A, expr: 'up >'}]":         `ns: group \"g\", rule 1, \"A\": could not parse`,
			"name: g\nremote_write: [{url: x}]\n" + rules:        "line 2: field remote_write not found",
			"name: g\nnamespace: other\n" + rules:                "but the path has",
			"name: g\nalertmanager_url: http://x\n" + rules:      "field alertmanager_url not found",
			"name: g\npassword_file: /etc/passwd\n" + rules:      "field password_file not found",
			"name: g\nhttp_headers: {X: {files: [f]}}\n" + rules: "field http_headers not found",
			"name: g\nrules: [{alert: A, expr: up, url: x}]":     "field url not found",
		} {
			m.expect("a", http.MethodPost, "/ns", body, http.StatusBadRequest, want)
		}
		require.Empty(t, w.bucket.Objects())
	})
}

func TestGroupLimits(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Limits = tenant.FixedLimits(tenant.Limits{MaxRuleGroups: 2, MaxRulesPerGroup: 1})
		}
		w.setRules(countRule, hotRule) // Limits do not apply to files.
		m := w.run("r1")
		other := w.run("querier")
		other.post("a", "ns", "g")
		other.post("a", "ns", "h")
		m.expect("a", http.MethodPost, "/x", "{name: i, rules: ["+hotRule+"]}", 400, "max_rule_groups is 2")
		m.expect("a", http.MethodPost, "/ns", "{name: g, rules: ["+hotRule+", "+countRule+"]}", 400, "max_rules_per_group")
		m.expect("a", http.MethodPost, "/f.yml", "{name: g, rules: ["+hotRule+"]}", 400, "defined by the file f.yml")
		m.post("a", "ns", "g")
		m.post("b", "ns", "i")
	})
}

func TestSpecialCharactersInNames(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const name = "hot + 50%?"
		m := w.run("querier")
		w.run("r1")
		m.post("a", "gpu/eu", name)
		m.post("a", "gpu%2Feu", name)
		w.until(1)
		require.Equal(t, []string{"gpu%2Feu/hot + 50%?/one:ok", "gpu/eu/hot + 50%?/one:ok"}, m.get("a", "rules").listing())
		m.expect("a", http.MethodGet, "/gpu%2Feu", "", http.StatusOK, "gpu/eu:\n")
		m.expect("a", http.MethodDelete, "/gpu%2Feu/"+url.PathEscape(name), "", http.StatusAccepted, "")
		m.expect("a", http.MethodGet, "/gpu%252Feu/"+url.PathEscape(name), "", http.StatusOK, name)
		w.until(2)
		require.Equal(t, []string{"gpu%2Feu/hot + 50%?/one:ok"}, m.get("a", "rules").listing())
	})
}

func TestUnreadableGroupsKeepRunning(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		querier := w.run("querier")
		querier.post("a", "ns", "g")
		object := slices.Collect(maps.Keys(w.bucket.Objects()))[0]
		w.until(1.5)
		m := w.run("r1")
		w.until(2.5)
		require.NoError(t, w.bucket.Upload(t.Context(), object, strings.NewReader("{corrupt")))
		querier.post("b", "ns", "h")
		w.until(3.5)
		require.Positive(t, m.metric("varve_ruler_operation_failures_total"))
		w.failList.Store(new("")) // All listings fail.
		querier.expect("a", http.MethodGet, "", "", http.StatusServiceUnavailable, "list rule groups")
		w.until(8.5)
		a, b := querier.get("a", "rules"), querier.get("b", "rules")
		require.Equal(t, []string{"ns/g/one:ok", "ns/h/one:ok"}, append(a.listing(), b.listing()...))
		require.Contains(t, strings.Join(a.Warnings, ""), object)
		require.Empty(t, b.Warnings)
		// The value is 1 at minutes 0 to 7, without a gap. The query offset is 1m, so step 8 is not due yet.
		require.Equal(t, "0-7:1", w.points("one"))

		w.failList.Store(nil)
		w.run("querier").expect("a", http.MethodDelete, "/ns/g", "", http.StatusAccepted, "")
		w.until(9)
		require.Empty(t, m.get("a", "rules").listing())
	})
}

func TestHiddenFilesAreIgnored(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.run("querier").post("a", "ns", "g")
		for _, name := range []string{"__varve__/rules/a/._g.json", "__varve__/late/a/._x.json"} {
			require.NoError(t, w.bucket.Upload(t.Context(), name, strings.NewReader("junk")))
		}
		w.run("querier").expect("a", http.MethodGet, "", "", http.StatusOK, "name: g")
		queues, err := late.List(t.Context(), w.bucket, "a")
		require.NoError(t, err)
		require.Empty(t, queues)
	})
}

func TestListingDoesNotOmitUnreadableGroups(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		running := w.run("querier")
		running.post("a", "ns", "g")
		object := slices.Collect(maps.Keys(w.bucket.Objects()))[0]
		content := string(w.bucket.Objects()[object])
		running.post("a", "ns", "h")
		store := func(content string) {
			time.Sleep(time.Minute)
			require.NoError(t, w.bucket.Upload(t.Context(), object, strings.NewReader(content)))
		}
		expectFailure := func() {
			restarted := w.run("querier")
			for _, m := range []*member{running, restarted} {
				for _, path := range []string{"", "/ns", "/ns/g"} {
					m.expect("a", http.MethodGet, path, "", http.StatusServiceUnavailable, object)
				}
				m.expect("a", http.MethodGet, "/ns/h", "", http.StatusOK, "name: h")
				m.expect("b", http.MethodGet, "", "", http.StatusOK, "{}")
			}
			restarted.expect("a", http.MethodDelete, "/ns", "", http.StatusServiceUnavailable, object)
		}
		w.failGet.Store(&object)
		expectFailure()
		w.failGet.Store(nil)
		for _, corrupt := range []string{"{corrupt", "{}", ""} {
			store(corrupt)
			expectFailure()
		}
		store(strings.Replace(content, "record: one", "record: varve:one", 1)) // It can be read, though not run.
		w.run("querier").expect("a", http.MethodGet, "", "", http.StatusOK, "varve:one")

		// What is accepted can be read again.
		// JSON escapes each < to six bytes, so 2 MiB pass the limit of a request, but exceed the 8 MiB of an object.
		large := "{name: l, rules: [{record: r, expr: up, labels: {l: '" + strings.Repeat("<", 2<<20) + "'}}]}"
		running.expect("a", http.MethodPost, "/ns", large, http.StatusBadRequest, "once it is encoded")
	})
}

// FuzzConfigurationRoundTrip checks that a valid group is accepted, and that every listing returns it unchanged.
func FuzzConfigurationRoundTrip(f *testing.F) {
	for _, expr := range []string{"\n# comment\nvector(1)\n", "\n  vector(1)\n", "\tup\n", " up\n\n", "up #\r\n", "("} {
		f.Add("ns", "g", expr, "key", "value")
	}
	for _, s := range []string{
		"<<", "~", "null", "true", "0o7", "1e3", "2001-01-01", "a: b", "- a", "#", " ", "\n", "\n a\n", "\t\n", "a\u2028 b",
		"\u0085", "\ufeff", "\x00", "\x7f", "😀", "\xff", "/", ".", "a/../b", "%2F", "---", strings.Repeat("long  ", 40),
	} {
		f.Add(s, s, "up", s, s)
		f.Add("ns", "g", "up", s, s)
	}
	f.Fuzz(func(t *testing.T, namespace, name, expr, key, value string) {
		simulate(t, func(t *testing.T, w *world) {
			pairs := map[string]string{key: value}
			want := rulefmt.RuleGroup{Name: name, Labels: pairs, Rules: []rulefmt.Rule{
				{Alert: name, Expr: expr, Labels: pairs, Annotations: pairs},
			}}
			if !utf8.ValidString(strings.Join([]string{name, expr, key, value}, " ")) {
				return // YAML cannot express it.
			}
			body := fmt.Sprintf("{name: %+q, labels: &l {? %+q : %+q}, rules: [{alert: %+[1]q, expr: %+[4]q, labels: *l, "+
				"annotations: *l}]}", name, key, value, expr)
			path := configPath + "/" + url.PathEscape(namespace)
			rec := w.run("querier").request("a", http.MethodPost, path, body)
			if rec.Code != http.StatusAccepted {
				_, err := gpu.Parse("f", []byte("groups: ["+body+"]"), rules.Defaults{Interval: time.Minute})
				if namespace == "ns" && name == "g" { // Other names may be valid in a file, but not in a path.
					require.Error(t, err, rec.Body)
				}
				require.Empty(t, w.bucket.Objects())
				return
			}
			restarted := w.run("querier")
			get := func(path string, result any) {
				rec := restarted.request("a", http.MethodGet, path, "")
				require.Equal(t, http.StatusOK, rec.Code, rec.Body)
				require.NoError(t, yaml.Unmarshal(rec.Body.Bytes(), result), rec.Body)
			}
			for _, path := range []string{configPath, path} {
				var listing map[string][]rulefmt.RuleGroup
				get(path, &listing)
				require.Equal(t, map[string][]rulefmt.RuleGroup{namespace: {want}}, listing)
			}
			var got rulefmt.RuleGroup
			path += "/" + url.PathEscape(name)
			get(path, &got)
			require.Equal(t, want, got)
			require.Equal(t, http.StatusAccepted, restarted.request("a", http.MethodDelete, path, "").Code)
			require.Empty(t, w.bucket.Objects())
		})
	})
}

func TestRulesAPIDuringTakeover(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		querier := w.run("querier")
		for i := range 30 {
			querier.expect("a", http.MethodPost, "/ns", fmt.Sprintf("{name: g%d, rules: [{alert: A%[1]d, expr: '1'}]}", i),
				http.StatusAccepted, "")
		}
		victim := w.run("r1")
		survivor := w.run("r2")
		w.run("r3")
		w.until(2.5)
		victim.kill()
		incomplete := 0
		for ; time.Now().Before(w.minute(3.5)); time.Sleep(2500 * time.Millisecond) {
			for _, m := range []*member{querier, survivor} {
				s := m.get("a", "rules")
				require.Len(t, slices.Compact(s.listing()), 30)
				if strings.Contains(fmt.Sprint(s.listing()), "unknown") {
					incomplete++
					require.NotEmpty(t, s.Warnings)
				}
				alerts := m.get("a", "alerts")
				require.LessOrEqual(t, len(alerts.Data.Alerts), 30)
				if len(alerts.Data.Alerts) < 30 {
					require.NotEmpty(t, alerts.Warnings)
				}
			}
		}
		require.Positive(t, incomplete)
		require.Empty(t, querier.get("a", "alerts").Warnings)
	})
}

func TestRulesAPIMatchesPrometheus(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 10, 0, forever)
		w.setRules(countRule, "{alert: Hot, expr: temp > 90, labels: {severity: page}, annotations: {a: '{{ $value }}'}}")
		require.NoError(t, w.setFile("a/z.yml", "groups: [{name: h, rules: [{alert: Cold, expr: temp < 0, for: 5m}]}]"))
		w.until(1.5)
		m := w.run("r1")
		w.until(1.6)
		const alert = `{"labels": {"alertname": "Hot", "gpu": "0", "severity": "page"}, "annotations": {"a": "95"},
			"state": "firing", "activeAt": "2000-01-02T00:00:00Z", "value": "9.5e+01"}`
		times := fmt.Sprintf(`"evaluationTime": 0, "lastEvaluation": %q`, w.minute(1.5).Format(time.RFC3339))
		require.JSONEq(t, `{"status": "success", "data": {"groups": [
			{"name": "g", "file": "f.yml", "interval": 60, "limit": 0, `+times+`, "rules": [
				{"type": "recording", "name": "gpus", "query": "count(temp)", "labels": {}, "health": "ok", `+times+`},
				{"type": "alerting", "name": "Hot", "query": "temp > 90", "labels": {"severity": "page"}, "health": "ok",
					"state": "firing", "duration": 0, "keepFiringFor": 0, "annotations": {"a": "{{ $value }}"},
					"alerts": [`+alert+`], `+times+`}]},
			{"name": "h", "file": "z.yml", "interval": 60, "limit": 0, `+times+`, "rules": [
				{"type": "alerting", "name": "Cold", "query": "temp < 0", "labels": {}, "health": "ok", "state": "inactive",
					"duration": 300, "keepFiringFor": 0, "annotations": {}, "alerts": [], `+times+`}]}]}}`,
			m.request("a", http.MethodGet, "/api/v1/rules", "").Body.String())
		require.JSONEq(t, `{"status": "success", "data": {"alerts": [`+alert+`]}}`,
			m.request("a", http.MethodGet, "/api/v1/alerts", "").Body.String())

		const gpus, hot, cold = "f.yml/g/gpus:ok", "f.yml/g/Hot:ok", "z.yml/h/Cold:ok"
		token := m.get("a", "rules?group_limit=1").Data.GroupNextToken
		for params, want := range map[string][]string{
			"type=alert":                        {hot, cold},
			"type=RECORD":                       {gpus},
			"rule_name[]=gpus&rule_name[]=Cold": {gpus, cold},
			"rule_group[]=h":                    {cold},
			"file[]=f.yml&type=alert":           {hot},
			"file[]=none":                       nil,
			"match[]={severity=%22page%22}":     {hot},
			"group_limit=1":                     {gpus, hot},

			"group_limit=1&group_next_token=" + token: {cold},
		} {
			assert.Equal(t, want, m.get("a", "rules?"+params).listing(), params)
		}
		require.Empty(t, m.get("a", "rules?exclude_alerts=true").Data.Groups[0].Rules[1].Alerts)
		require.Len(t, m.get("a", "rules").Data.Groups[0].Rules[1].Alerts, 1)
		for _, params := range []string{
			"type=x", "match[]={", "exclude_alerts=x", "group_limit=0", "group_next_token=" + token,
			"group_limit=1&group_next_token=x",
		} {
			assert.Equal(t, http.StatusBadRequest, m.request("a", http.MethodGet, "/api/v1/rules?"+params, "").Code, params)
		}
	})
}

func TestWarnsIfNobodyIsNotified(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.also(func(c *ruler.Config, _ *ruler.Options) { c.AlertmanagerURLs = nil })
		w.setRules("{alert: A, expr: vector(1), for: 3m}")
		m := w.run("1")
		w.until(2)
		require.Empty(t, m.get("a", "alerts").Warnings)
		w.until(6)
		require.Equal(t, []string{ruler.NoAlertmanager}, m.get("a", "alerts").Warnings)
	})
}
