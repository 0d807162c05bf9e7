package querier_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"net/url"
	"runtime"
	"slices"
	"strings"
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

// newHAServer returns a server with one hour of the counter "energy", which increases by 2 per second. Two HA replicas
// scrape it every 15 s, b 7 s after a. Both have outages, so deduplication must switch from b to a at minute 20, and
// back at minute 40. The bucket holds minutes 0 to 35 and the ingester minutes 30 to 60, so each has one switch.
func newHAServer(t *testing.T, configure func(*querier.Config, *querier.Options)) *server {
	s := newServer(t, configure)
	isDown := func(replica string, at int64) bool {
		during := func(from, to int64) bool { return at >= base+from*minute && at < base+to*minute }
		if replica == "a" {
			return during(5, 10) || during(40, 50)
		}
		return during(20, 25)
	}
	scrape := func(from, to int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			for gpu := range 3 {
				for replica, offset := range map[string]int64{"a": 0, "b": 7_000} {
					ls := labelSet("__name__", "energy", "gpu", fmt.Sprint(gpu),
						"prometheus_replica", replica, "uuid", "u")
					for at := base + from*minute; at < base+to*minute; at += 15_000 {
						if isDown(replica, at) {
							continue
						}
						trace := labelSet("trace_id", fmt.Sprint(at))
						_, err := app.Append(0, ls, 0, at+offset, float64(2*(at+offset-base)/1000), nil, nil, storage.AppendV2Options{
							Exemplars: []exemplar.Exemplar{{Labels: trace, Value: 1, Ts: at, HasTs: true}},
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

func TestDedup(t *testing.T) {
	s := newHAServer(t, nil)
	end := base + 59*minute
	require.Equal(t, map[string]string{`{}`: "3"}, s.Vector("count(energy)", end))
	// Grouping by a label that only resembles a replica label must not disable deduplication.
	require.Equal(t, map[string]string{`{gpu="1"}`: "1"},
		s.Vector(`count by (gpu, prometheus_replicas) (energy{gpu="1"})`, end))

	// A sample's offset in the scrape interval tells which replica it came from.
	for at, offset := range map[int64]string{15: "7", 30: "0", 55: "7"} {
		require.Equal(t, map[string]string{`{}`: offset}, s.Vector("max(timestamp(energy) % 15)", base+at*minute), at)
	}

	// One replica without gaps would have 59*4 samples. The switch at minute 40 adds one, at 39:52.
	got := s.Vector("count_over_time(energy[59m])", end)
	require.Len(t, got, 3)
	for ls, n := range got {
		require.Equal(t, "237", n, ls)
		require.NotContains(t, ls, "prometheus_replica")
	}
	for _, n := range s.Vector("resets(energy[59m])", end) {
		require.Equal(t, "0", n)
	}
	for _, n := range s.Vector("round(increase(energy[50m]))", end) {
		// 50 minutes at 2 per second.
		require.Equal(t, "6000", n)
	}
	for _, n := range s.Vector("count_over_time(energy[10m])", base+50*minute) {
		require.Equal(t, "40", n, "HA replica b must fill in while a is down")
	}
}

// Deduplication is skipped if all series come from one HA replica. A second HA replica must be noticed even if it
// appears only in the last series.
func TestDedupMixedReplicaCounts(t *testing.T) {
	queryWith := func(replicas ...string) map[string]string {
		s := newServer(t, nil)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for i, replica := range replicas {
				ls := labels.NewBuilder(labelSet("__name__", "x", "gpu", fmt.Sprint(i%3)))
				mustAppend(t, app, ls.Set("prometheus_replica", replica).Labels(), base, float64(i%3))
			}
		})
		return s.Vector("x", base)
	}
	want := map[string]string{
		`{__name__="x", gpu="0"}`: "0", `{__name__="x", gpu="1"}`: "1", `{__name__="x", gpu="2"}`: "2",
	}
	require.Equal(t, want, queryWith("a", "a", "a"))
	require.Equal(t, want, queryWith("a", "a", "a", "b"))
	require.Equal(t, want, queryWith("", "", "", "b"))
	require.Equal(t, want, queryWith("a", "b", "a", "b", "", "b"))
}

// A node fails and takes one HA replica with it. The survivor's stale marker must end the series.
func TestDedupStaleMarkerFromSurvivor(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for _, dead := range []string{"a", "b"} {
			for _, replica := range []string{"a", "b"} {
				ls := labelSet("__name__", "x", "dead", dead, "prometheus_replica", replica)
				offset := int64(0)
				if replica != dead {
					offset = 7_000
				}
				for at := base; at <= base+10*minute; at += 15_000 {
					v := 1.0
					if at == base+10*minute {
						if replica == dead {
							continue
						}
						v = math.Float64frombits(value.StaleNaN)
					}
					mustAppend(t, app, ls, at+offset, v)
				}
			}
		}
	})
	require.Equal(t, map[string]string{"{}": "2"}, s.Vector("count(x)", base+10*minute))
	require.Empty(t, s.Vector("count(x)", base+11*minute))
}

// One HA replica can reach Varve but not its targets. A target is up if any HA replica can scrape it.
func TestDedupUpMetric(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for _, name := range []string{"up", "pump_up"} {
			for replica, offset := range map[string]int64{"a": 0, "b": 7_000} {
				for at := base; at < base+3*hour; at += 15_000 {
					v := 1.0
					if replica == "a" && at > base+hour {
						v = 0
					}
					mustAppend(t, app, labelSet("__name__", name, "prometheus_replica", replica), at+offset, v)
				}
			}
		}
	})
	for _, at := range []int64{base + hour + minute, base + 2*hour, base + 3*hour - 1} {
		require.Equal(t, map[string]string{`{__name__="up"}`: "1"}, s.Vector("up", at))
		require.Equal(t, map[string]string{`{__name__="pump_up"}`: "0"}, s.Vector("pump_up", at),
			"only the up metric may prefer 1 to 0")
		require.Equal(t, map[string]string{`{prometheus_replica="a"}`: "0"},
			s.Vector(`sum by (prometheus_replica) (up) == 0`, at))
	}
	require.Equal(t, map[string]string{`{}`: "1"}, s.Vector("min_over_time(up[3h])", base+3*hour))
}

// HA replicas stay apart if a query groups by the replica label, or has a matcher that requires it. A matcher that also
// accepts the empty value, such as !="b", only filters the replicas before they are deduplicated.
func TestDedupKeepsRequestedReplicaLabels(t *testing.T) {
	s := newHAServer(t, nil)
	end := base + 59*minute
	a := `{__name__="energy", gpu="1", prometheus_replica="a", uuid="u"}`
	b := `{__name__="energy", gpu="1", prometheus_replica="b", uuid="u"}`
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
		got := slices.Sorted(maps.Keys(s.Vector(query, end)))
		require.Equal(t, want, strings.Join(got, ""), query)
	}
	require.Equal(t, map[string]string{`{prometheus_replica="a"}`: "3", `{prometheus_replica="b"}`: "3"},
		s.Vector("count by (prometheus_replica) (energy)", end))
	for query, n := range map[string]string{
		`count by (prometheus_replica) (rate(energy[5m]))`:                            "3",
		`count by (prometheus_replica) (max_over_time(rate(energy[5m])[10m:1m]) > 0)`: "3",
		`count by (prometheus_replica) (max without (gpu) (energy))`:                  "1",
		// The right operands are deduplicated: the results are 3 - 3, and 2 for each of 3 GPUs.
		`count by (prometheus_replica) (energy) - on () group_left count(energy)`:       "0",
		`sum by (prometheus_replica) (energy * 0 + on (gpu) group_left energy * 0 + 2)`: "6",
	} {
		require.Equal(t, map[string]string{`{prometheus_replica="a"}`: n, `{prometheus_replica="b"}`: n},
			s.Vector(query, end), query)
	}
	require.Equal(t, map[string]string{`{}`: "3"},
		s.Vector("sum by (prometheus_replica) (count by (uuid) (rate(energy[5m])))", end),
		"the inner aggregation must see deduplicated series")
	require.Equal(t, map[string]string{`{}`: "6"}, s.Vector("count(energy)", end, "dedup", "false"))
	require.Equal(t, map[string]string{`{prometheus_replica="a"}`: "3", `{prometheus_replica="b"}`: "3"},
		s.Vector("count by (prometheus_replica) (energy)", end, "dedup", "false"))
	bad := s.Get("/api/v1/query", url.Values{"query": {"1"}, "dedup": {"perhaps"}})
	require.Equal(t, 400, bad.Code)
	require.Contains(t, bad.Error, `must be true or false, got "perhaps"`)
	for _, n := range s.Vector(`count_over_time(energy{prometheus_replica="a"}[10m])`, base+50*minute-1) {
		require.Fail(t, "got samples from HA replica a while it was down", n)
	}
}

func TestDedupLabelsAndSeries(t *testing.T) {
	s := newHAServer(t, nil)
	form := func(params ...string) url.Values {
		return queriertest.RangeParams(base, base+60*minute, params...)
	}
	require.Equal(t, []string{"__name__", "gpu", "uuid"}, s.Get("/api/v1/labels", form()).Strings(t))
	require.Equal(t, []string{"__name__", "gpu", "uuid"}, s.Get("/api/v1/labels", form("limit", "3")).Strings(t))
	require.Equal(t, []string{"__name__", "gpu"},
		s.Get("/api/v1/labels", form("limit", "2", "match[]", "energy")).Strings(t))
	require.Contains(t, s.Get("/api/v1/labels", form("dedup", "false")).Strings(t), "prometheus_replica")
	require.Contains(t, s.Get("/api/v1/labels", form("match[]", `{prometheus_replica="a"}`)).Strings(t),
		"prometheus_replica")
	require.Equal(t, []string{"a", "b"}, s.Get("/api/v1/label/prometheus_replica/values", form()).Strings(t))
	require.Equal(t, []string{"a", "b"},
		s.Get("/api/v1/label/prometheus_replica/values", form("match[]", "energy")).Strings(t))
	require.Equal(t, []string{"0", "1", "2"},
		s.Get("/api/v1/label/gpu/values", form("match[]", "energy")).Strings(t))

	series := func(v url.Values) (all []map[string]string) {
		resp := s.Get("/api/v1/series", v)
		require.Equal(t, 200, resp.Code, resp.Body)
		require.NoError(t, json.Unmarshal(resp.Data, &all))
		return all
	}
	all := series(form("match[]", "energy"))
	require.Len(t, all, 3)
	require.Equal(t, map[string]string{"__name__": "energy", "gpu": "0", "uuid": "u"}, all[0])
	require.Equal(t, all[:2], series(form("match[]", "energy", "limit", "2")))
	require.Len(t, series(form("match[]", "energy", "match[]", `{gpu="1"}`)), 3)
	require.Len(t, series(form("match[]", "energy", "dedup", "false")), 6)
	require.Len(t, series(form("match[]", `{prometheus_replica="b"}`)), 3)

	var found []struct {
		SeriesLabels map[string]string
		Exemplars    []struct{ Labels map[string]string }
	}
	resp := s.Get("/api/v1/query_exemplars", form("query", `energy{gpu="2"}`))
	require.NoError(t, json.Unmarshal(resp.Data, &found))
	require.Len(t, found, 1)
	require.Equal(t, map[string]string{"__name__": "energy", "gpu": "2", "uuid": "u"}, found[0].SeriesLabels)
	// Only the ingester stores exemplars, and it has 30 minutes of four scrapes each.
	require.Len(t, found[0].Exemplars, 30*4, "identical exemplars must be deduplicated")
}

func TestDedupSeriesLimit(t *testing.T) {
	s := newHAServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxSeries = 3 })
	form := queriertest.RangeParams(base, base+60*minute, "match[]", "energy")
	require.Equal(t, 200, s.Get("/api/v1/series", form).Code)
	form.Set("dedup", "false")
	require.Equal(t, 422, s.Get("/api/v1/series", form).Code)
}

func TestTenantReplicaLabels(t *testing.T) {
	end := base + 59*minute
	s := newHAServer(t, func(c *querier.Config, _ *querier.Options) {
		c.TenantReplicaLabels = map[string][]string{testTenant: nil}
	})
	require.Equal(t, map[string]string{`{}`: "6"}, s.Vector("count(energy)", end))
	s = newHAServer(t, func(c *querier.Config, _ *querier.Options) {
		c.TenantReplicaLabels = map[string][]string{testTenant: {"prometheus_replica", "gpu"}, "other": nil}
	})
	require.Equal(t, map[string]string{`{}`: "1"}, s.Vector("count(energy)", end))

	for _, labels := range [][]string{{""}, {"__name__"}, {"a", "a"}} {
		c := querier.DefaultConfig()
		c.ReplicaLabels = labels
		require.Error(t, c.Validate(), "%q", labels)
		c.ReplicaLabels = nil
		c.TenantReplicaLabels = map[string][]string{"a": labels}
		require.ErrorContains(t, c.Validate(), "tenant a")
	}
}

func TestDedupRemoteRead(t *testing.T) {
	s := newHAServer(t, nil)
	_, body := s.RemoteRead(base, base+60*minute, prompb.ReadRequest_SAMPLES)
	samples := countSamples(t, body)
	_, body = s.RemoteRead(base, base+60*minute, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	chunks := countChunkSamples(t, body)
	require.Len(t, samples, 3)
	require.Equal(t, samples, chunks, "both response types must have the same samples")
	for ls, n := range samples {
		require.NotContains(t, ls, "prometheus_replica")
		// An hour has 240 scrapes, and the switch at minute 40 adds one.
		require.Equal(t, 241, n)
	}
}

func labelsKey(ls []prompb.Label) string {
	var b strings.Builder
	for _, l := range ls {
		fmt.Fprintf(&b, "%s=%q,", l.Name, l.Value)
	}
	return b.String()
}

// countSamples returns the number of samples per series in a remote read response.
func countSamples(t *testing.T, body []byte) map[string]int {
	encoded, err := snappy.Decode(nil, body)
	require.NoError(t, err, "%s", body)
	var readResp prompb.ReadResponse
	require.NoError(t, readResp.Unmarshal(encoded))
	got := map[string]int{}
	for _, s := range readResp.Results[0].Timeseries {
		got[labelsKey(s.Labels)] += len(s.Samples)
	}
	return got
}

// countChunkSamples is like countSamples for a streamed response.
func countChunkSamples(t *testing.T, body []byte) map[string]int {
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
				got[labelsKey(s.Labels)] += chunk.NumSamples()
			}
		}
	}
}

// BenchmarkDedup compares an HA pair with a single HA replica on a rate query over six hours of 10,000 series. The
// cases are interleaved so that the CPU time ratios are meaningful on a noisy machine.
func BenchmarkDedup(b *testing.B) {
	kinds := []struct {
		name     string
		replicas []string
		gaps     bool
	}{
		{"one", []string{"a"}, false}, {"pair", []string{"a", "b"}, false}, {"outages", []string{"a", "b"}, true},
	}
	ctx := tenant.NewContext(context.Background(), testTenant)
	var servers []*server
	for _, kind := range kinds {
		s := newServer(b, nil)
		for _, replica := range kind.replicas {
			fillHAReplica(b, s, replica, 10_000, kind.gaps && replica == "a")
		}
		servers = append(servers, s)
	}
	spent := make([]time.Duration, len(kinds))
	for b.Loop() {
		for i, s := range servers {
			spent[i] += timeRateQuery(ctx, b, s)
		}
	}
	for i, kind := range kinds {
		b.ReportMetric(spent[i].Seconds()*1000/float64(b.N), kind.name+"-cpu-ms")
		b.ReportMetric(spent[i].Seconds()/spent[0].Seconds(), kind.name+"/one")
	}
}

// BenchmarkDuplicateChunks runs the same query over 2,000 series of one HA replica. It compares samples that
// only a remote ingester stores with samples that the bucket stores too.
func BenchmarkDuplicateChunks(b *testing.B) {
	once := newServer(b, remoteIngester(b, 0, nil))
	twice := newServer(b, remoteIngester(b, 0, nil))
	fillHAReplica(b, once, "a", 2_000, false)
	fillHAReplica(b, twice, "a", 2_000, false)
	require.NoError(b, twice.Ingester.DB.CompactHead(rangeHead(twice.Ingester.DB, base, base+6*hour)))
	twice.UploadDir(twice.Ingester.DB.Blocks()[0].Dir())
	ctx := tenant.NewContext(context.Background(), testTenant)
	var spent [2]time.Duration
	for b.Loop() {
		for i, s := range []*server{once, twice} {
			spent[i] += timeRateQuery(ctx, b, s)
		}
	}
	b.ReportMetric(spent[0].Seconds()*1000/float64(b.N), "once-cpu-ms")
	b.ReportMetric(spent[1].Seconds()*1000/float64(b.N), "twice-cpu-ms")
	b.ReportMetric(spent[1].Seconds()/spent[0].Seconds(), "twice/once")
}

// timeRateQuery returns the CPU time of a rate query over six hours.
func timeRateQuery(ctx context.Context, b *testing.B, s *server) time.Duration {
	runtime.GC()
	before := cpuTime(b)
	query, err := s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil,
		"sum by (cluster) (rate(energy[5m]))", time.UnixMilli(base), time.UnixMilli(base+6*hour), 2*time.Minute)
	require.NoError(b, err)
	require.NoError(b, query.Exec(ctx).Err)
	query.Close()
	return cpuTime(b) - before
}

// fillHAReplica appends six hours of series from one HA replica. With gaps, it is down for 2 minutes out of every 90.
func fillHAReplica(b *testing.B, s *server, replica string, series int, gaps bool) {
	for gpu := range series {
		queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
			ls := labelSet("__name__", "energy", "cluster", fmt.Sprint(gpu%10), "gpu", fmt.Sprint(gpu),
				"prometheus_replica", replica)
			ref := storage.SeriesRef(0)
			offset := int64(gpu * 7 % 1000)
			if replica == "b" {
				offset += 6_000
			}
			for at := base; at < base+6*hour; at += 15_000 {
				if gaps && at%(90*minute) < 2*minute {
					continue
				}
				v := float64(at+offset-base) * .3
				ref, _ = app.Append(ref, ls, 0, at+offset, v, nil, nil, storage.AppendV2Options{})
			}
		})
	}
}
