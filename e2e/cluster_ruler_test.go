package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// pager is the webhook that Alertmanagers notify.
type pager struct {
	mu     sync.Mutex
	counts map[string]int // By "<status> <alertname> <gpu>".
}

func (p *pager) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var message struct {
		Alerts []struct {
			Status string
			Labels map[string]string
		}
	}
	if err := json.NewDecoder(r.Body).Decode(&message); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, a := range message.Alerts {
		p.counts[a.Status+" "+a.Labels["alertname"]+" "+a.Labels["gpu"]]++
	}
}

// matching returns the counts whose key starts with prefix and ends with suffix.
func (p *pager) matching(prefix, suffix string) map[string]int {
	p.mu.Lock()
	defer p.mu.Unlock()
	counts := map[string]int{}
	for key, n := range p.counts {
		if strings.HasPrefix(key, prefix) && strings.HasSuffix(key, suffix) {
			counts[key] = n
		}
	}
	return counts
}

// startAlertmanagers starts a cluster of two, which notify the pager of each alert separately. The first one notifies
// at once. The second waits for peerTimeout, and then does so only if it has not heard that the first has.
func startAlertmanagers(t *testing.T, c *cluster, p *pager, peerTimeout time.Duration) (first, second *server) {
	path := toolPath(t, "alertmanager")
	webhook := httptest.NewServer(p)
	t.Cleanup(webhook.Close)
	config := c.writeFile("alertmanager.yml", fmt.Sprintf(`
route: {receiver: pager, group_by: ['...'], group_wait: 0s, group_interval: 1s, repeat_interval: 1h}
receivers: [{name: pager, webhook_configs: [{url: %q, send_resolved: true}]}]`, webhook.URL))
	var servers []*server
	peers := []string{freeAddress(t), freeAddress(t)}
	for _, peer := range peers {
		address := freeAddress(t)
		s := &server{url: "http://" + address, process: startProcess(t, path, "--config.file="+config,
			"--storage.path="+t.TempDir(), "--web.listen-address="+address, "--cluster.listen-address="+peer,
			"--cluster.peer="+peers[0], "--cluster.peer-timeout="+peerTimeout.String(), "--cluster.gossip-interval=50ms",
			"--cluster.probe-timeout=1s", "--cluster.probe-interval=2s")}
		s.waitReady()
		servers = append(servers, s)
	}
	for _, s := range servers {
		waitFor(t, "the Alertmanagers form a cluster", func() bool {
			return metricValue(t, s, "alertmanager_cluster_members") == 2
		})
	}
	return servers[0], servers[1] // Peers are ordered by their names, which start with the time.
}

// ruleGroup is the subset of /api/v1/rules that the tests use.
type ruleGroup struct {
	Name           string
	LastEvaluation time.Time
	Rules          []struct {
		Health string
		Alerts []struct {
			State, ActiveAt string
		}
	}
}

// Two of three rulers and one of two Alertmanagers are killed. Alerts must keep their start and must not resolve by
// mistake, the first failover must not repeat a notification, and the recorded series must have every step.
func TestClusterRulerFailover(t *testing.T) {
	t.Parallel()
	const (
		groups   = 8
		interval = 2 * time.Second
	)
	c := newCluster(t, "--replication-factor=1")
	pages := &pager{counts: map[string]int{}}
	am1, am2 := startAlertmanagers(t, c, pages, 6*time.Second)
	c.args = append(c.args, "--alertmanager.url="+am1.url, "--alertmanager.url="+am2.url, "--rules.poll-interval=500ms",
		"--rules.query-offset=1s", "--rules.evaluation-interval="+interval.String())
	querier := c.start("querier", "distributor,ingester,querier")
	rulers := []*node{c.start("ruler-0", "ruler"), c.start("ruler-1", "ruler"), c.start("ruler-2", "ruler")}
	c.waitSettled(1)

	setTemp := func(gpu string, v float64) { // The sample stays in the lookback for the whole test.
		e := remotewrite.NewEncoder(remotewrite.Protocol2)
		e.Series(series.FromStrings("__name__", "temp", "gpu", gpu))
		e.Sample(0, time.Now().UnixMilli(), v)
		querier.writeWithRetry(remotewrite.Protocol2, e.Snappy())
	}
	setTemp("0", 95)
	for i := range groups {
		group := fmt.Sprintf("{name: g%d, rules: [{record: 'hot:%[1]d', expr: 'last_over_time(temp[1h]) > 90'}, "+
			"{alert: Hot%[1]d, expr: 'hot:%[1]d', for: 2s}]}", i)
		resp, err := http.Post(querier.url+"/prometheus/config/v1/rules/gpus", "application/yaml", strings.NewReader(group))
		require.NoError(t, err)
		require.NoError(t, resp.Body.Close())
		require.Equal(t, http.StatusAccepted, resp.StatusCode)
	}
	// waitRules waits until all groups have been evaluated since the given time, and fire for GPU 0. It returns the
	// activeAt of those alerts.
	// A zero time also tolerates groups that are not listed yet.
	waitRules := func(since time.Time) (activeAt map[string]string) {
		waitFor(t, "all groups are evaluated", func() bool {
			resp := querier.get("/api/v1/rules", nil)
			require.Equal(t, http.StatusOK, resp.code, resp.Error)
			var data struct{ Groups []ruleGroup }
			mustUnmarshal(t, resp.Data, &data)
			if !since.IsZero() {
				require.Len(t, data.Groups, groups)
			}
			activeAt = map[string]string{}
			for _, g := range data.Groups {
				// Rules[1] is the alert. Its state may be unknown, as during a failover, only if the response has a
				// warning.
				require.True(t, g.Rules[1].Health != "unknown" || len(resp.Warnings) > 0)
				alerts := g.Rules[1].Alerts
				isFiring := len(alerts) > 0 && alerts[0].State == "firing"
				if isFiring && g.LastEvaluation.After(since) {
					activeAt[g.Name] = alerts[0].ActiveAt
				}
			}
			return len(activeAt) == groups
		})
		return activeAt
	}
	waitPages := func(status, gpu string) {
		waitFor(t, "GPU "+gpu+" is reported as "+status, func() bool { return len(pages.matching(status, gpu)) == groups })
	}
	activeAt := waitRules(time.Time{})
	waitPages("firing", "0")
	waitRules(time.Now()) // The checkpoints have been written.

	// killRuler kills the ruler with the most groups, just as a GPU becomes hot.
	killRuler := func(gpu string) {
		victim := rulers[0]
		most := 0.0
		for _, r := range rulers {
			if !r.exited() && metricValue(t, r.server, "varve_ruler_groups") > most {
				victim = r
				most = metricValue(t, r.server, "varve_ruler_groups")
			}
		}
		require.Positive(t, most)
		setTemp(gpu, 95)
		victim.kill()
		killedAt := time.Now()
		require.Equal(t, activeAt, waitRules(killedAt))
		t.Logf("%v groups moved, and all were evaluated within %s at an interval of %s", most,
			time.Since(killedAt).Round(time.Millisecond), interval)
		waitPages("firing", gpu)
	}
	killRuler("1")
	// Once the second Alertmanager has decided about all alerts, it would have sent any duplicates.
	// It queries its notification log at every flush, and flushes each of the 2*groups alerts repeatedly. The counter
	// does not tell them apart, so 3*groups is a heuristic: one query per alert, plus a margin for repeats.
	waitFor(t, "the second Alertmanager has checked each alert", func() bool {
		return metricValue(t, am2, "alertmanager_nflog_queries_total") >= 3*groups
	})
	for alert, n := range pages.matching("", "") {
		assert.Equal(t, 1, n, alert)
	}

	am1.kill()
	killRuler("2")
	require.Empty(t, pages.matching("resolved", ""))
	setTemp("2", 60)
	waitPages("resolved", "2")
	require.Len(t, pages.matching("resolved", ""), groups)

	// Each step has a result, and none of them is a stale marker.
	for _, selector := range []string{`{__name__=~"hot:.+", gpu="0"}`, `ALERTS_FOR_STATE{gpu="0"}`} {
		end := time.Now().Add(-5 * interval).Truncate(interval)
		params := url.Values{"query": {"count(" + selector + ")"}, "step": {"1"}, "end": {formatTime(end)}}
		var start time.Time // When the last of the alerts became active.
		for _, text := range activeAt {
			if at, err := time.Parse(time.RFC3339, text); assert.NoError(t, err) && at.After(start) {
				start = at
			}
		}
		params.Set("start", formatTime(start))
		values := querier.get("/api/v1/query_range", params).result(t)[0].Values
		require.Len(t, values, int(end.Sub(start)/time.Second)+1)
		for _, v := range values {
			require.Equal(t, fmt.Sprintf(`"%d"`, groups), string(v[1]), "%s at %s", selector, v[0])
		}
		if strings.Contains(selector, "hot") {
			// The lookback hides a missing step from the query above, so count the samples in (start, end] too.
			steps := int(end.Sub(start) / interval)
			waitFor(t, "the missed steps are caught up", func() bool {
				total := 0
				for _, s := range querier.instant(fmt.Sprintf("%s[%ds]", selector, end.Sub(start)/time.Second), end) {
					total += len(s.Values)
				}
				return total == groups*steps
			})
		}
	}
}
