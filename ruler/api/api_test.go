package api_test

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
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// listing returns "file/group/rule:health" for each rule.
func listing(s rulertest.Shown) (list []string) {
	for _, g := range s.Data.Groups {
		for _, r := range g.Rules {
			list = append(list, fmt.Sprintf("%s/%s/%s:%s", g.File, g.Name, r.Name, r.Health))
		}
	}
	return list
}

func TestConfigurationAPI(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		m := w.Run("querier") // A member of this name serves the API, but evaluates no rules.
		// Grafana probes for a group that does not exist, and looks for these messages.
		m.Expect("a", http.MethodGet, "/test/test", "", http.StatusNotFound, "group does not exist")
		m.Expect("a", http.MethodGet, "/test", "", http.StatusNotFound, "no rule groups found")
		m.Expect("a", http.MethodGet, "", "", http.StatusOK, "{}")
		const group = `{name: g, interval: 30s, query_offset: 2m, limit: 3, labels: {team: x}, rules: [
			{alert: Hot, expr: "temp\n  > 90\n", for: 5m, keep_firing_for: 1m, annotations: {a: '{{ $value }}'}}]}`
		m.Post("a", "ns", "g")
		m.Expect("a", http.MethodPost, "/ns", group, http.StatusAccepted, "")
		for _, c := range []struct{ path, want string }{
			{"", "ns: [" + group + "]"},
			{"/ns", "ns: [" + group + "]"},
			{"/ns/g", group},
		} {
			rec := m.Request("a", http.MethodGet, rulertest.ConfigPath+c.path, "")
			require.Equal(t, "application/yaml", rec.Header().Get("Content-Type"))
			require.YAMLEq(t, c.want, rec.Body.String())
		}
		m.Expect("b", http.MethodGet, "/ns/g", "", http.StatusNotFound, "")
		m.Expect("b", http.MethodDelete, "/ns", "", http.StatusNotFound, "")
		require.Contains(t, m.Get("a", "rules").Warnings, "no ruler is running")

		m.Post("a", "ns", "h")
		m.Post("a", "ns", "i")
		m.Expect("a", http.MethodDelete, "/ns/g", "", http.StatusAccepted, "")
		m.Expect("a", http.MethodDelete, "/ns/g", "", http.StatusNotFound, "")
		m.Expect("a", http.MethodGet, "/ns/h", "", http.StatusOK, "name: h")
		m.Expect("a", http.MethodDelete, "/ns", "", http.StatusAccepted, "")
		require.Empty(t, w.Bucket.Objects())
	})
}

// Grafana fetches each group of /api/v1/rules, with its escaped file as the namespace. It shows a rule as being created
// or deleted unless both responses have it.
func TestListedGroupsCanBeFetched(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		const group = `{name: a/b, interval: 30s, query_offset: 2m, limit: 3, rules: [{record: one, expr: "1"},
			{alert: Hot, expr: temp > 90, for: 5m, keep_firing_for: 1m, labels: {l: x}, annotations: {a: "\t\n"}}]}`
		const object = "{kind: PrometheusRule, metadata: {namespace: ns, name: x}, spec: {groups: [" + group + "]}}"
		m := w.Run("querier")
		setFile := func(name, content string) {
			w.Files[name] = []byte(content)
			require.NoError(t, m.LoadDir())
		}
		setFile("a/f.yml", object)
		const inFile = "/f.yml:ns%2Fx/a%2Fb"
		require.YAMLEq(t, group, m.Request("a", http.MethodGet, rulertest.ConfigPath+inFile, "").Body.String())
		m.Expect("b", http.MethodGet, inFile, "", http.StatusNotFound, "group does not exist")
		m.Expect("a", http.MethodGet, "", "", http.StatusOK, "{}")

		// The model includes a tenant's own alerts.
		setFile("a/own.yml", "groups: [{name: varve.gpu.own, rules: [{alert: Own, expr: up}]}]")
		m.Expect("a", http.MethodGet, "/own.yml/varve.gpu.own", "", http.StatusOK, "alert: Own")
		const builtIn = "/" + gpu.File + "/" + gpu.GroupName
		m.Expect("a", http.MethodGet, builtIn, "", http.StatusOK, "alert: GPUMissing")
		m.Expect("a", http.MethodGet, builtIn, "", http.StatusOK, "alert: Own")

		for _, path := range []string{inFile, builtIn} {
			namespace := path[:strings.LastIndex(path, "/")]
			m.Expect("a", http.MethodGet, namespace, "", http.StatusNotFound, "no rule groups found")
			m.Expect("a", http.MethodDelete, path, "", http.StatusBadRequest, "cannot be changed through the API")
			m.Expect("a", http.MethodDelete, namespace, "", http.StatusBadRequest, "cannot be changed through the API")
			body := m.Request("a", http.MethodGet, rulertest.ConfigPath+path, "").Body.String()
			m.Expect("a", http.MethodPost, namespace, body, http.StatusBadRequest, "cannot be changed through the API")
		}
		require.Empty(t, w.Bucket.Objects())

		// A file hides a stored group, which can still be deleted.
		m.Post("a", "later.yml", "g")
		setFile("a/later.yml", "groups: [{name: g, rules: [{record: two, expr: '2'}]}]")
		m.Expect("a", http.MethodGet, "/later.yml/g", "", http.StatusOK, "record: two")
		m.Expect("a", http.MethodDelete, "/later.yml/g", "", http.StatusAccepted, "")
	})
}

// Files and the API accept the same fields. The API returns them as they came, or mimirtool would see a difference.
func TestFieldsOfOtherRulers(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		m := w.Run("r1")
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
			err := w.SetFile("a/f.yml", "{namespace: ns, groups: ["+group+"]}")
			if c.err != "" {
				require.ErrorContains(t, err, c.err)
				m.Expect("a", http.MethodPost, "/ns", group, http.StatusBadRequest, c.err)
				continue
			}
			require.NoError(t, err)
			m.Expect("a", http.MethodGet, "/f.yml:ns/g", "", http.StatusOK, "query_offset: "+c.offset)
			m.Expect("a", http.MethodPost, "/ns", "{namespace: ns, "+group[1:], http.StatusAccepted, "")
			require.YAMLEq(t, group, m.Request("a", http.MethodGet, rulertest.ConfigPath+"/ns/g", "").Body.String())
		}
	})
}

func TestEvaluationDelay(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		const group = "{name: g, evaluation_delay: 3m, source_tenants: [], rules: [{record: one, expr: '1'}]}"
		w.Run("querier").Expect("a", http.MethodPost, "/ns", group, http.StatusAccepted, "")
		w.Until(3.5)
		w.Run("r1")
		w.Until(8.5)
		require.Equal(t, "0-5:1", w.Points("one"))
	})
}

func TestInvalidGroupsAreRejected(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		m := w.Run("querier")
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
			m.Expect("a", http.MethodPost, "/ns", body, http.StatusBadRequest, want)
		}
		require.Empty(t, w.Bucket.Objects())
	})
}

func TestGroupLimits(t *testing.T) {
	rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Limits = tenant.FixedLimits(tenant.Limits{MaxRuleGroups: 2, MaxRulesPerGroup: 1})
		}
		w.SetRules(rulertest.CountRule, rulertest.HotRule) // Limits do not apply to files.
		m := w.Run("r1")
		other := w.Run("querier")
		other.Post("a", "ns", "g")
		other.Post("a", "ns", "h")
		m.Expect("a", http.MethodPost, "/x", "{name: i, rules: ["+rulertest.HotRule+"]}", 400, "max_rule_groups is 2")
		m.Expect("a", http.MethodPost, "/ns", "{name: g, rules: ["+rulertest.HotRule+", "+rulertest.CountRule+"]}",
			400, "max_rules_per_group")
		m.Expect("a", http.MethodPost, "/f.yml", "{name: g, rules: ["+rulertest.HotRule+"]}",
			400, "defined by the file f.yml")
		m.Post("a", "ns", "g")
		m.Post("b", "ns", "i")
	})
}

func TestSpecialCharactersInNames(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		const name = "hot + 50%?"
		m := w.Run("querier")
		w.Run("r1")
		m.Post("a", "gpu/eu", name)
		m.Post("a", "gpu%2Feu", name)
		w.Until(1)
		require.Equal(t, []string{"gpu%2Feu/hot + 50%?/one:ok", "gpu/eu/hot + 50%?/one:ok"}, listing(m.Get("a", "rules")))
		m.Expect("a", http.MethodGet, "/gpu%2Feu", "", http.StatusOK, "gpu/eu:\n")
		m.Expect("a", http.MethodDelete, "/gpu%2Feu/"+url.PathEscape(name), "", http.StatusAccepted, "")
		m.Expect("a", http.MethodGet, "/gpu%252Feu/"+url.PathEscape(name), "", http.StatusOK, name)
		w.Until(2)
		require.Equal(t, []string{"gpu%2Feu/hot + 50%?/one:ok"}, listing(m.Get("a", "rules")))
	})
}

func TestUnreadableGroupsKeepRunning(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		querier := w.Run("querier")
		querier.Post("a", "ns", "g")
		object := slices.Collect(maps.Keys(w.Bucket.Objects()))[0]
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(2.5)
		require.NoError(t, w.Bucket.Upload(t.Context(), object, strings.NewReader("{corrupt")))
		querier.Post("b", "ns", "h")
		w.Until(3.5)
		require.Positive(t, m.Metric("varve_ruler_operation_failures_total"))
		w.FailList.Store(new("")) // All listings fail.
		querier.Expect("a", http.MethodGet, "", "", http.StatusServiceUnavailable, "list rule groups")
		w.Until(8.5)
		a, b := querier.Get("a", "rules"), querier.Get("b", "rules")
		require.Equal(t, []string{"ns/g/one:ok", "ns/h/one:ok"}, append(listing(a), listing(b)...))
		require.Contains(t, strings.Join(a.Warnings, ""), object)
		require.Empty(t, b.Warnings)
		// The value is 1 at minutes 0 to 7, without a gap. The query offset is 1m, so step 8 is not due yet.
		require.Equal(t, "0-7:1", w.Points("one"))

		w.FailList.Store(nil)
		w.Run("querier").Expect("a", http.MethodDelete, "/ns/g", "", http.StatusAccepted, "")
		w.Until(9)
		require.Empty(t, listing(m.Get("a", "rules")))
	})
}

func TestHiddenFilesAreIgnored(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Run("querier").Post("a", "ns", "g")
		for _, name := range []string{"__varve__/rules/a/._g.json", "__varve__/late/a/._x.json"} {
			require.NoError(t, w.Bucket.Upload(t.Context(), name, strings.NewReader("junk")))
		}
		w.Run("querier").Expect("a", http.MethodGet, "", "", http.StatusOK, "name: g")
		queues, err := late.List(t.Context(), w.Bucket, "a")
		require.NoError(t, err)
		require.Empty(t, queues)
	})
}

func TestListingDoesNotOmitUnreadableGroups(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		running := w.Run("querier")
		running.Post("a", "ns", "g")
		object := slices.Collect(maps.Keys(w.Bucket.Objects()))[0]
		content := string(w.Bucket.Objects()[object])
		running.Post("a", "ns", "h")
		store := func(content string) {
			time.Sleep(time.Minute)
			require.NoError(t, w.Bucket.Upload(t.Context(), object, strings.NewReader(content)))
		}
		expectFailure := func(status int) {
			restarted := w.Run("querier")
			for _, m := range []*rulertest.Member{running, restarted} {
				for _, path := range []string{"", "/ns", "/ns/g"} {
					m.Expect("a", http.MethodGet, path, "", status, object)
				}
				m.Expect("a", http.MethodGet, "/ns/h", "", http.StatusOK, "name: h")
				m.Expect("b", http.MethodGet, "", "", http.StatusOK, "{}")
			}
			restarted.Expect("a", http.MethodDelete, "/ns", "", status, object)
		}
		w.FailGet.Store(&object)
		expectFailure(http.StatusServiceUnavailable)
		w.FailGet.Store(nil)
		oversized := content + strings.Repeat(" ", 8<<20)
		for _, corrupt := range []string{"{corrupt", "{}", "", oversized} {
			store(corrupt)
			expectFailure(http.StatusInternalServerError)
		}
		store(strings.Replace(content, "record: one", "record: varve:one", 1)) // It can be read, though not run.
		w.Run("querier").Expect("a", http.MethodGet, "", "", http.StatusOK, "varve:one")

		// What is accepted can be read again.
		// JSON escapes each < to six bytes, so 2 MiB pass the limit of a request, but exceed the 8 MiB of an object.
		large := "{name: l, rules: [{record: r, expr: up, labels: {l: '" + strings.Repeat("<", 2<<20) + "'}}]}"
		running.Expect("a", http.MethodPost, "/ns", large, http.StatusBadRequest, "once it is encoded")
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
		rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
			pairs := map[string]string{key: value}
			want := rulefmt.RuleGroup{Name: name, Labels: pairs, Rules: []rulefmt.Rule{
				{Alert: name, Expr: expr, Labels: pairs, Annotations: pairs},
			}}
			if !utf8.ValidString(strings.Join([]string{name, expr, key, value}, " ")) {
				return // YAML cannot express it.
			}
			body := fmt.Sprintf("{name: %+q, labels: &l {? %+q : %+q}, rules: [{alert: %+[1]q, expr: %+[4]q, labels: *l, "+
				"annotations: *l}]}", name, key, value, expr)
			path := rulertest.ConfigPath + "/" + url.PathEscape(namespace)
			rec := w.Run("querier").Request("a", http.MethodPost, path, body)
			if rec.Code != http.StatusAccepted {
				_, err := gpu.Parse("f", []byte("groups: ["+body+"]"), rules.Defaults{Interval: time.Minute})
				if namespace == "ns" && name == "g" { // Other names may be valid in a file, but not in a path.
					require.Error(t, err, rec.Body)
				}
				require.Empty(t, w.Bucket.Objects())
				return
			}
			restarted := w.Run("querier")
			get := func(path string, result any) {
				rec := restarted.Request("a", http.MethodGet, path, "")
				require.Equal(t, http.StatusOK, rec.Code, rec.Body)
				require.NoError(t, yaml.Unmarshal(rec.Body.Bytes(), result), rec.Body)
			}
			for _, path := range []string{rulertest.ConfigPath, path} {
				var listing map[string][]rulefmt.RuleGroup
				get(path, &listing)
				require.Equal(t, map[string][]rulefmt.RuleGroup{namespace: {want}}, listing)
			}
			var got rulefmt.RuleGroup
			path += "/" + url.PathEscape(name)
			get(path, &got)
			require.Equal(t, want, got)
			require.Equal(t, http.StatusAccepted, restarted.Request("a", http.MethodDelete, path, "").Code)
			require.Empty(t, w.Bucket.Objects())
		})
	})
}

func TestRulesAPIDuringTakeover(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		querier := w.Run("querier")
		for i := range 30 {
			querier.Expect("a", http.MethodPost, "/ns", fmt.Sprintf("{name: g%d, rules: [{alert: A%[1]d, expr: '1'}]}", i),
				http.StatusAccepted, "")
		}
		victim := w.Run("r1")
		survivor := w.Run("r2")
		w.Run("r3")
		w.Until(2.5)
		victim.Kill()
		incomplete := 0
		for ; time.Now().Before(w.Minute(3.5)); time.Sleep(2500 * time.Millisecond) {
			for _, m := range []*rulertest.Member{querier, survivor} {
				s := m.Get("a", "rules")
				require.Len(t, slices.Compact(listing(s)), 30)
				if strings.Contains(fmt.Sprint(listing(s)), "unknown") {
					incomplete++
					require.NotEmpty(t, s.Warnings)
				}
				alerts := m.Get("a", "alerts")
				require.LessOrEqual(t, len(alerts.Data.Alerts), 30)
				if len(alerts.Data.Alerts) < 30 {
					require.NotEmpty(t, alerts.Warnings)
				}
			}
		}
		require.Positive(t, incomplete)
		require.Empty(t, querier.Get("a", "alerts").Warnings)
	})
}

func TestRulesAPIMatchesPrometheus(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 10, 0, rulertest.Forever)
		w.SetRules(rulertest.CountRule,
			"{alert: Hot, expr: temp > 90, labels: {severity: page}, annotations: {a: '{{ $value }}'}}")
		require.NoError(t, w.SetFile("a/z.yml", "groups: [{name: h, rules: [{alert: Cold, expr: temp < 0, for: 5m}]}]"))
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(1.6)
		const alert = `{"labels": {"alertname": "Hot", "gpu": "0", "severity": "page"}, "annotations": {"a": "95"},
			"state": "firing", "activeAt": "2000-01-02T00:00:00Z", "value": "9.5e+01"}`
		times := fmt.Sprintf(`"evaluationTime": 0, "lastEvaluation": %q`, w.Minute(1.5).Format(time.RFC3339))
		require.JSONEq(t, `{"status": "success", "data": {"groups": [
			{"name": "g", "file": "f.yml", "interval": 60, "limit": 0, `+times+`, "rules": [
				{"type": "recording", "name": "gpus", "query": "count(temp)", "labels": {}, "health": "ok", `+times+`},
				{"type": "alerting", "name": "Hot", "query": "temp > 90", "labels": {"severity": "page"}, "health": "ok",
					"state": "firing", "duration": 0, "keepFiringFor": 0, "annotations": {"a": "{{ $value }}"},
					"alerts": [`+alert+`], `+times+`}]},
			{"name": "h", "file": "z.yml", "interval": 60, "limit": 0, `+times+`, "rules": [
				{"type": "alerting", "name": "Cold", "query": "temp < 0", "labels": {}, "health": "ok", "state": "inactive",
					"duration": 300, "keepFiringFor": 0, "annotations": {}, "alerts": [], `+times+`}]}]}}`,
			m.Request("a", http.MethodGet, "/api/v1/rules", "").Body.String())
		require.JSONEq(t, `{"status": "success", "data": {"alerts": [`+alert+`]}}`,
			m.Request("a", http.MethodGet, "/api/v1/alerts", "").Body.String())

		const gpus, hot, cold = "f.yml/g/gpus:ok", "f.yml/g/Hot:ok", "z.yml/h/Cold:ok"
		token := m.Get("a", "rules?group_limit=1").Data.GroupNextToken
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
			assert.Equal(t, want, listing(m.Get("a", "rules?"+params)), params)
		}
		require.Empty(t, m.Get("a", "rules?exclude_alerts=true").Data.Groups[0].Rules[1].Alerts)
		require.Len(t, m.Get("a", "rules").Data.Groups[0].Rules[1].Alerts, 1)
		for _, params := range []string{
			"type=x", "match[]={", "exclude_alerts=x", "group_limit=0", "group_next_token=" + token,
			"group_limit=1&group_next_token=x",
		} {
			assert.Equal(t, http.StatusBadRequest, m.Request("a", http.MethodGet, "/api/v1/rules?"+params, "").Code, params)
		}
	})
}

func TestWarnsIfNobodyIsNotified(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Also(func(c *ruler.Config, _ *ruler.Options) { c.Alertmanager.URLs = nil })
		w.SetRules("{alert: A, expr: vector(1), for: 3m}")
		m := w.Run("1")
		w.Until(2)
		require.Empty(t, m.Get("a", "alerts").Warnings)
		w.Until(6)
		require.Equal(t, []string{alertmanager.NoAlertmanager}, m.Get("a", "alerts").Warnings)
	})
}
