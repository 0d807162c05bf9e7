package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// writeLedgerBlock returns a TSDB block whose ledger has a step at each time but the first. gpus has the size of each
// series, by its label pairs.
func writeLedgerBlock(t *testing.T, times []time.Time, gpus map[string]float64) string {
	return blocktest.Write(t, func(app storage.AppenderV2) {
		add := func(metric, pairs string, perSecond float64) {
			ls := labels.FromStrings(append(strings.Fields(pairs), "__name__", metric)...)
			var ref storage.SeriesRef
			for i, at := range times[1:] {
				var err error
				seconds := perSecond * at.Sub(times[i]).Seconds()
				if ref, err = app.Append(ref, ls, 0, at.UnixMilli(), seconds, nil, nil, storage.AppendV2Options{}); err != nil {
					t.Fatal(err)
				}
			}
		}
		total := 0.0
		for pairs, n := range gpus {
			add("varve:ledger_team_seconds", pairs, n)
			total += n
		}
		add("varve:ledger_total_seconds", "", total)
		add("varve:ledger_recorded_seconds", "", 1)
	})
}

func hoursBetween(first, last time.Time) (times []time.Time) {
	for at := first; !at.After(last); at = at.Add(time.Hour) {
		times = append(times, at)
	}
	return times
}

// reportGPU gives the tenant a GPU, without which its model rests.
func (s *server) reportGPU(at time.Time) {
	status, body := s.write(newSeries(at, 0, "Hostname", "n", "UUID", "GPU-a", "__name__", "DCGM_FI_DEV_GPU_UTIL"))
	require.Less(s.t, status, 300, body)
}

// inboxes stands for all receivers of the example configuration. It keeps the notifications about spend.
type inboxes struct {
	mu       sync.Mutex
	messages []string
}

func (in *inboxes) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var message struct {
		Alerts []struct {
			Status, GeneratorURL string
			Labels, Annotations  map[string]string
		}
	}
	if err := json.NewDecoder(r.Body).Decode(&message); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, a := range message.Alerts {
		if a.Labels["varve_sum_of"] != "" {
			in.messages = append(in.messages, strings.Join([]string{
				r.URL.Path, a.Status, a.Labels["department"], a.Annotations["summary"], a.GeneratorURL,
			}, " | "))
		}
	}
}

func (in *inboxes) all() []string {
	in.mu.Lock()
	defer in.mu.Unlock()
	return slices.Clone(in.messages)
}

// startExampleAlertmanager runs the example configuration without its delays, and with local receivers.
func startExampleAlertmanager(t *testing.T, receivers http.Handler) *server {
	webhooks := httptest.NewServer(receivers)
	t.Cleanup(webhooks.Close)
	dir, err := filepath.Abs("../deploy/examples/alertmanager")
	require.NoError(t, err)
	return startAlertmanagerWith(t, strings.NewReplacer(
		"https://hooks.example.net", webhooks.URL,
		"[varve.tmpl]", fmt.Sprintf("[%q]", filepath.Join(dir, "varve.tmpl")),
		"\nroute:\n", "\nroute:\n  group_wait: 0s\n  group_interval: 200ms\n",
	).Replace(readFile(t, filepath.Join(dir, "alertmanager.yml"))))
}

// The alerts outlast a takeover and a restart of all processes, and are notified once, to their own team.
func TestTeamsAreNotifiedOfBudgetsAndBills(t *testing.T) {
	t.Parallel()
	// Alertmanager would take the alerts of a clock in the past for expired ones.
	nextJune := time.Date(time.Now().Year()+1, time.June, 1, 0, 0, 0, 0, time.UTC)
	received := &inboxes{}
	alertmanager := startExampleAlertmanager(t, received)
	c := newCluster(t, "--replication-factor=1", "--gpu.model", "--alertmanager.url="+alertmanager.url,
		"--web.external-url=http://varve.test", "--capacity.price=2.5", "--capacity.currency=EUR",
		"--rules.poll-interval=200ms", "--rules.query-offset=0s", "--rules.evaluation-interval=1s")
	c.args = append(c.args, "--capacity.organization-file="+c.writeFile("organization.yaml", `
teams:
  - {from: 2026-01-01, team: research, department: lab, budget: 15, per: month}
  - {from: 2026-01-01, team: inference, department: shop, budget: 100, per: month}`))
	// May has three hours of ledger, and June one.
	block := writeLedgerBlock(t, hoursBetween(nextJune.Add(-3*time.Hour), nextJune.Add(time.Hour)),
		map[string]float64{"team research state busy": 8, "team inference state busy": 2})
	s3 := blocktest.NewS3(t)
	c.bucketConfig = c.writeFile("s3.yaml", string(s3.Config))
	buildtest.Upload(t, s3.Client, "anonymous", block) // An import would skip days in the future.

	skew := time.Until(nextJune.Add(110 * time.Minute))
	c.beforeStart = func(n *node) { n.skew = skew }
	start := func() (querier, owner, other *node) {
		querier = c.start("querier", "distributor,ingester,querier")
		owner, other = c.start("ruler-0", "ruler"), c.start("ruler-1", "ruler")
		c.waitSettled(1)
		querier.reportGPU(time.Now().Add(querier.skew))
		return querier, owner, other
	}
	waitForMessages := func(n int) {
		waitFor(t, fmt.Sprint(n, " notifications have arrived"), func() bool { return len(received.all()) >= n })
	}
	querier, owner, other := start()
	waitForMessages(3)

	if metricValue(t, owner.server, "varve_ruler_groups") == 0 {
		owner, other = other, owner
	}
	owner.kill()
	evaluations := func() float64 { return metricValue(t, other.server, "varve_ruler_evaluations_total") }
	before := evaluations()
	waitFor(t, "the other ruler has taken over", func() bool { return evaluations() >= before+2 })

	may, june := nextJune.AddDate(0, -1, 0).Format("2006-01"), nextJune.Format("2006-01")
	require.Equal(t, http.StatusOK, postStatus(querier.url+"/api/v1/admin/billing/close?month="+may))
	other.interrupt()
	querier.interrupt()
	for _, n := range c.nodes {
		n.skew += 10 * time.Minute // The closing is announced with the next hour.
	}
	start()
	waitForMessages(5)
	// Alertmanager consults its log of notifications each time that it decides about one of the five alerts.
	decisions := func() float64 { return metricValue(t, alertmanager, "alertmanager_nflog_queries_total") }
	before = decisions()
	waitFor(t, "Alertmanager has decided again", func() bool { return decisions() >= before+25 })

	message := func(team, department, month, text string) string {
		link := url.Values{"range": {month}, "team": {team}, "tenant": {"anonymous"}}
		return fmt.Sprintf("/%s | firing | %s | The team %[1]s %[3]s | http://varve.test/team?%[4]s",
			team, department, strings.ReplaceAll(text, "MONTH", month), link.Encode())
	}
	assert.ElementsMatch(t, []string{
		message("research", "lab", june, "has spent 20.00 EUR in MONTH, with a budget of 15 EUR."),
		message("research", "lab", may, "will be billed 60.00 EUR for MONTH, which can now be closed."),
		message("inference", "shop", may, "will be billed 15.00 EUR for MONTH, which can now be closed."),
		message("research", "lab", may, "owes 60.00 EUR for MONTH, according to statement 1."),
		message("inference", "shop", may, "owes 15.00 EUR for MONTH, according to statement 1."),
	}, received.all())
}

// TestCostOfSpend logs the CPU time that the series of 500 teams take; see benchmarks/results/rules.md. A tenth of the
// teams have exceeded their budgets, and all have a bill.
func TestCostOfSpend(t *testing.T) {
	skipIfShort(t)
	const teams, steps = 500, 10
	hour := time.Date(2026, time.June, 11, 0, 0, 0, 0, time.UTC)
	gpus := map[string]float64{}
	organization := "teams:\n"
	for i := range teams {
		for _, model := range []string{"A100", "H100"} {
			gpus[fmt.Sprintf("team t%d model %s state busy", i, model)] = 80
			gpus[fmt.Sprintf("team t%d model %s state idle", i, model)] = 20
		}
		budget := 1000000
		if i%10 == 0 {
			budget = 1000
		}
		organization += fmt.Sprintf("- {from: 2026-01-01, team: t%d, department: d%d, budget: %d, per: month}\n",
			i, i/25, budget)
	}
	c := newCluster(t)
	block := writeLedgerBlock(t, hoursBetween(hour.AddDate(0, 0, -92), hour), gpus)
	runImport(t, "--tenant=anonymous", "--storage.path="+c.dir, filepath.Dir(block))

	// measure returns the CPU seconds from the first GPU until a series exists, and then those of each step.
	measure := func(at time.Time, awaited string, flags ...string) (first, perStep float64) {
		skew := time.Until(at)
		flags = append(flags, "--gpu.model", "--clock-skew="+skew.String(), "--compactor.wait-period=1000h",
			"--rules.poll-interval=200ms", "--rules.query-offset=0s", "--rules.evaluation-interval=1s")
		s := startVarve(t, c.dir, flags...)
		defer s.interrupt()
		cpu := func() float64 { return metricValue(t, s, "process_cpu_seconds_total") }
		evaluations := func() float64 { return metricValue(t, s, "varve_ruler_evaluations_total") }
		require.NotEmpty(t, s.instant("varve:ledger_total_seconds", hour))
		atStart := cpu()
		s.reportGPU(time.Now().Add(skew))
		waitFor(t, awaited+" exists", func() bool { return len(s.instant(awaited, time.Now().Add(skew))) > 0 })
		atFirst, firstStep := cpu(), evaluations()
		time.Sleep(steps * time.Second) // Polling would add to the CPU time.
		return atFirst - atStart, (cpu() - atFirst) / (evaluations() - firstStep)
	}
	measure(hour.Add(time.Minute), "varve:gpu_info") // This run absorbs the background work on newly imported days.
	first, step := measure(hour.Add(90*time.Second), fmt.Sprint("count(ALERTS{team!=''}) >= ", teams+teams/10),
		"--capacity.price=2", "--capacity.organization-file="+c.writeFile("organization.yaml", organization))
	t.Logf("CPU of the whole process: %.2f s for the hour, and %.3f s for each step", first, step)
}
