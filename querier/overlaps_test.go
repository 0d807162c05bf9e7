package querier_test

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// life is a series with a constant value and no replica label, like a recorded one. It has a sample every 10 seconds in
// [from, to), and then a stale marker.
type life struct {
	labels   []string
	from, to int64 // Relative to base.
	value    float64
	native   bool // The value is the count of a native histogram.
}

func lives(t testing.TB, all ...life) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for _, l := range all {
			ls := labelSet(append([]string{"__name__"}, l.labels...)...)
			for at := l.from; at < l.to; at += 10 * second {
				var h *histogram.Histogram
				if l.native {
					h = &histogram.Histogram{Count: uint64(l.value), ZeroCount: uint64(l.value)}
				}
				_, err := app.Append(0, ls, 0, base+at, l.value, h, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
			mustAppend(t, app, ls, base+l.to, math.Float64frombits(value.StaleNaN))
		}
	}
}

// upSeries returns the series that make a tenant one with the given HA replicas. No query of these tests reads them.
func upSeries(from, to int64, names ...string) (all []life) {
	for _, name := range names {
		all = append(all, life{labels: []string{"up", "prometheus_replica", name}, from: from, to: to, value: 1})
	}
	return all
}

const (
	handover    = hour // When the new series of handovers begin. The old ones end a minute later.
	overlapInfo = "series overlap briefly"
)

// handovers returns pairs of series that overlap for a minute. The old one has the value 2 and comes last by labels.
func handovers() []life {
	all := []life{
		{labels: []string{"util", "node", "n", "gpu", "0"}, to: 2 * hour, value: 10},
		{labels: []string{"power", "node", "n"}, to: 2 * hour, value: 10},
	}
	add := func(old, successor []string, native bool) {
		all = append(all,
			life{labels: old, to: handover + minute, value: 2, native: native},
			life{labels: successor, from: handover, to: 2 * hour, value: 3, native: native})
	}
	add([]string{"info", "node", "n", "pod", "z"}, []string{"info", "node", "n", "pod", "a"}, false)
	add([]string{"native", "node", "n", "pod", "z"}, []string{"native", "node", "n", "pod", "a"}, true)
	add([]string{"name_z", "node", "n"}, []string{"name_a", "node", "n"}, false)
	add([]string{"hist_z", "node", "n"}, []string{"hist_a", "node", "n"}, true)
	add([]string{"le_z", "le", "+Inf"}, []string{"le_a", "le", "+Inf"}, false)
	return all
}

// overlapQueries has the result of each query while the series of handovers overlap.
var overlapQueries = map[string]string{
	`util * on (node) group_left (pod) info`:                         `{gpu="0", node="n", pod="z"} 20`,
	`info * on (node) group_right (pod) util`:                        `{gpu="0", node="n", pod="z"} 20`,
	`power * on (node) info`:                                         `{node="n"} 20`,
	`info * ignoring (pod) power`:                                    `{node="n"} 20`,
	`info * on (node) info`:                                          `{node="n"} 4`,
	`info < on (node) power`:                                         `{node="n"} 2`,
	`info * on (node) group_left (pod) power`:                        `{node="n"} 20`,
	`power * on (node) max by (node, pod) (info > 0)`:                `{node="n"} 20`,
	`power * on (node) topk(5, info)`:                                `{node="n"} 20`,
	`power * on (node) (info or info)`:                               `{node="n"} 20`,
	`power * on (node) (info * on (node) group_left util)`:           `{node="n"} 200`,
	`power * on (node) info * on (node) info * on (node) info`:       `{node="n"} 80`,
	`power * on (node) label_replace(info, "x", "$1", "pod", "(.)")`: `{node="n"} 20`,
	`power * on (node) count_values by (node) ("v", info)`:           `{node="n"} 10`,
	`power * on (node) max_over_time(info[1m])`:                      `{node="n"} 20`,
	`power * on (node) max_over_time(info[1m:10s])`:                  `{node="n"} 20`,
	`power * on (node) info offset 10s`:                              `{node="n"} 20`,
	`max_over_time((power * on (node) info)[20s:10s])`:               `{node="n"} 20`,
	`sum(util * on (node) group_left (pod) info)`:                    `{} 20`,
	// A label is dropped.
	`label_replace(info, "pod", "", "", "")`:            `{__name__="info", node="n"} 2`,
	`label_join(info, "pod", "", "node")`:               `{__name__="info", node="n", pod="n"} 2`,
	`abs({__name__=~"name_."})`:                         `{node="n"} 2`,
	`-{__name__=~"name_."}`:                             `{node="n"} -2`,
	`{__name__=~"name_."} * 2`:                          `{node="n"} 4`,
	`{__name__=~"name_."} * power`:                      `{node="n"} 20`,
	`{__name__=~"name_."} * on (node) group_left power`: `{node="n"} 20`,
	`max_over_time({__name__=~"name_."}[1m])`:           `{node="n"} 2`,
	`max_over_time({__name__=~"name_."}[1m:10s])`:       `{node="n"} 2`,
	`histogram_quantile(0.5, {__name__=~"le_."})`:       `{} NaN`,
	// Prometheus' engine evaluates the operator.
	`power * on (node) fill (1) info`:                                    `{node="n"} 20`,
	`histogram_count(power * on (node) native)`:                          `{node="n"} 20`,
	`histogram_count({__name__=~"hist_."} * 2)`:                          `{node="n"} 4`,
	`histogram_fraction(-1, 1, {__name__=~"hist_."})`:                    `{node="n"} 1`,
	`histogram_count(avg_over_time({__name__=~"hist_."}[1m:10s]))`:       `{node="n"} 2`,
	`changes({__name__=~"name_."}[1m] anchored)`:                         `{node="n"} 0`,
	`power * on (node) (changes(info[1m] anchored) + info)`:              `{node="n"} 20`,
	`power * on (node) limit_ratio(1, info)`:                             `{node="n"} 20`,
	`power * on (node) quantile_over_time(scalar(power) / 10, info[1m])`: `{node="n"} 20`,
}

// resultAt returns the series of a successful response that have a sample at a time, and the response's infos.
func resultAt(t *testing.T, resp queriertest.Response, at int64) (result, infos string) {
	t.Helper()
	require.Equal(t, http.StatusOK, resp.Code, resp.Body)
	var body struct {
		Infos []string
		Data  struct {
			Result []struct {
				Metric map[string]string
				Value  [2]any
				Values [][2]any
			}
		}
	}
	require.NoError(t, json.Unmarshal([]byte(resp.Body), &body))
	for _, s := range body.Data.Result {
		for _, p := range append(s.Values, s.Value) {
			if p[0] == float64(at)/1000 {
				result += fmt.Sprint(labels.FromMap(s.Metric), " ", p[1])
			}
		}
	}
	return result, fmt.Sprint(body.Infos)
}

func TestBriefOverlapsKeepTheOldest(t *testing.T) {
	t.Parallel()
	s := newServer(t, func(cfg *querier.Config, _ *querier.Options) { cfg.Tune(3, 0) })
	s.writeBlock(base, base+2*hour, s.Upload(lives(t, append(handovers(), upSeries(0, hour, "a", "b")...)...)))
	splitting := startSplitting(t, s, 1, nil)[0]
	const at = base + handover + 30*second
	for query, want := range overlapQueries {
		t.Run(query, func(t *testing.T) {
			for _, client := range []*server{s.clientFor(t), splitting.clientFor(t)} {
				responses := map[string]queriertest.Response{"instant": client.Query(query, at)}
				for _, step := range []int64{7 * second, minute, 25 * minute} {
					start, end := at-30*minute/step*step, at+30*minute
					responses[fmt.Sprint("step ", step)] = client.QueryRange(query, start, end, fmt.Sprint(step, "ms"))
				}
				for kind, resp := range responses {
					got, infos := resultAt(t, resp, at)
					require.Equal(t, want, got, kind)
					require.Contains(t, infos, overlapInfo, kind)
				}
				_, infos := resultAt(t, client.Query(query, at+10*minute), at+10*minute)
				require.NotContains(t, infos, overlapInfo)
			}
		})
	}
	require.Positive(t, splitting.pieces("remote"))

	t.Run("at a fixed time", func(t *testing.T) {
		c := s.clientFor(t)
		for _, operand := range []string{"info @ %s", "max_over_time(info[1m] @ %s)", "max_over_time(info[1m:10s] @ %s)"} {
			query := "power * on (node) " + fmt.Sprintf(operand, queriertest.Seconds(at))
			for _, resp := range []queriertest.Response{c.Query(query, base+minute), c.QueryRange(query, base, at, "60")} {
				got, _ := resultAt(t, resp, base+minute)
				require.Equal(t, `{node="n"} 20`, got, query)
			}
		}
	})
}

func TestBriefOverlapsFailWithoutReplicas(t *testing.T) {
	t.Parallel()
	const at = base + handover + 30*second
	for name, c := range map[string]struct {
		others []life
		params []string
	}{
		"no replica label":          {},
		"one replica":               {others: upSeries(0, 2*hour, "a")},
		"replicas in another range": {others: upSeries(6*hour, 7*hour, "a", "b")},
		"without deduplication":     {others: upSeries(0, 2*hour, "a", "b"), params: []string{"dedup", "false"}},
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, nil)
			queriertest.Fill(t, s.Ingester.DB, lives(t, append(handovers(), c.others...)...))
			for query := range overlapQueries {
				resp := s.Query(query, at, c.params...)
				require.Equal(t, http.StatusUnprocessableEntity, resp.Code, query)
				require.Regexp(t, "duplicate series|multiple matches|same labelset", resp.Body, query)
			}
		})
	}
}

// Pieces of a query decide as the whole does, also where they themselves have no replicas.
func TestReplicasCountInTheWholeRange(t *testing.T) {
	t.Parallel()
	s := newServer(t, nil)
	s.writeBlock(base, base+2*hour, s.Upload(lives(t, handovers()...)))
	later := upSeries(9*hour, 10*hour-minute, "a", "b")
	later = append(later, life{labels: []string{"power"}, from: 8 * hour, to: 9 * hour})
	s.writeBlock(base+8*hour, base+10*hour, s.Upload(lives(t, later...)))
	splitting := startSplitting(t, s, 1, nil)[0]
	for _, client := range []*server{s, splitting.server} {
		got, _ := resultAt(t, client.QueryRange(`power * on (node) info`, base, base+10*hour, "60"), base+handover)
		require.Equal(t, `{node="n"} 20`, got)
	}
	require.Positive(t, splitting.pieces("remote"))
}

func TestAgeDecidesOverlaps(t *testing.T) {
	t.Parallel()
	info := func(pod string, from, to int64) life {
		return life{labels: []string{"info", "node", "n", "pod", pod}, from: from, to: to, value: 1}
	}
	const fails = "found duplicate series"
	for name, c := range map[string]struct {
		series []life
		want   map[int64]string // The pod at each time, or an error.
	}{
		"a lasting duplicate": {
			[]life{info("z", 0, 2*hour), info("a", hour, hour+30*minute)},
			map[int64]string{
				hour: "z", hour + 5*minute - second: "z", hour + 5*minute: fails, hour + 29*minute: fails,
			},
		},
		"both are young": {
			[]life{info("z", hour, hour+2*minute), info("a", hour+10*second, 2*hour)},
			map[int64]string{hour + minute: "z", hour + 2*minute: "a"},
		},
		"equal ages": {
			[]life{info("z", hour, 2*hour), info("a", hour, hour+2*minute)},
			map[int64]string{hour: "a", hour + minute: "a", hour + 2*minute: "z"},
		},
		"two overlaps five minutes apart": {
			[]life{info("a", 0, hour+20*second), info("z", hour, hour+6*minute), info("a", hour+5*minute, 2*hour)},
			map[int64]string{hour + 10*second: "a", hour + 5*minute + 10*second: "z", hour + 6*minute: "a"},
		},
		"a brief series beside a lasting duplicate": {
			[]life{info("x", 0, 2*hour), info("y", 0, 2*hour), info("a", hour, 2*hour)},
			map[int64]string{hour + minute: `pod=\"x\"}, {__name__=\"info\", node=\"n\", pod=\"y\"}]`},
		},
		"three at once": {
			[]life{info("m", 0, hour+minute), info("z", hour, hour+2*minute), info("a", hour+30*second, 2*hour)},
			map[int64]string{hour + 40*second: "m", hour + 70*second: "z", hour + 130*second: "a"},
		},
		"across midnight": {
			[]life{info("z", 0, midnight-base+2*minute), info("a", midnight-base-2*minute, 3*hour)},
			map[int64]string{midnight - base - minute: "z", midnight - base + minute: "z"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, nil)
			others := append(upSeries(0, 3*hour, "a", "b"), life{labels: []string{"power", "node", "n"}, to: 3 * hour, value: 1})
			queriertest.Fill(t, s.Ingester.DB, lives(t, append(others, c.series...)...))
			const query = `power * on (node) group_left (pod) info`
			for offset, want := range c.want {
				at := base + offset
				responses := []queriertest.Response{s.Query(query, at)}
				for _, step := range []int64{second, 2 * minute, 40 * minute} {
					responses = append(responses, s.QueryRange(query, at-step, at, fmt.Sprint(step, "ms")))
				}
				for _, resp := range responses {
					when := time.Duration(offset) * time.Millisecond
					if isError := len(want) > 1; isError {
						require.Equal(t, http.StatusUnprocessableEntity, resp.Code, when)
						require.Contains(t, resp.Body, want, when)
					} else {
						got, _ := resultAt(t, resp, at)
						require.Equal(t, `{node="n", pod=`+strconv.Quote(want)+`} 1`, got, when)
					}
				}
			}
		})
	}
}

// As in Prometheus, duplicates are no error at a step at which the other side is empty, or if they have no partner.
func TestHarmlessDuplicatesBesideBriefOverlaps(t *testing.T) {
	t.Parallel()
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, lives(t, slices.Concat(handovers(), upSeries(0, 3*hour, "a", "b"), []life{
		{labels: []string{"info", "node", "other", "pod", "x"}, from: 2*hour + minute, to: 3 * hour},
		{labels: []string{"info", "node", "other", "pod", "y"}, from: 2*hour + minute, to: 3 * hour},
	})...))
	for _, query := range []string{`power * on (node) info`, `info * on (node) power`} {
		got, _ := resultAt(t, s.QueryRange(query, base, base+3*hour, "60"), base+handover)
		require.Equal(t, `{node="n"} 20`, got, query)
	}
}

// BenchmarkJoinWithOverlaps joins the 10,000 series of a pair over an hour, with and without a few brief overlaps.
func BenchmarkJoinWithOverlaps(b *testing.B) {
	const pods = 10_000
	for _, overlaps := range []int{0, 100} {
		s := newServer(b, nil)
		all := upSeries(0, hour, "a", "b")
		for i := range pods {
			pod := strconv.Itoa(i)
			info := life{labels: []string{"info", "pod", pod, "ip", "1"}, to: hour, value: 1}
			if i < overlaps { // Each lasts for 40 seconds, and the last one until the end.
				change := hour - 30*second - int64(i)*30*second
				all = append(all, life{labels: []string{"info", "pod", pod, "ip", "0"}, to: change + 40*second, value: 1})
				info.from = change
			}
			all = append(all, info, life{labels: []string{"util", "pod", pod}, to: hour, value: 1})
		}
		queriertest.Fill(b, s.Ingester.DB, lives(b, all...))
		const query = `sum(util * on (pod) group_left (ip) info)`
		for name, run := range map[string]func() queriertest.Response{
			"instant": func() queriertest.Response { return s.Query(query, base+hour-10*second) },
			"range":   func() queriertest.Response { return s.QueryRange(query, base, base+hour-10*second, "30") },
		} {
			b.Run(fmt.Sprintf("%s/overlaps=%d", name, overlaps), func(b *testing.B) {
				resp := run()
				require.Equal(b, overlaps > 0, strings.Contains(resp.Body, overlapInfo), resp.Body)
				before := cpuTime(b)
				for b.Loop() {
					run()
				}
				b.ReportMetric(float64((cpuTime(b)-before).Milliseconds())/float64(b.N), "cpu-ms/op")
			})
		}
	}
}
