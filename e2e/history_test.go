package e2e

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// TestHistoryIsFinal mixes writes, backlogs, imports, rule edits, clashing names, restarts and takeovers. No sample
// that has been acknowledged, and no result of a rule that a query has returned, may ever change or disappear.
func TestHistoryIsFinal(t *testing.T) {
	t.Parallel()
	flags := []string{
		"--rules.evaluation-interval=1s", "--rules.query-offset=1s", "--rules.poll-interval=200ms",
		"--bucket-store.sync-interval=1s",
	}
	t.Run("one process", func(t *testing.T) {
		t.Parallel()
		dir := t.TempDir()
		h := &history{t: t, api: startVarve(t, dir, flags...), bucketFlag: "--storage.path=" + dir}
		h.run(func() {
			h.api.kill()
			time.Sleep(time.Duration(h.rng.IntN(3)) * time.Second)
			h.api = startVarve(t, dir, flags...)
		})
	})
	t.Run("cluster", func(t *testing.T) {
		t.Parallel()
		// With more replicas, a query could return a result that a killed ruler has written to only one of them.
		c := newCluster(t, append([]string{"--replication-factor=1"}, flags...)...)
		h := &history{t: t, api: c.start("api", "distributor,querier").server}
		h.bucketFlag = "--objstore.config-file=" + c.bucketConfig
		names := []string{"ingester-0", "ingester-1", "ruler-0", "ruler-1"}
		start := func(name string) { c.start(name, strings.Split(name, "-")[0]) }
		for _, name := range names {
			start(name)
		}
		c.waitSettled(2)
		h.run(func() {
			name := h.pick(names...)
			t.Log("restart", name)
			if h.rng.IntN(2) == 0 {
				c.nodes[name].kill()
			} else {
				c.nodes[name].interrupt() // The other ruler takes over at once.
			}
			time.Sleep(time.Duration(h.rng.IntN(4)) * time.Second)
			start(name)
			c.waitSettled(2)
		})
	})
}

// history holds the samples that must stay.
type history struct {
	t          *testing.T
	rng        *rand.Rand
	api        *server
	bucketFlag string
	samples    map[historyKey]string
	imported   map[historyKey]string // Queries find them only after they have listed the bucket.
}

type historyKey struct {
	series string
	t      int64
}

// Senders and rules use the same names. The first is a DCGM metric, whose labels have aliases.
var historyMetrics = []string{"DCGM_FI_DEV_GPU_UTIL", "load", "site:load", "fleet:load"}

func (h *history) pick(choices ...string) string { return choices[h.rng.IntN(len(choices))] }

func (h *history) run(restart func()) {
	h.rng = rand.New(rand.NewPCG(testSeed(h.t), 0))
	h.samples = map[historyKey]string{}
	h.imported = map[historyKey]string{}
	// This rule is never edited, and has a result at every step, so a hole is a step that was not filled after a
	// restart. Backlogs change sum(load) in the past, so check would notice if a recorded step were computed again.
	h.setGroup("{name: clock, rules: [{record: clock, expr: 'vector(time()) + (sum(load) or vector(0))'}]}")
	waitFor(h.t, "the first result", func() bool { return len(h.api.instant("clock", time.Now())) > 0 })
	backlog := func() { h.send(time.Duration(2+h.rng.IntN(60))*time.Second, 20) }
	operations := []func(){h.edit, h.edit, h.edit, backlog, backlog, backlog, h.importDay, restart}
	rounds := 20
	if testing.Short() {
		rounds = 3
	}
	for range rounds {
		for _, i := range h.rng.Perm(len(operations)) {
			operations[i]()
			h.send(0, 1)
			time.Sleep(700 * time.Millisecond)
			h.check()
		}
	}
	waitFor(h.t, "the unchanged rule has every step, and all imports are visible", func() bool {
		h.check()
		// With a step of 1s, a series without holes has 1 + last - first samples.
		const steps = "timestamp(clock)[1h:1s]"
		complete := "count_over_time(clock[1h]) == 1 + max_over_time(" + steps + ") - min_over_time(" + steps + ")"
		time.Sleep(200 * time.Millisecond)
		return len(h.api.instant(complete, time.Now())) == 1 && len(h.imported) == 0
	})
}

func (h *history) randomLabels() []string {
	site := h.pick("a", "b")
	return []string{"UUID", "GPU-" + site, "__name__", h.pick(historyMetrics...), "cluster", site}
}

// send writes a few series, on the steps of the rules or between them. A rule may have taken a timestamp first.
func (h *history) send(age time.Duration, samples int) {
	for range 4 {
		pairs := h.randomLabels()
		start := time.Now().Add(-age).Truncate(time.Second).UnixMilli() - int64(300*h.rng.IntN(2))
		s := prompb.TimeSeries{Labels: prompb.FromLabels(labels.FromStrings(pairs...), nil)}
		for t := start - int64(samples-1)*1000; t <= start; t += 1000 {
			// The value depends only on the time, so overlapping sends never conflict with each other.
			s.Samples = append(s.Samples, prompb.Sample{Timestamp: t, Value: float64(t % 7)})
		}
		var code int
		var text string
		waitFor(h.t, "the write is answered", func() bool {
			code, text = h.api.write(s)
			return code != http.StatusServiceUnavailable
		})
		if code != http.StatusNoContent {
			require.Regexp(h.t, `\(conflicting_value: \d+\)`, text)
			continue
		}
		for _, p := range s.Samples {
			key := historyKey{series: labels.FromStrings(pairs...).String(), t: p.Timestamp}
			h.samples[key] = fmt.Sprint(p.Value)
		}
	}
}

// importDay imports a series from two days ago, where rules with a query offset write.
func (h *history) importDay() {
	ls := labels.FromStrings(append(h.randomLabels(), "import", fmt.Sprint(h.rng.Uint32()))...)
	h.t.Log("import", ls)
	start := time.Now().Add(-48 * time.Hour).Truncate(time.Second).UnixMilli()
	dir := blocktest.Write(h.t, func(app storage.AppenderV2) {
		for t := start; t < start+60_000; t += 1000 {
			_, err := app.Append(0, ls, 0, t, 5, nil, nil, storage.AppendV2Options{})
			require.NoError(h.t, err)
			h.imported[historyKey{series: ls.String(), t: t}] = "5"
		}
	})
	// With one process, bucketFlag is a second --storage.path, which overrides the first.
	out, err := exec.Command(filepath.Join(binDir, "varve"), "import", filepath.Dir(dir), "--tenant=anonymous",
		"--storage.path="+h.t.TempDir(), h.bucketFlag).CombinedOutput()
	require.NoError(h.t, err, "%s", out)
}

// edit replaces one of three rule groups with random rules.
func (h *history) edit() {
	var list []string
	for range 1 + h.rng.IntN(2) {
		// The factors 2 and 3 let an edit change the values of the same series, and % 100 bounds a rule that reads its
		// own results. The last expression is always empty, since no metric is called renamed and no value is negative.
		// Such a rule must not erase what others have stored under its name.
		template := h.pick("%s * 2 %% 100", "%s * 3 %% 100", "count(%s)", "count_over_time(%s[30s])",
			"renamed or %s < 0")
		record := h.pick(historyMetrics...)
		expr := fmt.Sprintf(template, h.pick(historyMetrics...))
		// {by: rule} keeps the results apart from the senders' series. {hostname: ""} adds no label, so they still
		// clash, but it puts a matcher on an aliased label into rules.Rule.Output, the selector for stored results.
		ruleLabels := h.pick("{}", "{}", `{hostname: ""}`, "{by: rule}")
		list = append(list, fmt.Sprintf("{record: %q, expr: %q, labels: %s}", record, expr, ruleLabels))
	}
	name := h.pick("a", "b", "c")
	// At 40s, rules write among the backlogs, and ingesters reject conflicts. At 2d, they write among the imports, and
	// must look for stored samples themselves; see maxUncheckedAge in pkg/rules.
	offset := h.pick("1s", "1s", "1s", "40s", "2d")
	h.setGroup(fmt.Sprintf("{name: %s, query_offset: %s, rules: [%s]}", name, offset, strings.Join(list, ", ")))
}

func (h *history) setGroup(group string) {
	h.t.Log("store", group)
	resp, err := http.Post(h.api.url+"/config/v1/rules/test", "application/yaml", strings.NewReader(group))
	require.NoError(h.t, err)
	require.NoError(h.t, resp.Body.Close())
	require.Equal(h.t, http.StatusAccepted, resp.StatusCode)
}

// check requires that all of h.samples are stored unchanged, and then adds the newly stored samples to h.samples.
func (h *history) check() {
	var resp apiResponse
	waitFor(h.t, "the query succeeds", func() bool {
		resp = h.api.query(`{__name__=~"clock|`+strings.Join(historyMetrics, "|")+`"}[3d]`, time.Now())
		return resp.Status == "success"
	})
	var data struct {
		Result []struct {
			Metric labels.Labels
			Values [][2]json.RawMessage
		}
	}
	mustUnmarshal(h.t, resp.Data, &data)
	stored := map[historyKey]string{}
	for _, s := range data.Result {
		for _, p := range s.Values {
			seconds, err := strconv.ParseFloat(string(p[0]), 64)
			require.NoError(h.t, err)
			key := historyKey{series: s.Metric.String(), t: int64(seconds*1000 + 0.5)}
			stored[key] = strings.Trim(string(p[1]), `"`)
		}
	}
	for key, want := range h.imported {
		if stored[key] != "" {
			h.samples[key] = want
			delete(h.imported, key)
		}
	}
	for key, want := range h.samples {
		require.Equal(h.t, want, stored[key], "%s at %s", key.series, time.UnixMilli(key.t).UTC())
	}
	h.samples = stored
}

// A rule with the name of a scraped metric and a shorter interval would win the deduplication against an HA pair.
// yieldToReplicas in pkg/rules therefore drops such results, and fails a rule whose result has a replica label.
func TestRulesDoNotDisplaceHAReplicas(t *testing.T) {
	t.Parallel()
	h := &history{t: t}
	h.api = startVarve(t, t.TempDir(), "--rules.evaluation-interval=1s", "--rules.poll-interval=200ms")
	start := time.Now().Truncate(time.Hour).Add(-3 * time.Hour)
	for i, replica := range []string{"a", "b"} {
		ls := labels.FromStrings("__name__", "load", "node", "scraped", "prometheus_replica", replica)
		s := prompb.TimeSeries{Labels: prompb.FromLabels(ls, nil)}
		// The samples end in the future, so that the current steps of the rules have some too.
		for at := start; time.Until(at) < 5*time.Minute; at = at.Add(30 * time.Second) {
			s.Samples = append(s.Samples, prompb.Sample{Timestamp: at.UnixMilli() + int64(i+1), Value: 1})
		}
		code, text := h.api.write(s)
		require.Equal(t, http.StatusNoContent, code, text)
	}
	for _, offset := range []string{"0s", "2h"} {
		const (
			// Each rule tries to write a 2 to the scraped series: by keeping its labels, by clearing the replica label, or by
			// posing as a replica. sameName also records a series of its own, which shows that the group runs.
			sameName = `{record: load, expr: 'load{node="scraped"} * 2 or label_replace(vector(2), "node", "%[1]s", "", "")'}`
			dropping = `{record: load, expr: 'vector(2)', labels: {node: scraped, prometheus_replica: ""}}`
			posing   = `{record: load, expr: 'vector(2)', labels: {node: scraped, prometheus_replica: "0"}}`
			list     = sameName + ", " + dropping + ", " + posing
		)
		h.setGroup(fmt.Sprintf("{name: %[1]s, query_offset: %[1]s, rules: ["+list+"]}", offset))
	}
	waitFor(t, "both groups have recorded their own series", func() bool {
		return len(h.api.instant(`count_over_time(load{node!="scraped"}[4h]) > 3`, time.Now())) == 2
	})
	params := url.Values{"query": {`max_over_time(load{node="scraped"}[4h]) > 1`}, "dedup": {"false"}}
	require.Empty(t, h.api.get("/api/v1/query", params).result(t))
	require.Contains(t, string(h.api.get("/api/v1/rules", nil).Data), "result has the HA replica label")
}

// A rule cannot yield to a backlog that has yet to arrive. Deduplication then selects one writer, but both are stored.
func TestBacklogOfHAPairAfterRule(t *testing.T) {
	t.Parallel()
	h := &history{t: t}
	h.api = startVarve(t, t.TempDir(), "--rules.evaluation-interval=1s", "--rules.poll-interval=200ms")
	start := time.Now().Add(-time.Minute)
	h.setGroup(`{name: g, rules: [{record: load, expr: 'vector(2)'}]}`)
	waitFor(t, "the rule has recorded the series", func() bool {
		return len(h.api.instant(`count_over_time(load[1h]) > 3`, time.Now())) == 1
	})
	for _, replica := range []string{"a", "b"} {
		ls := labels.FromStrings("__name__", "load", "prometheus_replica", replica)
		s := prompb.TimeSeries{Labels: prompb.FromLabels(ls, nil)}
		for i := range int64(10) {
			s.Samples = append(s.Samples, prompb.Sample{Timestamp: start.UnixMilli() + i*15_000, Value: 1})
		}
		code, text := h.api.write(s)
		require.Equal(t, http.StatusNoContent, code, text)
	}
	queryStored := func(expr string) []resultSeries {
		// The pair's samples end 135s after start, which may still be in the future.
		at := strconv.FormatInt(time.Now().Add(5*time.Minute).Unix(), 10)
		params := url.Values{"query": {expr}, "time": {at}, "dedup": {"false"}}
		return h.api.get("/api/v1/query", params).result(t)
	}
	require.Len(t, queryStored(`sum_over_time(load{prometheus_replica!=""}[1h]) == 10`), 2, "the HA pair's series")
	// The rule has recorded at least four samples of 2.
	require.Len(t, queryStored(`sum_over_time(load{prometheus_replica=""}[1h]) >= 8`), 1, "the rule's series")
}
