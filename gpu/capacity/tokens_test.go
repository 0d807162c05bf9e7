package capacity

import (
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// servingDay runs the GPU model on a day of inference servers. A GPU-hour costs 3.60 until noon, and then 7.20.
type servingDay struct {
	*store
	gpus int
}

var wholeDay = minutes(-10, 24*60+1)

// pod adds a pod with one busy GPU.
func (d *servingDay) pod(namespace, name string) {
	d.gpus++
	d.expose(wholeDay, 90, `DCGM_FI_DEV_GPU_UTIL{UUID="GPU-%d", gpu="0", Hostname="n%[1]d", modelName="H100", `+
		`namespace=%q, pod=%q}`, d.gpus, namespace, name)
}

// count adds a counter that rises by an amount each second, but is scraped only during some spans.
func (d *servingDay) count(name string, perSecond float64, scraped ...tally.Span) {
	d.countBy(name, func(at time.Time) float64 { return perSecond * at.Sub(wholeDay.Start).Seconds() }, scraped...)
}

func (d *servingDay) countBy(name string, total func(at time.Time) float64, scraped ...tally.Span) {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(name)
	require.NoError(d.t, err)
	series := promql.Series{Metric: ls}
	for _, s := range scraped {
		for at := s.Start; at.Before(s.End); at = at.Add(time.Minute) {
			series.Floats = append(series.Floats, promql.FPoint{T: at.UnixMilli(), F: total(at)})
		}
		series.Floats = append(series.Floats, promql.FPoint{T: s.End.UnixMilli(), F: math.Float64frombits(value.StaleNaN)})
	}
	require.NoError(d.t, d.append(d.t.Context(), promql.Matrix{series}))
}

// serve adds a pod with an engine. rates has its generated tokens, prompt tokens and, optionally, requests per second.
func (d *servingDay) serve(engine, namespace, pod, model string, rates []float64, scraped ...tally.Span) {
	d.pod(namespace, pod)
	counters := []string{"generation_tokens_total", "prompt_tokens_total", "e2e_request_latency_seconds_count"}
	for i, metric := range counters {
		if i < len(rates) {
			name := fmt.Sprintf(`%s:%s{namespace=%q, pod=%q, model_name=%q}`, engine, metric, namespace, pod, model)
			d.count(name, rates[i], scraped...)
		}
	}
}

func (d *servingDay) handler() *Handler {
	d.record(monday, afterHours(24), testStep)
	prices := billing.Prices{{From: afterHours(12), PerHour: 7.2}, {PerHour: 3.6}}
	return d.store.handler(billing.Settings{Currency: "EUR", Prices: prices}, afterHours(25))
}

const tokensOfMonday = "/?start=2026-03-30&end=2026-03-31&table=tokens"

func (d *servingDay) rows(h *Handler, columns string) []string {
	return (&company{store: d.store, server: h}).rows(strings.TrimPrefix(tokensOfMonday, "/?"), columns)
}

// A GPU costs 129.60 for the day, in which 1,000 tokens a second make 86.4 million: 1.50 per million.
func TestCostOfServedModels(t *testing.T) {
	t.Parallel()
	d := &servingDay{store: newStore(t)}
	// The second replica is not scraped from 6:00 to 18:00, which leaves it 64.80 and 43.2 million tokens.
	d.serve("vllm", "prod", "chat-7d4b9c5f6d-b2x4z", "llama", []float64{1000, 3000, 5}, wholeDay)
	d.serve("vllm", "prod", "chat-7d4b9c5f6d-c5q8w", "llama", []float64{1000, 3000, 5},
		minutes(-10, 6*60+1), minutes(18*60, 24*60+1))
	d.serve("vllm", "staging", "chat-7d4b9c5f6d-d7k2m", "llama", []float64{10, 0, 1}, wholeDay)
	// Both pools count each prompt, and the first pool generates one token for each request.
	d.serve("sglang", "prod", "big-p-6c8d7f9b54-f4n6r", "deepseek", []float64{2, 5000, 2}, wholeDay)
	d.serve("sglang", "prod", "big-d-5b7c6d8f49-g8t3v", "deepseek", []float64{1000, 5000, 2}, wholeDay)
	d.serve("vllm", "prod", "embed-8f6d5c7b94-h2w9x", "e5", []float64{0, 100_000, 50}, wholeDay)
	h := d.handler()

	require.Equal(t, []string{
		"prod|deepseek|big-d, big-p|86.4|432|3|0.5|0",
		"prod|e5|embed|0|8640||0.015|0",
		"prod|llama|chat|129.6|388.8|1.5|0.375|0.25",
		"staging|llama|chat|0.864|0|150|150|0",
	}, d.rows(h, "namespace served_model workload tokens promptTokens costPerMillion costPerMillionOfAll uncountedRatio"))
	report := fetchData[Report](t, h, tokensOfMonday)
	require.Regexp(t, `e5 +embed +0 +8,640 +- +0.015 +0.0%`,
		serve(t, h, http.MethodGet, tokensOfMonday+"&format=text&width=200"))

	samples, err := spending.NewRecorder(h.source).TokenSamples(t.Context(), afterHours(24))
	require.NoError(t, err)
	require.Len(t, samples, 11, "embeddings have no cost of generated tokens")
	for _, s := range samples {
		i := slices.IndexFunc(report.records("tokens"), func(row table.Record) bool {
			return row["namespace"] == s.Metric.Get("namespace") && row["served_model"] == s.Metric.Get("served_model")
		})
		column := map[string]string{"generated": "costPerMillion", "all": "costPerMillionOfAll", "": "uncountedRatio"}
		require.InDelta(t, report.records("tokens")[i][column[s.Metric.Get("of")]], s.Floats[0].F, 1e-9, s.Metric)
	}
}

// One request an hour, whose prompt the two pools count in different steps.
func TestSparseRequestsCountOnce(t *testing.T) {
	t.Parallel()
	d := &servingDay{store: newStore(t)}
	for pod, s := range map[string]struct{ minute, generated float64 }{"p-0": {10, 1}, "d-0": {40, 500}} {
		d.pod("prod", pod)
		for metric, each := range map[string]float64{
			"generation_tokens_total": s.generated, "prompt_tokens_total": 1000, "e2e_request_latency_seconds_count": 1,
		} {
			d.countBy(fmt.Sprintf(`vllm:%s{namespace="prod", pod=%q, model_name="m"}`, metric, pod), func(at time.Time) float64 {
				return each * math.Floor(at.Sub(monday).Hours()+2-s.minute/60)
			}, wholeDay)
		}
	}
	require.Equal(t, []string{"0.012|0.024"}, d.rows(d.handler(), "tokens promptTokens"))
}

func TestNegativeCountLeavesItsTimeUncounted(t *testing.T) {
	t.Parallel()
	d := &servingDay{store: newStore(t)}
	d.pod("prod", "chat-0")
	d.countBy(`vllm:generation_tokens_total{namespace="prod", pod="chat-0", model_name="m"}`, func(at time.Time) float64 {
		if at.Hour()%12 == 3 {
			return -1
		}
		return 1000 * at.Sub(wholeDay.Start).Seconds()
	}, wholeDay)
	require.Equal(t, []string{"1.5|"}, d.rows(d.handler(), "costPerMillion costPerMillionOfAll"))
}

// The two pools cost 3.00 for each million generated tokens, whichever of them is not scraped from 6:00 to 18:00.
func TestDisaggregatedModelWithALostTarget(t *testing.T) {
	t.Parallel()
	d := &servingDay{store: newStore(t)}
	always, withGap := []tally.Span{wholeDay}, []tally.Span{minutes(-10, 6*60+1), minutes(18*60, 24*60+1)}
	for namespace, scraped := range map[string]struct{ prefill, decode []tally.Span }{
		"decode-lost": {always, withGap}, "prefill-lost": {withGap, always}, "prefill-never": {nil, always},
	} {
		d.serve("vllm", namespace, "m-prefill-0", "m", []float64{2, 5000, 2}, scraped.prefill...)
		d.serve("vllm", namespace, "m-decode-0", "m", []float64{1000, 5000, 2}, scraped.decode...)
	}
	h := d.handler()
	require.Equal(t, []string{"decode-lost|3|0.5|0.25", "prefill-lost|3|0.5|0.25", "prefill-never|1.5|0.25|0"},
		d.rows(h, "namespace costPerMillion costPerMillionOfAll uncountedRatio"))
	require.Contains(t, fetchData[Report](t, h, tokensOfMonday).Notes, "No tokens were counted for m-prefill. "+
		"If that is a pool of m, the model's costs are wrong until the pool is scraped.")
}

func TestShapesOfServices(t *testing.T) {
	t.Parallel()
	d := &servingDay{store: newStore(t)}
	d.serve("vllm", "unscraped", "chat-0", "m", []float64{1000, 0}, wholeDay)
	d.serve("vllm", "unscraped", "chat-1", "m", []float64{1000, 0})

	d.serve("vllm", "canary", "stable-7d4b9c5f6d-b2x4z", "m", []float64{1500, 1500, 5}, wholeDay)
	d.serve("vllm", "canary", "next-7d4b9c5f6d-c5q8w", "m", []float64{500, 500, 5}, wholeDay)

	d.serve("vllm", "no-requests", "m-prefill-7d4b9c5f6d-b2x4z", "m", []float64{2, 2000}, wholeDay)
	d.serve("vllm", "no-requests", "m-decode-7d4b9c5f6d-c5q8w", "m", []float64{1000, 0}, wholeDay)

	d.serve("vllm", "one-token", "judge-7d4b9c5f6d-b2x4z", "m", []float64{10, 990, 10}, wholeDay)

	d.serve("vllm", "group", "big-0", "m", []float64{1000, 0}, wholeDay)
	d.pod("group", "big-0-1")
	for _, pod := range []string{"big-0", "big-0-1"} {
		d.expose(wholeDay, 1, `kube_pod_labels{namespace="group", pod=%q, label_leaderworkerset_sigs_k8s_io_name="big", `+
			`label_leaderworkerset_sigs_k8s_io_group_index="0"}`, pod)
	}

	d.serve("vllm", "two-models", "both-7d4b9c5f6d-b2x4z", "m", []float64{1000, 0}, wholeDay)
	d.count(`vllm:generation_tokens_total{namespace="two-models", pod="both-7d4b9c5f6d-b2x4z", model_name="n"}`, 250,
		wholeDay)

	require.Equal(t, []string{
		"canary|1.5|0.75|0", "group|3|3|0", "no-requests|3|1|0", "one-token|150|1.5|0", "two-models|0.75|0.75|0",
		"two-models|3||0", "unscraped|1.5|1.5|0.5",
	}, d.rows(d.handler(), "namespace costPerMillion costPerMillionOfAll uncountedRatio"))
}
