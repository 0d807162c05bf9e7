package reader

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// memObjects is an in-memory scan.ObjectReader.
type memObjects map[string][]byte

func (m memObjects) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return bytes.NewReader(m[strings.TrimPrefix(name, block.TenantPrefix("t")+"/")])
}
func (memObjects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }
func (memObjects) Evict(string, int64)                                         {}

const (
	minute   = int64(60_000)
	day      = 24 * 60 * minute
	baseTime = int64(1_749_945_600_000) // a midnight in UTC
)

// job is a GPU job, with one series per metric.
type job struct {
	id       encoding.ID
	labels   labels.Labels
	from, to int64
}

// buildBlocks returns n daily blocks with a utilization gauge and an energy counter sampled every minute. Each GPU runs
// consecutive jobs that last from 30 minutes to a few days.
func buildBlocks(b testing.TB, gpus, n int) (objects memObjects, blocks []*block.Manifest) {
	random := rand.New(rand.NewPCG(1, 2))
	var jobs []job
	hasher := encoding.Hasher{}
	for gpu := range gpus {
		for at := baseTime; at < baseTime+int64(n)*day; {
			to := at + 30*minute + int64(math.Abs(random.NormFloat64())*float64(10*60*minute))
			ls := labels.FromStrings("cluster", fmt.Sprint("c", gpu/48), "node", fmt.Sprint("n", gpu/8),
				"UUID", fmt.Sprint("GPU-", gpu),
				"namespace", fmt.Sprint("team-", random.IntN(12)), "pod", fmt.Sprint("pod-", len(jobs)))
			jobs = append(jobs, job{id: hasher.ID(ls), labels: ls, from: at, to: to})
			at = to + minute
		}
	}
	slices.SortFunc(jobs, func(a, b job) int { return a.id.Compare(b.id) })

	objects = memObjects{}
	for d := range n {
		from, to := baseTime+int64(d)*day, baseTime+int64(d+1)*day
		var ids []encoding.ID
		var active []job
		for _, j := range jobs {
			if j.from < to && j.to > from {
				ids = append(ids, j.id)
				active = append(active, j)
			}
		}

		var table, file bytes.Buffer
		names := []string{"cluster", "node", "UUID", "namespace", "pod"}
		labelsAt := func(row int) (list []labels.Label, _ error) {
			active[row].labels.Range(func(l labels.Label) { list = append(list, l) })
			return list, nil
		}
		check(b, encoding.WriteTable(&table, nil, ids, names, labelsAt))
		w := encoding.NewWriter(&file, encoding.Kind{})
		for _, metric := range []string{"energy", "util"} {
			check(b, w.Begin(metric))
			for row, j := range active {
				var times, values []int64
				v := int64(1e9)
				for at := max(from, j.from); at < min(to, j.to); at += minute {
					v += 40_000 + random.Int64N(5000)
					if metric == "util" {
						v = random.Int64N(101)
					}
					// Locality depends only on where the GPU is, so all of its jobs share an offset of up to a second.
					scrapeOffset := int64(j.id.Locality & 1023)
					times = append(times, at+scrapeOffset)
					values = append(values, v)
				}
				check(b, w.Write(j.id, uint32(row), times, values, nil))
			}
		}
		check(b, w.Close())

		object := func(name string, file []byte, metrics ...string) block.File {
			sum, err := encoding.MetadataChecksum(bytes.NewReader(file), int64(len(file)))
			check(b, err)
			objects[name] = file
			set := block.NewMetricSet(metrics...)
			return block.File{Name: name, Bytes: int64(len(file)), MetadataChecksum: sum, Metrics: set}
		}
		m := &block.Manifest{From: from, To: to}
		m.SeriesTable = object(fmt.Sprint(d, "/table"), table.Bytes())
		m.Data = []block.File{object(fmt.Sprint(d, "/data"), file.Bytes(), "energy", "util")}
		blocks = append(blocks, m)
	}
	return objects, blocks
}

func check(b testing.TB, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

// readAll plans a query with a single scan over all of blocks, and returns the scan's series as text.
func readAll(
	t testing.TB, r *scan.Reader, query string, end int64, blocks []*block.Manifest,
) (all []string, err error) {
	expr, err := parser.NewParser(parser.Options{}).ParseExpr(query)
	check(t, err)
	nodes := plan.New(&parser.EvalStmt{
		Expr: expr, Start: time.UnixMilli(baseTime), End: time.UnixMilli(end), Interval: time.Hour,
		LookbackDelta: 5 * time.Minute,
	}, plan.Options{}).Nodes()
	// Nodes lists each node before its inputs, so the scan is last.
	req := plan.Request{Scan: nodes[len(nodes)-1].Scan, Ranges: scan.FullRanges(blocks)}
	rules := merge.Rules{Spellings: req.Spellings}
	rules.Start, rules.End = req.Bounds()
	selection, err := scan.Blocks{Reader: r, Ranges: req.Ranges}.Scan(t.Context(), source.Request{
		Tenant: "t", Selectors: req.Selectors(), Start: rules.Start, End: rules.End, UsedLabels: req.UsedLabels.Names,
	})
	if err != nil {
		return nil, err
	}
	defer selection.Close()
	rd, err := New(t.Context(), req, merge.New(rules, merge.Inputs{Compacted: selection}), false)
	if err != nil {
		return nil, err
	}

	next := rd.Read(t.Context(), nil, nil, nil) // All IDs, unfiltered.
	for {
		s, err := next()
		if err != nil {
			return all, err
		}
		if s == nil {
			return all, rd.Err()
		}
		all = append(all, fmt.Sprint(s.Labels.Get("namespace"), s.Labels.Get("pod"), s.Points))
	}
}
