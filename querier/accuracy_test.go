package querier_test

import (
	"fmt"
	"maps"
	"math"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
)

const (
	accuracyPage = "../docs/design/downsampling.md"
	beginMarker  = "<!-- BEGIN accuracy -->\n"
	endMarker    = "<!-- END accuracy -->"
)

// TestAccuracyTables measures how results from downsampled blocks differ from those of Prometheus' engine over raw
// samples, and checks the tables in accuracyPage. Set VARVE_WRITE_DOCS=1 to regenerate them.
func TestAccuracyTables(t *testing.T) {
	skipIfShort(t)
	queries, err := os.ReadFile("testdata/accuracy.txt")
	if err != nil {
		t.Fatal(err)
	}
	head := newMonthHead(t, string(queries))
	s := newServer(t, nil)
	s.writeMonth(head)
	a := &accuracy{
		t: t, s: s, reference: headQueryable{head}, functions: functionRows(),
		queries: queryRows(string(queries)),
	}
	a.runReference()
	s.setRetention(40)
	a.measure(5 * time.Minute)
	for _, rule := range []string{"{} raw 1y, 1h 1y", "{} raw 1d, 5m 1y, 1h 1y"} {
		s.setRetention(40, rule)
		a.measure(time.Hour)
	}
	page, err := os.ReadFile(accuracyPage)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, hasBegin := strings.Cut(string(page), beginMarker)
	documented, after, hasEnd := strings.Cut(rest, endMarker)
	if !hasBegin || !hasEnd {
		t.Fatalf("%s has no section between %q and %q", accuracyPage, beginMarker, endMarker)
	}
	switch measured := a.tables(); {
	case strings.TrimSpace(measured) == strings.TrimSpace(documented) || t.Failed():
	case os.Getenv("VARVE_WRITE_DOCS") == "":
		t.Errorf("%s is out of date; rerun with VARVE_WRITE_DOCS=1 to write:\n%s", accuracyPage, measured)
	default:
		updated := before + beginMarker + measured + "\n" + endMarker + after
		if err := os.WriteFile(accuracyPage, []byte(updated), 0o666); err != nil {
			t.Fatal(err)
		}
	}
}

// headQueryable adapts a TSDB head to storage.Queryable.
type headQueryable struct{ *tsdb.Head }

func (h headQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	return tsdb.NewBlockQuerier(h.Head, mint, maxt)
}

// writeMonth uploads the head as daily blocks at every resolution.
func (s *server) writeMonth(head *tsdb.Head) {
	group := errgroup.Group{}
	group.SetLimit(runtime.GOMAXPROCS(0))
	for from := monthStart; from < monthEnd; from += 24 * hour {
		dir := s.T.TempDir()
		group.Go(func() error { return s.writeAllResolutions(dir, tsdb.NewRangeHead(head, from, from+24*hour-1), from) })
	}
	if err := group.Wait(); err != nil {
		s.T.Fatal(err)
	}
}

func (s *server) writeAllResolutions(dir string, samples tsdb.BlockReader, from int64) error {
	ctx := s.T.Context()
	m, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{
		From: from, To: from + 24*hour, Now: monthEnd, KeepReplicaLabels: querier.DefaultConfig().ReplicaLabels,
		TSDBBlocks: []tsdb.BlockReader{samples}, Sources: []ulid.ULID{ulid.MustNew(uint64(from), nil)},
	})
	if err != nil {
		return err
	}
	day := build.Block{Manifest: m, Reader: scan.NewReader(scan.Dir(dir), 1<<20, nil), Tenant: testTenant}
	for _, res := range downsample.Resolutions {
		downsampled, err := build.Downsample(ctx, build.Output{Dir: dir}, day, res)
		if err == nil {
			err = catalog.Upload(ctx, s.Bucket, testTenant, dir, downsampled)
		}
		if err != nil {
			return err
		}
	}
	return catalog.Upload(ctx, s.Bucket, testTenant, dir, m)
}

// accuracyRow is a table row: either one query, or one function applied to several metrics.
type accuracyRow struct {
	name       string
	queries    []string
	evaluation evaluation

	want  []flatResult // from the reference engine
	cells []string
}

// functionRows returns a row for each PromQL function that takes series as input.
func functionRows() (rows []*accuracyRow) {
	for _, name := range slices.Sorted(maps.Keys(parser.Functions)) {
		f := parser.Functions[name]
		metrics := []string{
			`DCGM_FI_DEV_GPU_UTIL{gpu="0"}`, `DCGM_FI_DEV_POWER_USAGE{gpu="0"}`, `DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{gpu="0"}`,
		}
		switch {
		case strings.HasPrefix(name, "histogram_"):
			metrics = []string{"latency_seconds"}
		case name == "start_timestamp":
			metrics = []string{"vllm:generation_tokens_total"}
		case name == "quantile_over_time": // quantiles of counters are meaningless
			metrics = metrics[:2]
		}
		row := &accuracyRow{name: "`" + name + "`", evaluation: evaluation{start: monthEnd - 24*hour, step: time.Hour}}
		if slices.Contains(f.ArgTypes, parser.ValueTypeMatrix) {
			row.evaluation = evaluation{start: monthStart + 10*24*hour, step: 10 * 24 * time.Hour}
		}
		row.evaluation.useStartTimestamps = name == "start_timestamp"
		for _, metric := range metrics {
			if args := functionArgs(f, metric); strings.Contains(args, metric) {
				row.queries = append(row.queries, name+"("+args+")")
			}
		}
		if len(row.queries) > 0 {
			rows = append(rows, row)
		}
	}
	return rows
}

// functionArgs returns an argument list for f that uses metric for its vector and matrix arguments.
func functionArgs(f *parser.Function, metric string) string {
	var args []string
	for i, kind := range f.ArgTypes {
		switch kind {
		case parser.ValueTypeMatrix:
			args = append(args, metric+"[10d]")
		case parser.ValueTypeVector:
			if f.Name != "info" || i == 0 { // info's second argument is optional
				args = append(args, metric)
			}
		case parser.ValueTypeScalar:
			args = append(args, fmt.Sprint("0.", 5+i))
		case parser.ValueTypeString:
			args = append(args, `"gpu"`)
		}
	}
	return strings.Join(args, ", ")
}

// queryRows parses alternating title and query lines. Each query is evaluated at the last three midnights.
func queryRows(text string) (rows []*accuracyRow) {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	for i := 0; i < len(lines); i += 2 {
		rows = append(rows, &accuracyRow{
			name: strings.TrimPrefix(lines[i], "# "), queries: lines[i+1 : i+2],
			evaluation: evaluation{start: monthEnd - 2*24*hour, step: 24 * time.Hour},
		})
	}
	return rows
}

// accuracy compares a server's results with those of the reference engine.
type accuracy struct {
	t                  *testing.T
	s                  *server
	reference          storage.Queryable
	functions, queries []*accuracyRow
	annotations        []string // distinct annotations, in footnote order
}

// forEach calls f for every query of every row. i is the query's index in its row.
func (a *accuracy) forEach(f func(row *accuracyRow, i int, q corpusQuery, e evaluation)) {
	for _, row := range slices.Concat(a.functions, a.queries) {
		e := row.evaluation
		e.start, e.end = e.start-base, monthEnd-base
		for i, text := range row.queries {
			f(row, i, corpusQuery{text: text}, e)
		}
	}
}

// runReference records the expected results.
func (a *accuracy) runReference() {
	engine := referenceEngine()
	a.forEach(func(row *accuracyRow, _ int, q corpusQuery, e evaluation) {
		r := evalFlat(a.t.Context(), a.t, engine, a.reference, q, e)
		if r.err != "" {
			a.t.Errorf("%s: %s", q.text, r.err)
		}
		if len(r.keys) == 0 && slices.Contains(a.queries, row) {
			a.t.Errorf("%s: reference result is empty, so the comparison is meaningless", q.text)
		}
		row.want = append(row.want, r)
	})
}

// measure runs all queries on the server with a maximum resolution, and adds a cell to each row.
func (a *accuracy) measure(coarsest time.Duration) {
	opts := querier.RequestOptions{MaxResolution: &coarsest}
	ctx := querier.WithRequestOptions(tenant.NewContext(a.t.Context(), testTenant), opts)
	got := map[*accuracyRow][]flatResult{}
	downsampled := map[*accuracyRow]bool{}
	a.forEach(func(row *accuracyRow, _ int, q corpusQuery, e evaluation) {
		before := scanCount(a.t, a.s.Registry, "downsampled")
		got[row] = append(got[row], evalFlat(ctx, a.t, a.s.Querier.Engine(), a.s.Querier.Queryable(), q, e))
		downsampled[row] = downsampled[row] || scanCount(a.t, a.s.Registry, "downsampled") > before
	})
	for _, row := range slices.Concat(a.functions, a.queries) {
		cell, footnotes := describeError(row.want, got[row]), a.footnotes(row.want, got[row])
		if !downsampled[row] && cell == "exact" && footnotes == "" {
			cell = "exact, from raw"
		}
		row.cells = append(row.cells, cell+footnotes)
	}
}

// describeError summarizes the largest difference between the results.
func describeError(want, got []flatResult) string {
	relative, ofLargest := 0., 0.
	for i, w := range want {
		g := got[i]
		switch {
		case g.err != "":
			return g.err
		case len(g.keys) == 0 && len(w.keys) > 0:
			return "empty"
		case !slices.Equal(w.keys, g.keys):
			return "wrong"
		}
		largest := 0.
		for _, v := range w.values {
			largest = max(largest, math.Abs(v))
		}
		for k, v := range w.values {
			if d := math.Abs(v - g.values[k]); d > 0 {
				relative, ofLargest = max(relative, d/math.Abs(v)), max(ofLargest, d/largest)
			}
		}
	}
	switch {
	case relative < 1e-9:
		return "exact"
	case relative < 0.005: // Quantiles use per-day histograms, which round values by up to 0.5%.
		return "within 0.5%"
	}
	return fmt.Sprintf("within %v%% of the largest value", math.Ceil(100*ofLargest))
}

// metricPattern matches the selectors and metric names in annotations, so that they can share a footnote.
var metricPattern = regexp.MustCompile(`\{.*\}|DCGM_\w+|vllm:\w+`)

// footnotes returns references to the annotations that the server adds beyond those of the reference engine.
func (a *accuracy) footnotes(want, got []flatResult) (references string) {
	for i, g := range got {
		for _, anno := range g.annotations {
			if slices.Contains(want[i].annotations, anno) {
				continue
			}
			anno = metricPattern.ReplaceAllString(anno, "X")
			n := slices.Index(a.annotations, anno)
			if n < 0 {
				n, a.annotations = len(a.annotations), append(a.annotations, anno)
			}
			if reference := fmt.Sprintf(" (%d)", n+1); !strings.Contains(references, reference) {
				references += reference
			}
		}
	}
	return references
}

// tables renders the measurements as Markdown.
func (a *accuracy) tables() string {
	var b strings.Builder
	table := func(title string, rows [][2]string) {
		fmt.Fprintf(&b, "\n| %s | Raw and 5m | Raw and 1h | 5m and 1h, raw expired |\n", title)
		b.WriteString("| --- | --- | --- | --- |\n")
		for _, row := range rows {
			fmt.Fprintf(&b, "| %s | %s |\n", row[0], row[1])
		}
	}
	table("Functions", mergeRows(a.functions))
	var rows [][2]string
	for _, row := range a.queries {
		rows = append(rows, [2]string{row.name, strings.Join(row.cells, " | ")})
	}
	table("Query", rows)
	b.WriteString("\nAnnotations, where X is the metric:\n\n")
	for i, anno := range a.annotations {
		fmt.Fprintf(&b, "%d. %s\n", i+1, anno)
	}
	return b.String()
}

// mergeRows combines rows that have identical cells.
func mergeRows(in []*accuracyRow) (rows [][2]string) {
	for _, row := range in {
		cells := strings.Join(row.cells, " | ")
		i := slices.IndexFunc(rows, func(row [2]string) bool { return row[1] == cells })
		if i < 0 {
			rows = append(rows, [2]string{row.name, cells})
		} else {
			rows[i][0] += ", " + row.name
		}
	}
	return rows
}
