package querier_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/url"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/storage/remote"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// energy is a counter that grows by 2 a second, scraped every 15 s by two twins, b 7 s after a. During
// [40, 50) minutes a was down. Half an hour of it is in the bucket, and an hour at the ingester: they overlap.
func twins(t *testing.T, change func(*querier.Config, *querier.Options)) *server {
	s := serve(t, change)
	scrape := func(from, to int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			for gpu := range 3 {
				for twin, offset := range map[string]int64{"a": 0, "b": 7_000} {
					ls := labels.FromStrings("__name__", "energy", "gpu", fmt.Sprint(gpu), "prometheus_replica", twin, "uuid", "u")
					for at := base + from*minute; at < base+to*minute; at += 15_000 {
						if twin == "a" && at >= base+40*minute && at < base+50*minute {
							continue
						}
						_, err := app.Append(0, ls, 0, at+offset, float64(2*(at+offset-base)/1000), nil, nil, storage.AppendV2Options{
							Exemplars: []exemplar.Exemplar{{Labels: labels.FromStrings("trace_id", fmt.Sprint(at)), Value: 1, Ts: at, HasTs: true}},
						})
						require.NoError(t, err)
					}
				}
			}
		}
	}
	s.Upload(scrape(0, 35))
	queriertest.Fill(t, s.Ingester.DB, scrape(30, 60))
	return s
}

func TestTwinsAreOneSeries(t *testing.T) {
	s := twins(t, nil)
	end := base + 59*minute
	require.Equal(t, map[string]string{`{}`: "3"}, s.Vector("count(energy)", end))
	require.Equal(t, map[string]string{`{gpu="1"}`: "1"}, s.Vector(`count by (gpu, prometheus_replicas) (energy{gpu="1"})`, end))

	// As many samples as one undisturbed Prometheus has, and one more for each switch at most.
	got := s.Vector("count_over_time(energy[59m])", end)
	require.Len(t, got, 3)
	for ls, n := range got {
		require.Contains(t, []string{"236", "237", "238"}, n, ls)
		require.NotContains(t, ls, "prometheus_replica")
	}
	for _, n := range s.Vector("resets(energy[59m])", end) {
		require.Equal(t, "0", n)
	}
	for _, n := range s.Vector("round(increase(energy[50m]))", end) {
		require.Equal(t, "6000", n)
	}
	for _, n := range s.Vector("count_over_time(energy[10m])", base+50*minute) {
		require.Contains(t, []string{"39", "40", "41"}, n, "a was down, b was not")
	}
}

// Series are compared only where there are several twins, which may show with the last one.
func TestTwinsAmongSeriesOfOnePrometheus(t *testing.T) {
	stored := func(replicas ...string) map[string]string {
		s := serve(t, nil)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for i, replica := range replicas {
				ls := labels.NewBuilder(labels.FromStrings("__name__", "x", "gpu", fmt.Sprint(i%3)))
				_, err := app.Append(0, ls.Set("prometheus_replica", replica).Labels(), 0, base, float64(i%3), nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		})
		return s.Vector("x", base)
	}
	want := map[string]string{`{__name__="x", gpu="0"}`: "0", `{__name__="x", gpu="1"}`: "1", `{__name__="x", gpu="2"}`: "2"}
	require.Equal(t, want, stored("a", "a", "a"))
	require.Equal(t, want, stored("a", "a", "a", "b"))
	require.Equal(t, want, stored("", "", "", "b"))
	require.Equal(t, want, stored("a", "b", "a", "b", "", "b"))
}

// A node dies, and one of its two Prometheus with it.
func TestASeriesThatEndsAsATwinDiesIsNotShownAnyMore(t *testing.T) {
	s := serve(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for _, dead := range []string{"a", "b"} {
			for _, twin := range []string{"a", "b"} {
				ls, offset := labels.FromStrings("__name__", "x", "dead", dead, "prometheus_replica", twin), int64(0)
				if twin != dead {
					offset = 7_000
				}
				for at := base; at <= base+10*minute; at += 15_000 {
					v := 1.0
					if at == base+10*minute {
						if v = math.Float64frombits(value.StaleNaN); twin == dead {
							continue
						}
					}
					_, err := app.Append(0, ls, 0, at+offset, v, nil, nil, storage.AppendV2Options{})
					require.NoError(t, err)
				}
			}
		}
	})
	require.Equal(t, map[string]string{"{}": "2"}, s.Vector("count(x)", base+10*minute))
	require.Empty(t, s.Vector("count(x)", base+11*minute))
}

// A Prometheus that has no route to its targets, but to us.
func TestATargetIsUpIfAnyTwinCanScrapeIt(t *testing.T) {
	s := serve(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for _, name := range []string{"up", "pump_up"} {
			for twin, offset := range map[string]int64{"a": 0, "b": 7_000} {
				for at := base; at < base+3*hour; at += 15_000 {
					v := 1.0
					if twin == "a" && at > base+hour {
						v = 0
					}
					_, err := app.Append(0, labels.FromStrings("__name__", name, "prometheus_replica", twin), 0, at+offset, v, nil, nil, storage.AppendV2Options{})
					require.NoError(t, err)
				}
			}
		}
	})
	for _, at := range []int64{base + hour + minute, base + 2*hour, base + 3*hour - 1} {
		require.Equal(t, map[string]string{`{__name__="up"}`: "1"}, s.Vector("up", at))
		require.Equal(t, map[string]string{`{__name__="pump_up"}`: "0"}, s.Vector("pump_up", at), "it is another's 0")
		require.Equal(t, map[string]string{`{prometheus_replica="a"}`: "0"}, s.Vector(`sum by (prometheus_replica) (up) == 0`, at))
	}
	require.Equal(t, map[string]string{`{}`: "1"}, s.Vector("min_over_time(up[3h])", base+3*hour))
}

func TestTwinsAreShownToThoseWhoAsk(t *testing.T) {
	s := twins(t, nil)
	end := base + 59*minute
	a, b := `{__name__="energy", gpu="1", prometheus_replica="a", uuid="u"}`, `{__name__="energy", gpu="1", prometheus_replica="b", uuid="u"}`
	one := `{__name__="energy", gpu="1", uuid="u"}`
	for query, want := range map[string]string{
		`energy{gpu="1"}`:                                    one,
		`energy{gpu="1",prometheus_replica=~".*"}`:           one,
		`energy{gpu="1",prometheus_replica!="b"}`:            one,
		`energy{gpu="1",prometheus_replica="a"}`:             a,
		`energy{gpu="1",prometheus_replica="b"}`:             b,
		`energy{gpu="1",prometheus_replica=~"a|b"}`:          a + b,
		`energy{gpu="1",prometheus_replica=~".+"}`:           a + b,
		`max without (prometheus_replica) (energy{gpu="1"})`: `{gpu="1", uuid="u"}`,
	} {
		got := s.Vector(query, end)
		var all []string
		for ls := range got {
			all = append(all, ls)
		}
		if len(all) == 2 && all[0] > all[1] {
			all[0], all[1] = all[1], all[0]
		}
		require.Equal(t, want, strings.Join(all, ""), query)
	}
	require.Equal(t, map[string]string{`{prometheus_replica="a"}`: "3", `{prometheus_replica="b"}`: "3"}, s.Vector("count by (prometheus_replica) (energy)", end))
	for query, n := range map[string]string{
		`count by (prometheus_replica) (rate(energy[5m]))`:                              "3",
		`count by (prometheus_replica) (max_over_time(rate(energy[5m])[10m:1m]) > 0)`:   "3",
		`count by (prometheus_replica) (max without (gpu) (energy))`:                    "1",
		`count by (prometheus_replica) (energy) - on () group_left count(energy)`:       "0",
		`sum by (prometheus_replica) (energy * 0 + on (gpu) group_left energy * 0 + 2)`: "6",
	} {
		require.Equal(t, map[string]string{`{prometheus_replica="a"}`: n, `{prometheus_replica="b"}`: n}, s.Vector(query, end), query)
	}
	require.Equal(t, map[string]string{`{}`: "3"}, s.Vector("sum by (prometheus_replica) (count by (uuid) (rate(energy[5m])))", end), "nothing is counted twice")
	require.Equal(t, map[string]string{`{}`: "6"}, s.Vector("count(energy)", end, "dedup", "false"))
	require.Equal(t, map[string]string{`{prometheus_replica="a"}`: "3", `{prometheus_replica="b"}`: "3"}, s.Vector("count by (prometheus_replica) (energy)", end, "dedup", "false"))
	bad := s.Get("/api/v1/query", url.Values{"query": {"1"}, "dedup": {"perhaps"}})
	require.Equal(t, 400, bad.Code)
	require.Contains(t, bad.Error, `must be true or false, got "perhaps"`)
	for _, n := range s.Vector(`count_over_time(energy{prometheus_replica="a"}[10m])`, base+50*minute-1) {
		require.Fail(t, "a was down", n)
	}
}

func TestTwinsInLabelsAndSeries(t *testing.T) {
	s := twins(t, nil)
	span := func(more ...string) url.Values {
		v := url.Values{"start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + 60*minute)}}
		for i := 0; i < len(more); i += 2 {
			v.Add(more[i], more[i+1])
		}
		return v
	}
	require.Equal(t, []string{"__name__", "gpu", "uuid"}, s.Get("/api/v1/labels", span()).Strings(t))
	require.Equal(t, []string{"__name__", "gpu", "uuid"}, s.Get("/api/v1/labels", span("limit", "3")).Strings(t))
	require.Equal(t, []string{"__name__", "gpu"}, s.Get("/api/v1/labels", span("limit", "2", "match[]", "energy")).Strings(t))
	require.Contains(t, s.Get("/api/v1/labels", span("dedup", "false")).Strings(t), "prometheus_replica")
	require.Contains(t, s.Get("/api/v1/labels", span("match[]", `{prometheus_replica="a"}`)).Strings(t), "prometheus_replica")
	require.Equal(t, []string{"a", "b"}, s.Get("/api/v1/label/prometheus_replica/values", span()).Strings(t))
	require.Equal(t, []string{"a", "b"}, s.Get("/api/v1/label/prometheus_replica/values", span("match[]", "energy")).Strings(t))
	require.Equal(t, []string{"0", "1", "2"}, s.Get("/api/v1/label/gpu/values", span("match[]", "energy")).Strings(t))

	series := func(v url.Values) (all []map[string]string) {
		a := s.Get("/api/v1/series", v)
		require.Equal(t, 200, a.Code, a.Body)
		require.NoError(t, json.Unmarshal(a.Data, &all))
		return all
	}
	all := series(span("match[]", "energy"))
	require.Len(t, all, 3)
	require.Equal(t, map[string]string{"__name__": "energy", "gpu": "0", "uuid": "u"}, all[0])
	require.Equal(t, all[:2], series(span("match[]", "energy", "limit", "2")))
	require.Len(t, series(span("match[]", "energy", "match[]", `{gpu="1"}`)), 3)
	require.Len(t, series(span("match[]", "energy", "dedup", "false")), 6)
	require.Len(t, series(span("match[]", `{prometheus_replica="b"}`)), 3)

	var found []struct {
		SeriesLabels map[string]string
		Exemplars    []struct{ Labels map[string]string }
	}
	a := s.Get("/api/v1/query_exemplars", span("query", `energy{gpu="2"}`))
	require.NoError(t, json.Unmarshal(a.Data, &found))
	require.Len(t, found, 1)
	require.Equal(t, map[string]string{"__name__": "energy", "gpu": "2", "uuid": "u"}, found[0].SeriesLabels)
	require.Len(t, found[0].Exemplars, 30*4, "both twins have 80 of them at least, and the same")
}

func TestTwinsLimits(t *testing.T) {
	s := twins(t, func(c *querier.Config, _ *querier.Options) { c.MaxSeries = 3 })
	span := url.Values{"start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + 60*minute)}, "match[]": {"energy"}}
	require.Equal(t, 200, s.Get("/api/v1/series", span).Code)
	span.Set("dedup", "false")
	require.Equal(t, 400+22, s.Get("/api/v1/series", span).Code)
}

func TestTenantsHaveReplicaLabelsOfTheirOwn(t *testing.T) {
	end := base + 59*minute
	s := twins(t, func(c *querier.Config, _ *querier.Options) { c.TenantReplicaLabels = map[string][]string{fleet: nil} })
	require.Equal(t, map[string]string{`{}`: "6"}, s.Vector("count(energy)", end))
	s = twins(t, func(c *querier.Config, _ *querier.Options) {
		c.TenantReplicaLabels = map[string][]string{fleet: {"prometheus_replica", "gpu"}, "other": nil}
	})
	require.Equal(t, map[string]string{`{}`: "1"}, s.Vector("count(energy)", end))

	for _, labels := range [][]string{{""}, {"__name__"}, {"a", "a"}} {
		c := querier.DefaultConfig()
		c.ReplicaLabels = labels
		require.Error(t, c.Validate(), "%q", labels)
		c.ReplicaLabels, c.TenantReplicaLabels = nil, map[string][]string{"a": labels}
		require.ErrorContains(t, c.Validate(), "tenant a")
	}
}

func TestTwinsInRemoteReads(t *testing.T) {
	s := twins(t, nil)
	_, body := s.RemoteRead(base, base+60*minute, prompb.ReadRequest_SAMPLES)
	samples := readSamples(t, body)
	_, body = s.RemoteRead(base, base+60*minute, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	chunks := readChunks(t, body)
	require.Len(t, samples, 3)
	require.Equal(t, samples, chunks, "the same samples either way")
	for ls, n := range samples {
		require.NotContains(t, ls, "prometheus_replica")
		require.InDelta(t, 241, n, 1)
	}
}

func nameOf(ls []prompb.Label) string {
	var b strings.Builder
	for _, l := range ls {
		fmt.Fprintf(&b, "%s=%q,", l.Name, l.Value)
	}
	return b.String()
}

// readSamples counts the samples of each series in the answer of a remote read.
func readSamples(t *testing.T, body []byte) map[string]int {
	document, err := snappy.Decode(nil, body)
	require.NoError(t, err, "%s", body)
	var answer prompb.ReadResponse
	require.NoError(t, answer.Unmarshal(document))
	got := map[string]int{}
	for _, s := range answer.Results[0].Timeseries {
		got[nameOf(s.Labels)] += len(s.Samples)
	}
	return got
}

// readChunks is readSamples for an answer in chunks.
func readChunks(t *testing.T, body []byte) map[string]int {
	stream := remote.NewChunkedReader(bytes.NewReader(body), 10<<20, nil)
	got := map[string]int{}
	for {
		var frame prompb.ChunkedReadResponse
		err := stream.NextProto(&frame)
		if errors.Is(err, io.EOF) {
			return got
		}
		require.NoError(t, err)
		for _, s := range frame.ChunkedSeries {
			for _, c := range s.Chunks {
				chunk, err := chunkenc.FromData(chunkenc.Encoding(c.Type), c.Data)
				require.NoError(t, err)
				got[nameOf(s.Labels)] += chunk.NumSamples()
			}
		}
	}
}

// BenchmarkTwins compares a pair of twins with one twin's data alone: sum by (cluster) (rate(...)) over
// six hours of 10,000 series with a sample each 15 s. They take turns, so that the ratios of CPU time say something on a noisy machine, too.
func BenchmarkTwins(b *testing.B) {
	kinds := []struct {
		name  string
		twins []string
		gaps  bool
	}{{"one", []string{"a"}, false}, {"pair", []string{"a", "b"}, false}, {"outages", []string{"a", "b"}, true}}
	ctx := tenant.NewContext(context.Background(), fleet)
	var served []*server
	for _, kind := range kinds {
		s := serve(b, nil)
		for _, twin := range kind.twins {
			fillTwin(b, s, twin, 10_000, kind.gaps && twin == "a")
		}
		served = append(served, s)
	}
	spent := make([]time.Duration, len(kinds))
	for b.Loop() {
		for i, s := range served {
			spent[i] += rateOfAll(b, ctx, s)
		}
	}
	for i, kind := range kinds {
		b.ReportMetric(spent[i].Seconds()*1000/float64(b.N), kind.name+"-cpu-ms")
		b.ReportMetric(spent[i].Seconds()/spent[0].Seconds(), kind.name+"/one")
	}
}

// BenchmarkHeldTwice is the same query for 2,000 series of one twin in a cluster, whose ingesters do not say which blocks they answer for: what is in the
// bucket, too, comes twice.
func BenchmarkHeldTwice(b *testing.B) {
	once, twice := serve(b, behindTheWire(b, 0, nil)), serve(b, behindTheWire(b, 0, nil))
	fillTwin(b, once, "a", 2_000, false)
	fillTwin(b, twice, "a", 2_000, false)
	require.NoError(b, twice.Ingester.DB.CompactHead(rangeHead(twice.Ingester.DB, base, base+6*hour)))
	twice.UploadDir(twice.Ingester.DB.Blocks()[0].Dir())
	ctx := tenant.NewContext(context.Background(), fleet)
	var spent [2]time.Duration
	for b.Loop() {
		for i, s := range []*server{once, twice} {
			spent[i] += rateOfAll(b, ctx, s)
		}
	}
	b.ReportMetric(spent[0].Seconds()*1000/float64(b.N), "once-cpu-ms")
	b.ReportMetric(spent[1].Seconds()*1000/float64(b.N), "twice-cpu-ms")
	b.ReportMetric(spent[1].Seconds()/spent[0].Seconds(), "twice/once")
}

// rateOfAll returns the CPU time that a query over six hours takes.
func rateOfAll(b *testing.B, ctx context.Context, s *server) time.Duration {
	runtime.GC()
	before := cpuTime(b)
	query, err := s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil, "sum by (cluster) (rate(energy[5m]))", time.UnixMilli(base), time.UnixMilli(base+6*hour), 2*time.Minute)
	require.NoError(b, err)
	require.NoError(b, query.Exec(ctx).Err)
	query.Close()
	return cpuTime(b) - before
}

// fillTwin writes six hours of what one twin has of a number of series; with gaps it fails for two minutes each one and a half hours.
func fillTwin(b *testing.B, s *server, twin string, series int, gaps bool) {
	for gpu := range series {
		queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
			ls := labels.FromStrings("__name__", "energy", "cluster", fmt.Sprint(gpu%10), "gpu", fmt.Sprint(gpu), "prometheus_replica", twin)
			ref, offset := storage.SeriesRef(0), int64(gpu*7%1000)
			if twin == "b" {
				offset += 6_000
			}
			for at := base; at < base+6*hour; at += 15_000 {
				if gaps && at%(90*minute) < 2*minute {
					continue
				}
				ref, _ = app.Append(ref, ls, 0, at+offset, float64(at+offset-base)*.3, nil, nil, storage.AppendV2Options{})
			}
		})
	}
}

// cpuTime returns the CPU time that this process has used.
func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
