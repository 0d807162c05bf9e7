package querier_test

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

const (
	util      = "DCGM_FI_DEV_GPU_UTIL"
	utilRatio = "DCGM_FI_DEV_GPU_UTIL_RATIO"
	energy    = "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION"
	joules    = "DCGM_FI_DEV_GPU_ENERGY_JOULES_TOTAL"
)

// appendUpgrade appends two GPUs at 50% utilization and 600 W, with a sample every 15 s in [from, to). Their exporters
// switch to the new metric names 60 and 75 minutes after base.
// The old names are in percent and millijoules, and the new ones are a ratio and in joules.
func appendUpgrade(from, to int64, params ...string) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for gpu := range int64(2) {
			upgrade := base + hour + gpu*15*minute
			for at := from; at < to; at += 15_000 {
				usedJoules := float64(at-base) / 1000 * 600
				for _, m := range []struct {
					name, driver string
					v            float64
					old          bool
				}{
					{util, "DCGM_FI_DRIVER_VERSION", 50, true},
					{utilRatio, "DCGM_FI_SYSTEM_DRIVER_VERSION", .5, false},
					{energy, "DCGM_FI_DRIVER_VERSION", usedJoules * 1000, true},
					{joules, "DCGM_FI_SYSTEM_DRIVER_VERSION", usedJoules, false},
				} {
					hasEnded := m.old && at > upgrade
					startsLater := !m.old && at < upgrade
					if hasEnded || startsLater {
						continue
					}
					if m.old && at == upgrade {
						m.v = math.Float64frombits(value.StaleNaN)
					}
					pairs := []string{"__name__", m.name, "cluster", "a", "gpu", fmt.Sprint(gpu), m.driver, "580"}
					ls := labelSet(append(pairs, params...)...)
					if _, err := app.Append(0, ls, 0, at, m.v, nil, nil, storage.AppendV2Options{}); err != nil {
						panic(err)
					}
				}
			}
		}
	}
}

// newUpgradeServer returns a server with the first two hours in a fully compacted block and two more in the head.
func newUpgradeServer(t *testing.T) (s *server, reg *prometheus.Registry) {
	reg = prometheus.NewRegistry()
	s = newServer(t, nil)
	s.Listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	s.writeBlock(base, base+2*hour, s.Upload(appendUpgrade(base, base+2*hour)))
	queriertest.Fill(t, s.Ingester.DB, appendUpgrade(base+2*hour, base+4*hour))
	return s, reg
}

// queryByMinute runs a range query with a 1m step. It returns the values keyed by label set, and the info annotations.
func (s *server) queryByMinute(
	query string, from, to int64, params ...string,
) (values map[string][]float64, infos []string) {
	s.T.Helper()
	resp := s.QueryRange(query, from, to, "60", params...)
	require.Equal(s.T, http.StatusOK, resp.Code, resp.Body)
	var body struct {
		Data struct {
			Result []struct {
				Metric map[string]string
				Values [][2]any
			}
		}
		Infos []string
	}
	require.NoError(s.T, json.Unmarshal([]byte(resp.Body), &body))
	values = map[string][]float64{}
	for _, r := range body.Data.Result {
		for _, point := range r.Values {
			v, err := strconv.ParseFloat(point[1].(string), 64)
			require.NoError(s.T, err)
			key := labels.FromMap(r.Metric).String()
			values[key] = append(values[key], v)
		}
	}
	return values, body.Infos
}

// A graph is continuous across the exporter upgrade, under either metric name, if it names the renamed label.
// The driver matcher selects everything, and only serves to name that label. Without it, the label keeps its stored
// names, so each GPU is two series.
func TestAliasesAcrossRename(t *testing.T) {
	const driver = `{DCGM_FI_DRIVER_VERSION=~".*"}`
	s, _ := newUpgradeServer(t)
	from, to := base+10*minute, base+4*hour-minute
	for _, q := range []struct {
		query, alias string
		series       int
		want         float64
	}{
		{util + driver, utilRatio, 2, 50},
		{utilRatio + driver, util, 2, .5},
		{"sum by (cluster) (" + util + driver + ")", utilRatio, 1, 100},
		{"avg_over_time(" + utilRatio + driver + "[10m])", util, 2, .5},
		{"count_over_time(" + util + driver + "[5m])", utilRatio, 2, 20},
		{"rate(" + energy + driver + "[5m])", joules, 2, 600_000},
		{"rate(" + joules + driver + "[1m])", energy, 2, 600},
		{"sum(rate(" + joules + driver + "[5m]))", energy, 1, 1200},
		{"resets(" + energy + driver + "[10m])", joules, 2, 0},
		{"max_over_time(" + util + driver + "[10m:1m])", utilRatio, 2, 50},
	} {
		got, infos := s.queryByMinute(q.query, from, to)
		require.Len(t, got, q.series, q.query)
		for series, values := range got {
			require.Len(t, values, int((to-from)/minute)+1, "%s: %s", q.query, series)
			for i, v := range values {
				require.InDelta(t, q.want, v, q.want*1e-9, "%s: %s after %d minutes", q.query, series, i)
			}
		}
		infos = slices.DeleteFunc(infos, func(info string) bool {
			return strings.Contains(info, "might not be a counter")
		})
		require.Len(t, infos, 1, q.query)
		require.Contains(t, infos[0], "samples of its alias "+q.alias+",", q.query)
	}
	require.Equal(t, map[string]string{
		`{DCGM_FI_SYSTEM_DRIVER_VERSION="580", __name__="DCGM_FI_DEV_GPU_UTIL", cluster="a", gpu="0"}`: "50",
		`{DCGM_FI_SYSTEM_DRIVER_VERSION="580", __name__="DCGM_FI_DEV_GPU_UTIL", cluster="a", gpu="1"}`: "50",
	}, s.Vector(util, base+3*hour))
}

// HA replicas are deduplicated before aliases are merged.
func TestAliasesWithHAReplicas(t *testing.T) {
	s := newServer(t, nil)
	for _, replica := range []string{"a", "b"} {
		queriertest.Fill(t, s.Ingester.DB, appendUpgrade(base, base+2*hour, "prometheus_replica", replica))
	}
	for query, want := range map[string]float64{"count(" + util + ")": 2, "sum(rate(" + joules + "[5m]))": 1200} {
		got, _ := s.queryByMinute(query, base+10*minute, base+2*hour-minute)
		require.Len(t, got["{}"], 110, query)
		for i, v := range got["{}"] {
			require.InDelta(t, want, v, want*1e-9, "%s after %d minutes", query, i)
		}
	}
}

// requireLookups checks that the series and label APIs show exactly the series of a query, of which there are n.
func (s *server) requireLookups(selector string, from, to int64, n int) {
	s.T.Helper()
	var queried struct {
		Result []struct{ Metric labels.Labels }
	}
	resp := s.Query(fmt.Sprintf("last_over_time(%s[%dms])", selector, to-from), to)
	require.NoError(s.T, json.Unmarshal(resp.Data, &queried), resp.Body)
	var want, got []labels.Labels
	for _, r := range queried.Result {
		want = append(want, r.Metric)
	}
	require.Len(s.T, want, n, selector)
	slices.SortFunc(want, labels.Compare)

	form := queriertest.RangeParams(from, to, "match[]", selector)
	require.NoError(s.T, json.Unmarshal(s.Get("/api/v1/series", form).Data, &got))
	require.Equal(s.T, fmt.Sprint(want), fmt.Sprint(got), selector)
	names := []string{"__name__", "gpu", "team"}
	if strings.Contains(selector, "DCGM_FI_DRIVER_VERSION") {
		names = append(names, "DCGM_FI_DRIVER_VERSION")
	} else {
		names = append(names, "") // Lists of names show a renamed label as it is stored.
	}
	for _, name := range names {
		require.ElementsMatch(s.T, labelsIn(want, name), s.listLabels(form, name), "%s: label %q", selector, name)
	}
	form.Set("limit", "1")
	require.NoError(s.T, json.Unmarshal(s.Get("/api/v1/series", form).Data, &got))
	require.Equal(s.T, fmt.Sprint(want[:min(n, 1)]), fmt.Sprint(got), selector)
}

func TestLookupsFollowAliases(t *testing.T) {
	s, _ := newUpgradeServer(t)
	const end = base + 4*hour
	for _, name := range []string{util, utilRatio, "dcgm_gpu_utilization"} {
		s.requireLookups(name, base+3*hour, end, 2) // Only the head, and only the new name.
		s.requireLookups(name, base, base+30*minute, 2)
		s.requireLookups(name, base, end, 4) // The driver's label was renamed too.
		s.requireLookups(name+`{DCGM_FI_DRIVER_VERSION="580"}`, base, end, 2)
		s.requireLookups(name+`{DCGM_FI_DRIVER_VERSION="580"}`, base+3*hour, end, 2)
		s.requireLookups(name+`{gpu="none"}`, base, end, 0)
	}
	s.requireLookups(`{__name__="`+util+`", __name__=~".*"}`, base+3*hour, end, 2)
	s.view(`{gpu="1"}`, testTenant).requireLookups(util, base+3*hour, end, 1)
	s.view(`{__name__="`+util+`"}`, testTenant).requireLookups(util, base+3*hour, end, 0)

	form := queriertest.RangeParams(base+3*hour, end, "match[]", util)
	require.Equal(t, []string{"580"}, s.Get("/api/v1/label/DCGM_FI_DRIVER_VERSION/values", form).Strings(t))

	s.enableDeletion(func() time.Time { return time.UnixMilli(end) })
	s.admin("delete_series", http.StatusOK, "match[]", utilRatio+`{gpu="0"}`)
	s.requireLookups(util, base+3*hour, end, 1)
	s.requireLookups(utilRatio, base, end, 3)
}

func TestLookupsFollowAliasesInCluster(t *testing.T) {
	gpus := scrape{at: base}
	for i := range 64 {
		name := []string{util, utilRatio}[i%2]
		gpus.series = append(gpus.series, labelSet("__name__", name, "gpu", fmt.Sprint(i%45)))
	}
	s, _ := newServerWithIngesters(t, 4, gpus)
	s.requireLookups(util, base-minute, base+minute, 45)
}

func TestLookupsFollowAliasesAfterExpiry(t *testing.T) {
	s, _ := newMonthServer(t,
		constantSeries{util, "upgraded", 50, 0, 30 * hour}, constantSeries{utilRatio, "upgraded", 0.5, 30 * hour, threeDays},
		constantSeries{util, "old", 50, 0, threeDays}, constantSeries{utilRatio, "new", 0.5, 0, threeDays},
	)
	s.setRetention(10, downsampledOnly)
	s.requireLookups(util, midnight, midnight+threeDays, 3)
	s.setRetention(10, `{team="new"} raw 1d`)
	s.requireLookups(util, midnight, midnight+threeDays, 2)
}

// Aliases apply only to selectors that match a name exactly, and can be disabled or replaced.
func TestAliasesNotApplied(t *testing.T) {
	s, _ := newUpgradeServer(t)
	at := base + 3*hour
	require.Empty(t, s.Vector(util, at, "aliases", "false"))
	named := s.Vector(`count by (__name__) ({__name__=~"`+util+`.*"})`, at)
	require.Equal(t, map[string]string{`{__name__="` + utilRatio + `"}`: "2"}, named)
	for _, params := range [][]string{{"match[]", util, "aliases", "false"}, {"match[]", `{__name__=~"` + util + `"}`}} {
		form := queriertest.RangeParams(at, at+minute, params...)
		require.JSONEq(t, "[]", string(s.Get("/api/v1/series", form).Data))
		require.Empty(t, s.Get("/api/v1/label/gpu/values", form).Strings(t))
	}
	_, body := s.RemoteRead(at, at+minute, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	require.Contains(t, string(body), utilRatio)
	require.NotContains(t, string(body), energy)
	require.Equal(t, 400, s.Get("/api/v1/query", url.Values{"query": {"1"}, "aliases": {"perhaps"}}).Code)

	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.MetricAliases = nil
		o.Registerer = nil
	})
	require.Empty(t, s.Vector(util, at))
	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.MetricAliases = []alias.Pair{{Name: "busy", Alias: utilRatio, Factor: 10}}
		o.Registerer = nil
	})
	require.Equal(t, map[string]string{"{}": "5"}, s.Vector("avg(busy)", at))
}

// An exporter may expose both names at once. Each GPU must still be counted once.
func TestAliasesOverlap(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, combine(
		queriertest.Gauge("DCGM_FI_DEV_XID_ERRORS", base, base+hour, "gpu", "0"),
		queriertest.Gauge("DCGM_FI_DEV_XID_ERROR", base, base+hour, "gpu", "0"),
		queriertest.Gauge("DCGM_FI_DEV_XID_ERROR", base, base+hour, "gpu", "1"),
	))
	for _, name := range []string{"DCGM_FI_DEV_XID_ERRORS", "DCGM_FI_DEV_XID_ERROR"} {
		require.Equal(t, map[string]string{"{}": "2"}, s.Vector("count("+name+")", base+hour/2))
		// Two GPUs have ten samples each in five minutes.
		require.Equal(t, map[string]string{"{}": "20"}, s.Vector("sum(count_over_time("+name+"[5m]))", base+hour/2))
	}
}

// Blocks are read directly, whichever of its names a metric is stored under.
func TestAliasesInBlocks(t *testing.T) {
	s := newServer(t, nil)
	reg := prometheus.NewRegistry()
	s.Listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	// Gauge writes a sample every 30 s, which makes 120 per hour.
	const oldName, newName = "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_GPU_TEMP_CELSIUS"
	s.writeBlock(base, base+2*hour, s.Upload(queriertest.Gauge(oldName, base+1, base+2*hour)))
	s.writeBlock(base+2*hour, base+4*hour, s.Upload(queriertest.Gauge(newName, base+2*hour+1, base+4*hour)))
	for _, q := range []struct {
		query string
		at    int64
		want  string
		scans float64 // cumulative
	}{
		{"sum(count_over_time(DCGM_FI_DEV_GPU_TEMP[1h]))", base + 2*hour - 1, "120", 1},
		{"sum(count_over_time(DCGM_FI_DEV_GPU_TEMP_CELSIUS[1h]))", base + 4*hour - 1, "120", 2},
		{"sum(count_over_time(DCGM_FI_DEV_GPU_TEMP[4h]))", base + 4*hour, "480", 3},
		{"sum(count_over_time(DCGM_FI_DEV_GPU_TEMP_CELSIUS[4h]))", base + 4*hour, "480", 4},
		{"sum(count_over_time(DCGM_FI_DEV_GPU_TEMP[1h]))", base + 4*hour, "120", 5},
	} {
		require.Equal(t, map[string]string{"{}": q.want}, s.Vector(q.query, q.at), q.query)
		require.Equal(t, q.scans, scanCount(t, reg, "raw"), q.query)
	}
}

// The exporters are upgraded at different times on the second of three days. Scans of raw and downsampled blocks
// must agree with scans of the head.
func TestAliasesInBlocksMatchHead(t *testing.T) {
	const end = midnight + 3*24*hour
	add := func(app storage.AppenderV2, from, to int64) {
		for gpu := range int64(6) {
			upgrade := int64(midnight + (24+gpu*4)*hour)
			for at := from + gpu; at < to; at += 60_000 {
				const risePerMinute, percentages = 7, 101 // A sawtooth that takes every value from 0 to 100.
				busy := float64((at/60_000*risePerMinute + gpu) % percentages)
				used := float64((at - midnight) / 10)
				host := "Hostname"
				names := []string{util, energy}
				if at >= upgrade {
					host = "hostname"
					names = []string{utilRatio, joules}
					busy /= 100
					used /= 1000
				}
				for i, v := range []float64{busy, used} {
					ls := labelSet("__name__", names[i], "cluster", string(rune('a'+gpu%2)),
						"gpu", fmt.Sprint(gpu), host, "n1")
					mustAppend(t, app, ls, at, v)
				}
			}
		}
	}
	reference := newServer(t, nil)
	s := newServer(t, nil)
	for from := int64(midnight); from < end; from += 24 * hour {
		queriertest.Fill(t, reference.Ingester.DB, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeBlock(from, from+24*hour, s.Upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
	}
	s.downsampleAll()
	reg := prometheus.NewRegistry()
	s.Listen(func(_ *querier.Config, o *querier.Options) { o.Registerer = reg })
	ctx := tenant.NewContext(t.Context(), testTenant)
	for _, step := range []time.Duration{7 * time.Minute, time.Hour, 24 * time.Hour} {
		for _, query := range []string{
			"%s", "max_over_time(%s[1d])", "sum by (cluster) (sum_over_time(%s[1h]))",
			"sum(increase(%s[1d]))", "rate(%s[1h])", "quantile_over_time(0.9, %s[1d])", "count(last_over_time(%s[1d]))",
		} {
			for _, name := range []string{util, utilRatio, energy, joules} {
				q := corpusQuery{text: fmt.Sprintf(query, name)}
				// The times of an evaluation are relative to base.
				e := evaluation{start: midnight - base + 24*hour, end: end - base, step: step}
				want := evalFlat(ctx, t, reference.Querier.Engine(), reference.Querier.Queryable(), q, e)
				got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e)
				if diff := diffFlat(want, got); diff != "" {
					t.Errorf("%s, step %s: %s", q.text, step, diff)
				}
			}
		}
	}
	if raw, downsampled := scanCount(t, reg, "raw"), scanCount(t, reg, "downsampled"); raw+downsampled < 3*7*4 {
		t.Errorf("got %v raw and %v downsampled scans, want one for each step, query and name", raw, downsampled)
	}
}

// BenchmarkAliases queries 1,000 GPUs for a metric without aliases, a metric whose aliases have no samples, and two
// metrics whose samples are all stored under an alias.
func BenchmarkAliases(b *testing.B) {
	s := newServer(b, nil)
	queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 1000 {
			for _, name := range []string{"power", "DCGM_FI_DEV_POWER_USAGE", joules, utilRatio} {
				ls := labelSet("__name__", name, "cluster", fmt.Sprint(i%10), "gpu", fmt.Sprint(i))
				for at := base; at < base+hour; at += 15_000 {
					mustAppend(b, app, ls, at, float64(at/15_000%97)/100)
				}
			}
		}
	})
	ctx := tenant.NewContext(b.Context(), testTenant)
	for _, name := range []string{"power", "DCGM_FI_DEV_POWER_USAGE", energy, util} {
		for _, length := range []time.Duration{0, 50 * time.Minute} {
			b.Run(fmt.Sprint(name, " ", length), func(b *testing.B) {
				b.ReportAllocs()
				end := time.UnixMilli(base + hour - 1)
				text := "sum by (cluster) (avg_over_time(" + name + "[5m]))"
				for b.Loop() {
					query, err := s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil,
						text, end.Add(-length), end, 30*time.Second)
					if err != nil {
						b.Fatal(err)
					}
					if result := query.Exec(ctx); result.Err != nil || len(result.Value.(promql.Matrix)) == 0 {
						b.Fatal(result)
					}
					query.Close()
				}
			})
		}
	}
}
