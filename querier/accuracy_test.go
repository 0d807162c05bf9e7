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
	accuracyPage = "../docs/accuracy.md"
	measured     = "<!-- What follows is measured: VARVE_WRITE_DOCS=1 go test ./querier -run TestAccuracyPage -->\n"
)

// The page shows how answers from windows differ from those of Prometheus' engine over all samples.
func TestAccuracyPage(t *testing.T) {
	if testing.Short() {
		t.Skip("it takes half a minute of CPU")
	}
	questions, err := os.ReadFile("testdata/accuracy.txt")
	if err != nil {
		t.Fatal(err)
	}
	head := monthOfGPUs(t, string(questions))
	s := serve(t, nil)
	s.writeMonth(head)
	a := &accuracy{
		t: t, s: s, samples: headQueryable{head}, functions: functionsAsked(), questions: questionsAsked(string(questions)),
	}
	a.expect()
	s.keep(40)
	a.measure(5 * time.Minute)
	for _, rule := range []string{"{} raw 1y, 1h 1y", "{} raw 1d, 5m 1y, 1h 1y"} {
		s.keep(40, rule)
		a.measure(time.Hour)
	}
	page, err := os.ReadFile(accuracyPage)
	if err != nil {
		t.Fatal(err)
	}
	prose, was, _ := strings.Cut(string(page), measured)
	switch is := a.tables(); {
	case is == was || t.Failed():
	case os.Getenv("VARVE_WRITE_DOCS") == "":
		t.Errorf("%s has not what was measured; VARVE_WRITE_DOCS=1 writes that:\n%s", accuracyPage, is)
	default:
		if err := os.WriteFile(accuracyPage, []byte(prose+measured+is), 0o666); err != nil {
			t.Fatal(err)
		}
	}
}

// headQueryable makes a head what Prometheus' engine reads.
type headQueryable struct{ *tsdb.Head }

func (h headQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	return tsdb.NewBlockQuerier(h.Head, mint, maxt)
}

// writeMonth writes all days of the head, and their levels, into the bucket.
func (s *server) writeMonth(head *tsdb.Head) {
	group := errgroup.Group{}
	group.SetLimit(runtime.GOMAXPROCS(0))
	for from := monthBegin; from < monthEnd; from += 24 * hour {
		dir := s.T.TempDir()
		group.Go(func() error { return s.writeDayAndLevels(dir, tsdb.NewRangeHead(head, from, from+24*hour-1), from) })
	}
	if err := group.Wait(); err != nil {
		s.T.Fatal(err)
	}
}

func (s *server) writeDayAndLevels(dir string, samples tsdb.BlockReader, from int64) error {
	ctx := s.T.Context()
	m, err := build.Write(ctx, dir, build.Input{
		From: from, To: from + 24*hour, Now: monthEnd, KeepReplicaLabels: querier.DefaultConfig().ReplicaLabels,
		TSDBBlocks: []tsdb.BlockReader{samples}, Sources: []ulid.ULID{ulid.MustNew(uint64(from), nil)},
	})
	if err != nil {
		return err
	}
	day := build.Block{Manifest: m, Reader: scan.NewReader(scan.Dir(dir), 1<<20, nil), Tenant: fleet}
	for _, l := range downsample.Resolutions {
		level, err := build.Downsample(ctx, dir, day, l, downsample.DefaultValidRanges())
		if err == nil {
			err = catalog.Upload(ctx, s.Bucket, fleet, dir, level)
		}
		if err != nil {
			return err
		}
	}
	return catalog.Upload(ctx, s.Bucket, fleet, dir, m)
}

// asked is a row of the page: a question, or a function that is asked of several metrics.
type asked struct {
	name       string
	queries    []string
	evaluation evaluation

	want  []result // of Prometheus' engine
	cells []string
}

// functionsAsked are all functions that read metrics.
func functionsAsked() (all []*asked) {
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
		case name == "quantile_over_time": // nobody asks for quantiles of counters
			metrics = metrics[:2]
		}
		a := &asked{name: "`" + name + "`", evaluation: evaluation{start: monthEnd - 24*hour, step: time.Hour}}
		if slices.Contains(f.ArgTypes, parser.ValueTypeMatrix) {
			a.evaluation = evaluation{start: monthBegin + 10*24*hour, step: 10 * 24 * time.Hour}
		}
		a.evaluation.startTimes = name == "start_timestamp"
		for _, metric := range metrics {
			if args := argumentsOf(f, metric); strings.Contains(args, metric) {
				a.queries = append(a.queries, name+"("+args+")")
			}
		}
		if len(a.queries) > 0 {
			all = append(all, a)
		}
	}
	return all
}

// argumentsOf returns arguments for a function, with this metric if it takes one.
func argumentsOf(f *parser.Function, metric string) string {
	var args []string
	for i, kind := range f.ArgTypes {
		switch kind {
		case parser.ValueTypeMatrix:
			args = append(args, metric+"[10d]")
		case parser.ValueTypeVector:
			if f.Name != "info" || i == 0 { // the second one is optional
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

// questionsAsked are those of the text, at the end of each of the last days.
func questionsAsked(text string) (all []*asked) {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	for i := 0; i < len(lines); i += 2 {
		all = append(all, &asked{
			name: strings.TrimPrefix(lines[i], "# "), queries: lines[i+1 : i+2],
			evaluation: evaluation{start: monthEnd - 2*24*hour, step: 24 * time.Hour},
		})
	}
	return all
}

// accuracy compares answers of a server with those of Prometheus' engine.
type accuracy struct {
	t                    *testing.T
	s                    *server
	samples              storage.Queryable
	functions, questions []*asked
	notes                []string // that answers had, in the order of the page
}

// each calls f for each query with its row, and the number of the query there.
func (a *accuracy) each(f func(of *asked, i int, q corpusQuery, e evaluation)) {
	for _, of := range slices.Concat(a.functions, a.questions) {
		e := of.evaluation
		e.start, e.end = e.start-base, monthEnd-base
		for i, text := range of.queries {
			f(of, i, corpusQuery{text: text}, e)
		}
	}
}

// expect asks Prometheus' engine.
func (a *accuracy) expect() {
	engine := bareEngine()
	a.each(func(of *asked, _ int, q corpusQuery, e evaluation) {
		r := values(a.t.Context(), a.t, engine, a.samples, q, e)
		if r.err != "" {
			a.t.Errorf("%s: %s", q.text, r.err)
		}
		if len(r.keys) == 0 && slices.Contains(a.questions, of) {
			a.t.Errorf("%s: no answer, which proves nothing", q.text)
		}
		of.want = append(of.want, r)
	})
}

// measure asks the server, and adds a cell to each row.
func (a *accuracy) measure(coarsest time.Duration) {
	ctx := querier.WithRequestOptions(tenant.NewContext(a.t.Context(), fleet), querier.RequestOptions{MaxResolution: &coarsest})
	got := map[*asked][]result{}
	windows := map[*asked]bool{}
	a.each(func(of *asked, _ int, q corpusQuery, e evaluation) {
		before := leavesFrom(a.t, a.s.Registry, "downsampled")
		got[of] = append(got[of], values(ctx, a.t, a.s.Querier.Engine(), a.s.Querier.Queryable(), q, e))
		windows[of] = windows[of] || leavesFrom(a.t, a.s.Registry, "downsampled") > before
	})
	for _, of := range slices.Concat(a.functions, a.questions) {
		cell := differences(of.want, got[of])
		if !windows[of] && cell == "same" {
			cell = "same, from samples"
		}
		of.cells = append(of.cells, cell+a.noted(of.want, got[of]))
	}
}

// differences says how much answers differ at most.
func differences(want, got []result) string {
	relative, ofLargest := 0., 0.
	for i, w := range want {
		g := got[i]
		switch {
		case g.err != "":
			return g.err
		case len(g.keys) == 0 && len(w.keys) > 0:
			return "nothing"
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
		return "same"
	case relative < 0.0013:
		return "within 0.13 %"
	}
	return fmt.Sprintf("within %v %% of the largest value", math.Ceil(100*ofLargest))
}

// selectors are what tells apart notes that say the same of different metrics.
var selectors = regexp.MustCompile(`\{.*\}|DCGM_\w+|vllm:\w+`)

// noted returns references to what the server notes of answers, but Prometheus does not.
func (a *accuracy) noted(want, got []result) (references string) {
	for i, g := range got {
		for _, note := range g.notes {
			if slices.Contains(want[i].notes, note) {
				continue
			}
			note = selectors.ReplaceAllString(note, "X")
			n := slices.Index(a.notes, note)
			if n < 0 {
				n, a.notes = len(a.notes), append(a.notes, note)
			}
			if reference := fmt.Sprintf(" (%d)", n+1); !strings.Contains(references, reference) {
				references += reference
			}
		}
	}
	return references
}

// tables returns what was measured, for the page.
func (a *accuracy) tables() string {
	var b strings.Builder
	table := func(of string, rows [][2]string) {
		fmt.Fprintf(&b, "\n| %s | from `5m` | from `1h` | samples have expired |\n| --- | --- | --- | --- |\n", of)
		for _, row := range rows {
			fmt.Fprintf(&b, "| %s | %s |\n", row[0], row[1])
		}
	}
	table("Functions", alike(a.functions))
	var rows [][2]string
	for _, of := range a.questions {
		rows = append(rows, [2]string{of.name, strings.Join(of.cells, " | ")})
	}
	table("Question", rows)
	b.WriteString("\nThe notes, where X stands for the metric:\n\n")
	for i, note := range a.notes {
		fmt.Fprintf(&b, "%d. %s\n", i+1, note)
	}
	return b.String()
}

// alike makes one row of all that have the same cells.
func alike(all []*asked) (rows [][2]string) {
	for _, of := range all {
		cells := strings.Join(of.cells, " | ")
		i := slices.IndexFunc(rows, func(row [2]string) bool { return row[1] == cells })
		if i < 0 {
			rows = append(rows, [2]string{of.name, cells})
		} else {
			rows[i][0] += ", " + of.name
		}
	}
	return rows
}
