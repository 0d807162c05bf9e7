package scan_test

import (
	"bytes"
	"os"
	"path"
	"path/filepath"
	"slices"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
)

// writeSharded writes a day of newChurn in four shards. Each pod of newChurn yields 30 series of the metric gpu, and 10
// of the metric host, which alone has the label disk.
func writeSharded(t *testing.T, dir string, from int64, all churn) *block.Manifest {
	var sources []build.FloatSource
	for i := range uint32(4) {
		isOther := func(s oneSample) bool { return !(encoding.Shard{Index: i, Count: 4}).Contains(s.id) }
		sources = append(sources, slices.DeleteFunc(slices.Clone(all), isOther))
	}
	tr := block.TimeRange{From: from, To: from + day}
	m, err := build.DownsampleFloats(t.Context(), dir, tr, ulid.Make(), downsample.Coarsest(), sources...)
	require.NoError(t, err)
	return m
}

// A partial response skips a block whose index is corrupt, also beyond its first series.
//
// The index of the 30 * 600 series has three parts, and the second is damaged. A deferred lookup would not reach it
// until the series are streamed, when it is too late to skip the block.
func TestLargePartialSelection(t *testing.T) {
	dir := t.TempDir()
	tr := block.TimeRange{To: day}
	m, err := build.DownsampleFloats(t.Context(), dir, tr, ulid.Make(), downsample.Coarsest(), newChurn(0, 600))
	require.NoError(t, err)
	isAggregates := func(f block.File) bool { return f.RowType == block.AggregateRows }
	name := filepath.Join(dir, path.Base(m.Data[slices.IndexFunc(m.Data, isAggregates)].Name))
	data, err := os.ReadFile(name)
	require.NoError(t, err)
	file, err := encoding.Open(bytes.NewReader(data), int64(len(data)))
	require.NoError(t, err)
	parts, _ := file.Section("gpu")
	data[encoding.IndexRanges(parts)[1].From] ^= 1
	require.NoError(t, os.WriteFile(name, data, 0o666))

	req := scantest.Request("t", 0, day, selector(t, "gpu")...)
	req.PartialResponse = true
	src := scan.Blocks{Reader: scan.NewReader(scan.Dir(dir), 1<<30, nil), Ranges: scan.FullRanges([]*block.Manifest{m})}
	sel, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	warnings, err := sel.Status()
	require.NoError(t, err)
	require.Len(t, warnings, 1)
}

// A large selection lists its series while they are read, and must still divide them among its readers.
func TestLargeSelection(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	// A fragment (one metric in one file) is deferred beyond 512 series; see maxListedSeries. The first day is far above
	// that limit. The second averages 30 * 60 / 4 = 450 gpu series per shard, and has fragments of both kinds.
	first, second := newChurn(0, 3000), newChurn(day, 60)
	blocks := []*block.Manifest{writeSharded(t, dir, 0, first), writeSharded(t, dir, day, second)}
	src := scan.Blocks{Reader: scan.NewReader(scan.Dir(dir), 1<<30, nil)}
	for _, m := range blocks {
		columns := []encoding.Column{encoding.Count}
		src.Ranges = append(src.Ranges, scan.Range{TimeRange: m.TimeRange(), Manifest: m, Columns: columns})
	}
	for _, selectors := range [][]string{
		{`gpu`}, {`gpu{team="1"}`}, {`{team!="2"}`}, {`gpu{team="1"}`, `gpu{team="2"}`}, {`{node=~"n[13]."}`},
	} {
		req := scantest.Request("t", 0, 2*day)
		req.Selectors = nil
		want := map[encoding.ID]string{}
		for _, text := range selectors {
			matchers := selector(t, text)
			req.Selectors = append(req.Selectors, matchers)
			for _, s := range slices.Concat(first, second) {
				if s.matches(matchers) {
					want[s.id] = s.labels.Get("pod")
				}
			}
		}

		memory := budget.NewPool(1 << 30).NewBudget(1 << 30)
		ctx := budget.NewContext(t.Context(), memory)
		sel, err := src.Scan(ctx, req)
		require.NoError(t, err)
		require.Equal(t, slices.Contains(sel.Summary().Metrics, "host"), sel.HasLabel("disk"), selectors)

		// Read the series in thirds. Each must have a fair share, in order, and none twice.
		// An eighth is only a loose lower bound for that share.
		quantiles := sel.Summary().Quantiles
		bounds := []*encoding.ID{nil, &quantiles[len(quantiles)/3], &quantiles[2*len(quantiles)/3], nil}
		got := map[encoding.ID]string{}
		for i := range 3 {
			before := len(got)
			join := source.NewJoin(sel.Streams(ctx, source.IDRange{From: bounds[i], To: bounds[i+1]}))
			var last source.Copy
			for metric := ""; join.Next(); metric = join.Metric {
				c := join.Copies[0]
				_, repeated := got[c.ID]
				outOfOrder := metric == join.Metric && c.ID.Compare(last.ID) < 0
				if repeated || outOfOrder {
					t.Fatalf("%s: series %v is repeated or out of order", selectors, c.ID)
				}
				got[c.ID] = c.Table.Get(c.Row, "pod")
				last = c
			}
			require.NoError(t, join.Err())
			require.Greater(t, len(got)-before, len(want)/8, "%s: part %d", selectors, i)
		}
		require.Equal(t, want, got, selectors)
		if selectors[0] == `gpu` {
			require.Less(t, memory.Peak(), int64(10*len(want)), "listing a series takes 40 bytes")
		}
		require.True(t, source.NewJoin(sel.Streams(ctx, source.IDRange{})).Next()) // Abandons the streams.
		sel.Close()
		require.Zero(t, memory.Used(), selectors)
	}
}

// A scan that is large for the caches leaves them to other queries, and returns the same series.
func TestLargeSelectionBypassesCaches(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	tr := block.TimeRange{To: day}
	m, err := build.DownsampleFloats(t.Context(), dir, tr, ulid.Make(), downsample.Coarsest(), newChurn(0, 2500))
	require.NoError(t, err)
	ranges := []scan.Range{{TimeRange: tr, Manifest: m, Columns: []encoding.Column{encoding.Count}}}
	read := func(pageCacheBytes int64) (ids []encoding.ID, rows downsample.Aggregates, cached int64) {
		reader := scan.NewReader(scan.Dir(dir), 1<<30, nil)
		memory := budget.NewPool(1 << 30).NewBudget(1 << 30)
		reader.CachePages(pageCacheBytes)
		ctx := budget.NewContext(t.Context(), memory)
		src := scan.Blocks{Reader: reader, Ranges: ranges}
		sel, err := src.Scan(ctx, scantest.Request("t", 0, day, selector(t, "gpu")...))
		require.NoError(t, err)
		before := reader.CachedBytes()
		join := source.NewJoin(sel.Streams(ctx, source.IDRange{}))
		for join.Next() {
			c := join.Copies[0]
			cursor, err := c.Table.(*scan.Columns).Open()
			require.NoError(t, err)
			require.NoError(t, cursor.Aggregates(c.Ref, 0, day, &rows))
			ids = append(ids, c.ID)
		}
		require.NoError(t, join.Err())
		sel.Close()
		require.Zero(t, memory.Used())
		return ids, rows, reader.CachedBytes() - before
	}

	wantIDs, wantRows, cached := read(1 << 30)
	require.Len(t, wantIDs, 30*2500)
	require.Positive(t, cached)
	// 75,000 rows of two columns count as 300,000 bytes, more than a quarter of this cache; see
	// selection.exceedsCaches.
	ids, rows, cached := read(1 << 20)
	require.Equal(t, wantIDs, ids)
	require.Equal(t, wantRows, rows)
	require.Zero(t, cached)
}
