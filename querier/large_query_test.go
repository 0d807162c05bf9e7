package querier_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// gpuUUIDs returns n distinct GPU UUIDs.
func gpuUUIDs(n int) []string {
	rng := rand.New(rand.NewPCG(1, 2))
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprintf("GPU-%08x-%04x-%04x-%04x-%012x",
			rng.Uint32(), i, rng.Uint32()>>16, rng.Uint32()>>16, rng.Uint64()>>16)
	}
	return names
}

// Grafana expands "All" to the UUIDs of every GPU in the fleet, about 500 kB.
func TestLargeMatcher(t *testing.T) {
	t.Parallel()
	names := gpuUUIDs(12_000)
	all := "(" + strings.Join(names[1:], "|") + ")"
	temp := `temp{UUID=~"` + all + `"}`
	for kind, configure := range deployments(t) {
		s := newServer(t, configure)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for i, name := range names[:3] {
				ls := labelSet("__name__", "temp", "UUID", name, "gpu", fmt.Sprint(i))
				if i == 0 { // The matcher omits this GPU, so /labels must omit its extra label.
					ls = labelSet("__name__", "temp", "UUID", name, "gpu", "0", "omitted", "true")
				}
				ex := exemplar.Exemplar{Labels: labelSet("t", name), Value: 1, Ts: base, HasTs: true}
				opts := storage.AppendV2Options{Exemplars: []exemplar.Exemplar{ex}}
				_, err := app.Append(0, ls, 0, base, float64(i), nil, nil, opts)
				require.NoError(t, err)
			}
		})
		form := queriertest.RangeParams(base, base,
			"time", queriertest.Seconds(base), "step", "60", "query", temp, "match[]", temp)
		for path, wantFormat := range map[string]string{
			"query": `"UUID":"%s"`, "query_range": `"UUID":"%s"`, "series": `"UUID":"%s"`,
			"label/UUID/values": `"%s"`, "query_exemplars": `"UUID":"%s"`, "labels": `["UUID","__name__","gpu"]`,
		} {
			for _, method := range []string{http.MethodGet, http.MethodPost} {
				if path == "label/UUID/values" && method == http.MethodPost {
					continue // this endpoint supports only GET
				}
				resp := s.Do(method, "/api/v1/"+path, form)
				require.Equal(t, http.StatusOK, resp.Code, "%s: %s %s: %.300s", kind, method, path, resp.Body)
				if path == "labels" {
					require.JSONEq(t, wantFormat, string(resp.Data), "%s: %s %s", kind, method, path)
					continue
				}
				for i, name := range names[:3] {
					found := strings.Contains(string(resp.Data), fmt.Sprintf(wantFormat, name))
					require.Equal(t, i > 0, found, "%s: %s %s: GPU %d in %.500s", kind, method, path, i, resp.Body)
				}
			}
		}
		for _, path := range []string{"format_query", "parse_query"} {
			resp := s.Do(http.MethodPost, "/api/v1/"+path, form)
			require.Equal(t, http.StatusOK, resp.Code, "%s: %s: %.300s", kind, path, resp.Body)
			require.Contains(t, string(resp.Data), all, "%s: %s must echo the expression unchanged", kind, path)
		}
		require.Equal(t, []string{"1", "2"}, readGPUs(t, s, all), "%s: read", kind)
	}
}

// deployments returns configurations for a single process and for a querier with a remote ingester. The fast
// suite has only the latter, whose requests are subject to more limits.
func deployments(t testing.TB) map[string]func(*querier.Config, *querier.Options) {
	all := map[string]func(*querier.Config, *querier.Options){"cluster": remoteIngester(t, 0, nil)}
	if !testing.Short() {
		all["single process"] = nil
	}
	return all
}

// readGPUs sends a remote read for the series whose UUID matches pattern, and returns their gpu labels.
func readGPUs(t testing.TB, s *server, pattern string) (gpus []string) {
	t.Helper()
	request := prompb.ReadRequest{Queries: []*prompb.Query{{
		StartTimestampMs: base, EndTimestampMs: base + hour,
		Hints:    &prompb.ReadHints{StepMs: 60_000, RangeMs: 300_000, StartMs: base, EndMs: base + hour, Func: "rate"},
		Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "UUID", Value: pattern}},
	}}}
	encoded, err := request.Marshal()
	require.NoError(t, err)
	compressed := bytes.NewReader(snappy.Encode(nil, encoded))
	response, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", compressed)
	require.NoError(t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode, "%.300s", body)
	decoded, err := snappy.Decode(nil, body)
	require.NoError(t, err)
	var readResp prompb.ReadResponse
	require.NoError(t, readResp.Unmarshal(decoded))
	for _, ts := range readResp.Results[0].Timeseries {
		require.Len(t, ts.Samples, 1, "remote read must return only stored samples")
		for _, l := range ts.Labels {
			if l.Name == "gpu" {
				gpus = append(gpus, l.Value)
			}
		}
	}
	slices.Sort(gpus)
	return gpus
}

// Each distinct selector is a separate read. Duplicate match[] parameters are dropped.
func TestManySelectors(t *testing.T) {
	t.Parallel()
	n := size(310, 600) // There used to be a limit of 300.
	for kind, configure := range deployments(t) {
		s := newServer(t, configure)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for i := range n {
				mustAppend(t, app, labelSet("__name__", fmt.Sprintf("m%d", i), "i", fmt.Sprint(i)), base, 1)
			}
		})
		var selectors []string
		for i := range n {
			selectors = append(selectors, fmt.Sprintf("m%d", i))
		}
		form := queriertest.RangeParams(base, base, "time", queriertest.Seconds(base), "step", "60")
		form.Set("query", strings.Join(selectors, " or "))
		form["match[]"] = append(selectors, selectors...)
		for _, path := range []string{
			"query", "query_range", "series", "labels", "label/__name__/values", "format_query", "parse_query",
			"query_exemplars",
		} {
			resp := s.Get("/api/v1/"+path, form)
			require.Equal(t, http.StatusOK, resp.Code, "%s: %s: %.300s", kind, path, resp.Body)
			var data any
			require.NoError(t, json.Unmarshal(resp.Data, &data))
			switch path {
			case "query", "query_range":
				require.Len(t, data.(map[string]any)["result"], n, "%s: %s", kind, path)
			case "series", "label/__name__/values":
				require.Len(t, data, n, "%s: %s", kind, path)
			}
		}
	}
}
