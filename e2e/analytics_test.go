package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
)

// askDuckDB runs docs/analytics.sql over a bucket, and then a question. It returns the rows of its answer.
func askDuckDB(t *testing.T, bucket, question string) (rows []map[string]any) {
	t.Helper()
	prelude, err := os.ReadFile("../docs/analytics.sql")
	require.NoError(t, err)
	answer := filepath.Join(t.TempDir(), "answer.json")
	question = strings.TrimSuffix(strings.TrimSpace(question), ";")
	duckdb := exec.Command(tool(t, "duckdb"))
	duckdb.Stdin = strings.NewReader(fmt.Sprintf("SET VARIABLE bucket = '%s'; %s COPY (%s) TO '%s' (ARRAY true)",
		bucket, prelude, question, answer))
	out, err := duckdb.CombinedOutput()
	require.NoError(t, err, "%s: %s", question, out)
	document, err := os.ReadFile(answer)
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(document, &rows), "%s", document)
	return rows
}

// TestAnalytics asks the questions of docs/analytics.md, in SQL and in PromQL. The bucket has three days of a fleet
// whose HA twins were merged.
func TestAnalytics(t *testing.T) {
	t.Parallel()
	tool(t, "duckdb")
	const days = 3
	begin := time.Date(2025, 6, 29, 0, 0, 0, 0, time.UTC)
	block, dir := fleetBlock(t, begin, begin.AddDate(0, 0, days)), t.TempDir()
	bring := start(t, filepath.Join(bin, "varve"), "import", "--tenant=anonymous", "--storage.path="+dir,
		filepath.Dir(block))
	waitFor(t, "the import ends", bring.ended)
	require.Zero(t, bring.cmd.ProcessState.ExitCode(), bring.log)
	varve := startVarve(t, dir, "--compactor.interval=500ms", "--compactor.wait-period=1s", "--bucket-store.sync-interval=500ms")
	bucket := filepath.Join(dir, "bucket")
	waitFor(t, "all days have levels, and two of them are a month", func() bool {
		all, err := filepath.Glob(filepath.Join(bucket, "__varve__/blocks/anonymous/downsampled/*.json"))
		require.NoError(t, err)
		return len(all) > 2*days
	})
	varve.interrupt() // the next process lists all of these before it answers
	varve = startVarve(t, dir)
	page, err := os.ReadFile("../docs/analytics.md")
	require.NoError(t, err)
	questions := strings.Split(string(page), "\n### ")[1:]
	require.Len(t, questions, 5)
	for _, q := range questions {
		title, _, _ := strings.Cut(q, "\n")
		promQL := codeOf(q, "promql")
		require.Len(t, promQL, 1, title)
		byDay := strings.Contains(promQL[0], "[1d]")
		want := varve.lastYear(promQL[0], byDay)
		require.NotEmpty(t, want, title)
		for _, sql := range codeOf(q, "sql") {
			within := 1e-9 // sums differ in the last digits, by the order in which they were added up
			if strings.Contains(sql, "samples(") {
				within = 0.005 // it takes all samples for 15 s apart
			}
			for _, level := range []string{"'1h'", "'5m'"} {
				got := ofRows(askDuckDB(t, bucket, strings.ReplaceAll(sql, "'1h'", level)))
				for of, v := range want {
					require.InDelta(t, v, got[of], within*v, "%s: %s", sql, of)
					delete(got, of)
				}
				require.Empty(t, got, sql)
			}
		}
	}
	varve.interrupt()
}

// TestAnalyticsCountsNothingTwice lets DuckDB choose among manifests. Each is written here as its name, level, first
// and last hour, and sources. "twins" are HA twins that were not merged.
func TestAnalyticsCountsNothingTwice(t *testing.T) {
	t.Parallel()
	const (
		days  = "a samples 0 24 x, a-1h 1h 0 24 x, "
		month = "month 1h 0 48 x/y, "
	)
	for _, c := range []struct{ what, manifests, want string }{
		{"one ingester has all of a time", "a samples 0 2 x, b samples 0 2 y, c samples 2 4 z", "c"},
		{"copies of ingesters became one", "a samples 0 2 x, b samples 0 2 y, ab samples 0 2 xy", "ab"},
		{"HA twins became one", "sent samples 0 24 xy twins, merged samples 0 24 xy", "merged"},
		{"HA twins did not yet", "sent samples 0 24 xy twins, other samples 24 48 z", "other"},
		{"late samples", days + "late samples 0 24 y", ""},
		{"late samples were merged, without their windows", days + "late samples 0 24 y, b samples 0 24 xy", "b"},
		{"a month replaces its days", days + month + "b samples 24 48 y, b-1h 1h 24 48 y", "a b month month"},
		{"late samples for a month", days + month + "b samples 24 48 yz, b-1h 1h 24 48 yz", "a b b-1h month"},
		{"samples have expired", month + "a-1h 1h 0 24 x, a-5m 5m 0 24 x", "a-5m month month"},
	} {
		bucket := t.TempDir()
		folder := filepath.Join(bucket, "__varve__/blocks/anonymous/manifests")
		require.NoError(t, os.MkdirAll(folder, 0o777))
		for text := range strings.SplitSeq(strings.TrimSuffix(c.manifests, ", "), ", ") {
			name, document := manifestOf(t, text)
			require.NoError(t, os.WriteFile(filepath.Join(folder, "1970-01-01"+name+".json"), document, 0o666))
		}
		names := []any{}
		for _, row := range askDuckDB(t, bucket, "SELECT parse_filename(name, true)[11:] AS name FROM chosen ORDER BY 1") {
			names = append(names, row["name"])
		}
		require.Equal(t, "["+c.want+"]", fmt.Sprint(names), c.what)
	}
}

func manifestOf(t *testing.T, text string) (name string, document []byte) {
	var level, sources, twins string
	var from, to int64
	_, _ = fmt.Sscan(text, &name, &level, &from, &to, &sources, &twins) // the last one may be missing
	labels := []string{"cluster"}
	if twins != "" {
		labels = append(labels, "prometheus_replica")
	}
	m := map[string]any{
		"from": from * 3_600_000, "to": to * 3_600_000, "sources": strings.Split(sources, ""), "labels": labels,
		"resolution": map[string]int{"5m": 300_000, "1h": 3_600_000}[level], "series_table": map[string]string{"name": "none"},
	}
	if first, second, month := strings.Cut(sources, "/"); month {
		m["revision"], m["days"] = 1, []map[string]any{
			{"from": 0, "to": 86_400_000, "sources": []string{first}},
			{"from": 86_400_000, "to": 2 * 86_400_000, "sources": []string{second}},
		}
	}
	document, err := json.Marshal(m)
	require.NoError(t, err)
	return name, document
}

// codeOf returns the blocks of code in a page that are in a language.
func codeOf(page, language string) (all []string) {
	for _, m := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(page, -1) {
		all = append(all, m[1])
	}
	return all
}

// answers are numbers by what they are of.
type answers map[string]float64

func (a answers) put(of map[string]string, v float64) {
	maps.DeleteFunc(of, func(_, value string) bool { return value == "" })
	a[fmt.Sprint(of)] = v
}

// ofRows are the answers in rows of texts and one number.
func ofRows(rows []map[string]any) answers {
	all := answers{}
	for _, row := range rows {
		of, number := map[string]string{}, math.NaN()
		for name, v := range row {
			if f, ok := v.(float64); ok {
				number = f
			} else {
				of[name] = v.(string)
			}
		}
		all.put(of, number)
	}
	return all
}

// lastYear asks at the end of 2025, or at the end of each of its days.
func (s *server) lastYear(query string, byDay bool) answers {
	s.t.Helper()
	path, params := "/api/v1/query", url.Values{"query": {query}, "time": {"2026-01-01T00:00:00Z"}}
	if byDay {
		path, params = "/api/v1/query_range", url.Values{
			"query": {query}, "start": {"2025-01-02T00:00:00Z"}, "end": {"2026-01-01T00:00:00Z"}, "step": {"1d"},
		}
	}
	a := s.get(path, params)
	require.Equal(s.t, "success", a.Status, "%s: %s", query, a.Error)
	require.Empty(s.t, a.Warnings)
	var data struct{ Result []point }
	mustUnmarshal(s.t, a.Data, &data)
	all := answers{}
	for _, p := range data.Result {
		if !byDay {
			p.Values = [][2]json.RawMessage{p.Value}
		}
		for _, v := range p.Values {
			var at float64
			var text string
			mustUnmarshal(s.t, v[0], &at)
			mustUnmarshal(s.t, v[1], &text)
			number, err := strconv.ParseFloat(text, 64)
			require.NoError(s.t, err)
			if byDay {
				p.Metric["day"] = time.Unix(int64(at)-1, 0).UTC().Format(time.DateOnly)
			}
			all.put(maps.Clone(p.Metric), number)
		}
	}
	return all
}

// fleetBlock makes a TSDB block of what a pair of Prometheus scrapes of a fleet, each 15 s. There is also a counter
// that began anew now and then, also between two hours, with labels that have the names of columns.
func fleetBlock(t *testing.T, from, to time.Time) (dir string) {
	cfg := fleet.DefaultConfig()
	cfg.Clusters, cfg.Nodes, cfg.Garbage = 2, 4, 0
	cfg.Cooling, cfg.Training, cfg.VLLM, cfg.TargetSeries = false, false, false, false
	cfg.Metrics = []string{
		"DCGM_FI_DEV_FB_FREE", "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
	}
	f, err := fleet.New(cfg)
	require.NoError(t, err)
	return blocktest.Write(t, func(app storage.AppenderV2) {
		h := &head{t, app, map[string]storage.SeriesRef{}, labels.NewScratchBuilder(30)}
		for i := range f.Targets() {
			for twin := range 2 {
				for s := f.NewScraper(&f.Targets()[i], twin, from.UnixMilli()); s.At() < to.UnixMilli(); {
					s.Scrape(h)
				}
			}
		}
		odd := labels.FromStrings("__name__", cfg.Metrics[3], "namespace", "odd", "pod", "odd", "Hostname", "a", "count", "b",
			"day", "c", "level", "d", "series", "e", "time", "f", "value", "g")
		for i := range int(to.Sub(from) / (15 * time.Second)) {
			at := from.Add(time.Duration(i) * 15 * time.Second)
			_, err := app.Append(0, odd, 0, at.UnixMilli(), float64(1+i%997)*1e6, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	})
}

// head takes what scrapes yield.
type head struct {
	t    *testing.T
	to   storage.AppenderV2
	refs map[string]storage.SeriesRef
	b    labels.ScratchBuilder
}

func (h *head) Sample(ls series.LabelBytes, _, t int64, v float64) {
	ref, err := h.to.Append(h.refs[string(ls)], ls.Labels(&h.b), 0, t, v, nil, nil, storage.AppendV2Options{})
	require.NoError(h.t, err)
	h.refs[string(ls)] = ref
}
func (*head) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}
func (*head) Exemplar(series.LabelBytes, int64, float64)                      {}
