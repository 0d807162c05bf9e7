package querier_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/plan"
)

// newExplainServer returns a server with three compacted and downsampled days, followed by two hours in the ingester.
func newExplainServer(t *testing.T) *server {
	s := newServer(t, nil)
	add := func(from, to int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			for at := from + second; at < to; at += minute {
				// Halfway through, an upgrade of dcgm-exporter renames both the metric and its label.
				renamed := labelSet("__name__", "DCGM_FI_DEV_GPU_TEMP", "Hostname", "a")
				if at > 36*hour {
					renamed = labelSet("__name__", "DCGM_FI_DEV_GPU_TEMP_CELSIUS", "hostname", "a")
				}
				mustAppend(t, app, renamed, midnight+at, 40)
				mustAppend(t, app, labelSet("__name__", "x", "gpu", "0"), midnight+at, 1)
				mustAppend(t, app, labelSet("__name__", "x", "gpu", "1"), midnight+at, 2)
			}
		}
	}
	for from := int64(0); from < threeDays; from += day {
		s.writeBlock(midnight+from, midnight+from+day, s.Upload(add(from, from+day)))
	}
	s.downsampleAll()
	queriertest.Fill(t, s.Ingester.DB, add(threeDays, threeDays+2*hour))
	return s
}

type explainData struct {
	querier.Explanation
	Text string
}

// unstable matches the parts of a plan that vary between runs or machines.
var unstable = regexp.MustCompile(`(time=|elapsed=|bytes=|bytes_read=|tombstone: )\S+`)

var legend = regexp.MustCompile(`\ntime includes .*\n.*\n$`)

// TestExplain compares responses of the explain endpoint with testdata/explain. Pass -rewrite to update it. Times are
// relative to the start of the data. The commands are:
//
//	explain [from=TIME] to=TIME [start-timestamps] [PARAMETER=VALUE ...]  explains the query in the input
//	delete from=TIME to=TIME                                              deletes the series in the input
//	backfill to=TIME                                                      writes a sample of the series in the input
//	expire                                                                keeps only aggregates
func TestExplain(t *testing.T) {
	s := newExplainServer(t)
	datadriven.RunTest(t, "testdata/explain", func(t *testing.T, d *datadriven.TestData) string {
		form := url.Values{"query": {d.Input}}
		times := map[string]int64{}
		var header []string
		for _, arg := range d.CmdArgs {
			switch arg.Key {
			case "from", "to":
				offset, err := time.ParseDuration(arg.Vals[0])
				require.NoError(t, err)
				times[arg.Key] = midnight + offset.Milliseconds()
			case "start-timestamps":
				header = []string{"X-Prometheus-Use-Start-Timestamps", "true"}
			default:
				form[arg.Key] = arg.Vals
			}
		}
		switch d.Cmd {
		case "expire":
			s.setRetention(10, downsampledOnly)
			return ""
		case "backfill":
			ls, err := s.Querier.Options().Parser.ParseMetric(d.Input)
			require.NoError(t, err)
			queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { mustAppend(t, app, ls, times["to"], 1) })
			return ""
		case "delete":
			matchers, err := s.Querier.Options().Parser.ParseMetricSelector(d.Input)
			require.NoError(t, err)
			tombstone, err := block.NewTombstone(times["from"], times["to"], time.Now(), matchers)
			require.NoError(t, err)
			require.NoError(t, catalogtest.Update(t.Context(), s.Bucket, testTenant, catalog.Delete(tombstone)))
			require.NoError(t, s.Store.Sync(t.Context(), testTenant))
			return ""
		}

		form.Set("time", queriertest.Seconds(times["to"]))
		if d.HasArg("from") {
			form.Set("start", queriertest.Seconds(times["from"]))
			form.Set("end", form.Get("time"))
		}
		resp := s.Do(http.MethodPost, "/api/v1/explain", form, header...)
		var body struct {
			Data  explainData
			Infos []string
		}
		require.NoError(t, json.Unmarshal([]byte(resp.Body), &body))
		if body.Data.Plan != nil {
			require.Equal(t, body.Data.String(), body.Data.Text, "the tree and the text differ")
		}
		out := unstable.ReplaceAllString(legend.ReplaceAllString(body.Data.Text, ""), "$1*")
		for _, annotation := range slices.Sorted(slices.Values(append(resp.Warnings, body.Infos...))) {
			out += annotation + "\n"
		}
		if resp.Code != http.StatusOK {
			out += fmt.Sprintln(resp.Code, resp.ErrorType, strings.Split(resp.Error, ": [")[0]) // Series are unordered.
		}
		return out
	})
}

func TestAnalyze(t *testing.T) {
	s := newExplainServer(t)
	analyze := func(query string) (queriertest.Response, explainData) {
		form := queriertest.RangeParams(midnight, midnight+threeDays, "query", query, "step", "30s", "analyze", "true")
		resp := s.Get("/api/v1/explain", form)
		var data explainData
		require.NoError(t, json.Unmarshal(resp.Data, &data), resp.Body)
		return resp, data
	}

	resp, data := analyze(`sum(abs(x))`)
	require.Equal(t, http.StatusOK, resp.Code, resp.Body)
	sum := data.Plan
	scan := data.Plan.Inputs[0].Inputs[0]
	require.Equal(t, plan.OpScan, scan.Operator)
	require.EqualValues(t, 2*threeDays/minute, scan.Stats.SamplesRead)
	require.Equal(t, scan.Stats.SamplesRead, data.Total.SamplesRead)
	require.Equal(t, scan.Stats.BytesRead, data.Total.BytesRead)
	// A sample takes 16 bytes.
	require.GreaterOrEqual(t, sum.Stats.Bytes, 16*sum.Stats.Samples, "the root holds the result")
	require.GreaterOrEqual(t, data.Total.PeakBytes, 16*sum.Stats.Samples)
	require.GreaterOrEqual(t, scan.Stats.Seconds, scan.Stats.LookupSeconds)
	require.GreaterOrEqual(t, sum.Stats.Seconds, scan.Stats.Seconds)

	// The offset leaves hours 71 to 74, of which the last two are in the ingester. The result is empty, so the peak is
	// the memory of reading. The plan must attribute nearly all of that to its operators.
	_, data = analyze(`count(x offset -71h > 5)`)
	scan = data.Plan.Inputs[0].Inputs[0]
	require.Greater(t, data.Plan.Stats.Bytes+scan.Stats.Bytes, data.Total.PeakBytes*9/10, data.Text)

	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.MaxMemory = 1 << 20
		// The first querier has already registered its metrics.
		o.Registerer = nil
	})
	resp, data = analyze(`count_values("v", timestamp(x))`)
	require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Body)
	require.Contains(t, resp.Error, "--query.max-memory")
	require.Contains(t, data.Text, "scan timestamp(x)")
	require.Positive(t, data.Total.PeakBytes)

	// These subqueries have millions of steps. They fail too, and the response must still have the plan.
	for _, query := range []string{"max_over_time(x[3d:50ms])", "x[3d:50ms]", "vector(1)[100d:1s]"} {
		resp := s.Get("/api/v1/explain", url.Values{"query": {query}, "analyze": {"true"}})
		require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Body)
		require.Contains(t, resp.Body, `"text":"subquery `)
	}
}

func TestExplainUncompactedDay(t *testing.T) {
	s := newServer(t, nil)
	explain := func() string {
		return s.Get("/api/v1/explain", url.Values{"query": {"x"}, "time": {queriertest.Seconds(midnight + hour)}}).Body
	}
	dir := s.Upload(func(app storage.AppenderV2) {
		for _, replica := range []string{"a", "b"} {
			queriertest.Gauge("x", midnight, midnight+hour, "prometheus_replica", replica, "server", replica)(app)
		}
	})
	s.writeBlock(midnight, midnight+day, dir)
	require.Contains(t, explain(), "raw samples from compacted blocks")
	require.NotContains(t, explain(), "the daily block")

	s.Listen(func(c *querier.Config, o *querier.Options) { // No block is deduplicated by these labels.
		c.ReplicaLabels = append(c.ReplicaLabels, "server")
		o.Registerer = nil
	})
	require.Contains(t, explain(), "the daily block has not been deduplicated yet")

	s.Upload(queriertest.Gauge("y", midnight, midnight+hour))
	require.Contains(t, explain(), "the daily block has not been merged with later blocks yet")
}
