package scan_test

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

const (
	hour = int64(3_600_000)
	day  = 24 * hour
)

// oneSample is a series with a single sample.
type oneSample struct {
	id     encoding.ID
	labels labels.Labels
	t      int64
}

// churn implements build.FloatSource.
type churn []oneSample

// newChurn returns a day of 40 nodes with many pods. The last ten nodes have another metric and another label.
func newChurn(from int64, pods int) (c churn) {
	var hasher encoding.Hasher
	builder := labels.NewScratchBuilder(5)
	for i := range 40 * pods {
		node, team := i%40, i/40%4
		pairs := []string{"node", fmt.Sprint("n", node), "pod", fmt.Sprint("p", from/day, "-", i), "team", fmt.Sprint(team)}
		if node < 30 {
			pairs = append(pairs, "__name__", "gpu")
		} else {
			pairs = append(pairs, "__name__", "host", "disk", "sda")
		}
		ls := series.FromStrings(pairs...).Labels(&builder)
		c = append(c, oneSample{hasher.ID(ls), ls, from + 12*hour})
	}
	slices.SortFunc(c, func(a, b oneSample) int { return a.id.Compare(b.id) })
	return c
}

func (c churn) LabelSets() (ids []encoding.ID, sets []labels.Labels) {
	for _, s := range c {
		ids = append(ids, s.id)
		sets = append(sets, s.labels)
	}
	return ids, sets
}

func (churn) Metrics() []string { return []string{"gpu", "host"} }

func (c churn) EachSeries(metric string, f func(encoding.ID, uint32, *downsample.Samples) error) error {
	for row, s := range c {
		if s.labels.Get("__name__") != metric {
			continue
		}
		if err := f(s.id, uint32(row), &downsample.Samples{Times: []int64{s.t}, Values: []int64{1}}); err != nil {
			return err
		}
	}
	return nil
}

// countingDir counts the bytes that are read or prefetched.
type countingDir struct {
	scan.Dir
	bytes atomic.Int64
}

func (d *countingDir) At(ctx context.Context, name string, size int64) io.ReaderAt {
	return countingReader{d.Dir.At(ctx, name, size), &d.bytes}
}

func (d *countingDir) Prefetch(_ context.Context, name string, _, from, to int64) error {
	if strings.Contains(name, "/series/") { // Count only series tables, because small data files are fetched whole.
		d.bytes.Add(to - from)
	}
	return nil
}

type countingReader struct {
	io.ReaderAt
	bytes *atomic.Int64
}

func (r countingReader) ReadAt(p []byte, offset int64) (int, error) {
	r.bytes.Add(int64(len(p)))
	return r.ReaderAt.ReadAt(p, offset)
}

func selector(t *testing.T, text string) (s block.Selector) {
	if text != "" {
		require.NoError(t, s.UnmarshalText([]byte(text)))
	}
	return s
}

func (s oneSample) matches(matchers []*labels.Matcher) bool {
	for _, m := range matchers {
		if !m.Matches(s.labels.Get(m.Name)) {
			return false
		}
	}
	return true
}

// Lookups return the right answer, and read only a small part of the series tables, the files that hold the labels of a
// block.
// The shares are empirical bounds against regressions. They do not follow from the format.
func TestLookupsUnderChurn(t *testing.T) {
	dir := &countingDir{Dir: scan.Dir(t.TempDir())}
	var all churn
	var blocks []*block.Manifest
	tableBytes := int64(0)
	for i, pods := range []int{2000, 8} { // The first has ten row groups.
		tr := block.TimeRange{From: int64(i) * day, To: int64(i+1) * day}
		c := newChurn(tr.From, pods)
		m, err := build.DownsampleFloats(t.Context(), string(dir.Dir), tr, ulid.ULID{byte(i)}, downsample.Coarsest(), c)
		require.NoError(t, err)
		all = append(all, c...)
		blocks = append(blocks, m)
		tableBytes += m.SeriesTable.Bytes
	}
	// cold returns a source with empty caches, and resets the count.
	cold := func(blocks ...*block.Manifest) scan.Blocks {
		dir.bytes.Store(0)
		return scan.Blocks{Reader: scan.NewReader(dir, 1<<30, nil), Ranges: scan.FullRanges(blocks)}
	}
	matching := func(req source.Request) (found churn) {
		for _, s := range all {
			if req.Start <= s.t && s.t <= req.End && s.matches(req.Selectors[0]) {
				found = append(found, s)
			}
		}
		return found
	}

	for _, tc := range []struct {
		name              string
		label             string // Empty to look up the label names.
		selector, expired string
		start, end        int64
		limit             int
		share             int64 // The lookup must read less than 1/share of the size of the series tables.
	}{
		{name: "all values", label: "node", end: 2 * day, share: 100},
		{name: "values of a metric", label: "node", selector: "gpu", end: 2 * day, share: 10},
		{name: "an expired node", label: "node", selector: "gpu", expired: `{node="n3"}`, end: 2 * day, share: 10},
		{name: "absent label with a limit", label: "node", selector: `{disk=""}`, end: day - 1, limit: 7, share: 10},
		{name: "part of a block", label: "pod", selector: "gpu", start: day + hour, end: 2 * day, share: 3},
		{name: "no match", label: "team", selector: `gpu{node="none"}`, end: 2 * day, share: 100},
		{name: "several matchers", label: "pod", selector: `gpu{node="n7",team!="1"}`, end: 2 * day, share: 3},
		{name: "many values with a limit", label: "pod", selector: "host", end: 2 * day, limit: 5, share: 3},
		{name: "metrics of a node", label: "__name__", selector: `{node="n35"}`, end: 2 * day, share: 10},
		// This one reads less if the small block happens to finish first.
		{name: "names of a metric", selector: "gpu", end: 2 * day, share: 5},
		{name: "names of a node", selector: `{node="n35"}`, end: 2 * day, share: 3},
	} {
		t.Run("labels/"+tc.name, func(t *testing.T) {
			req := scantest.Request("", tc.start, tc.end, selector(t, tc.selector)...)
			req.Limit = tc.limit
			var filter block.Filter
			if tc.expired != "" {
				filter = block.Filter{{Series: selector(t, tc.expired), Hidden: true}}
			}
			var want []string
			for _, s := range matching(req) {
				s.labels.Range(func(l labels.Label) {
					if tc.label == "" {
						want = append(want, l.Name)
					} else if l.Name == tc.label && !filter.Hides(s.labels) {
						want = append(want, l.Value)
					}
				})
			}
			got, _, err := cold(blocks[0].Without(filter), blocks[1].Without(filter)).Labels(t.Context(), req, tc.label)
			require.NoError(t, err)
			require.Equal(t, source.Truncate(source.Union(want), tc.limit), got)
			require.Less(t, dir.bytes.Load(), tableBytes/tc.share)
		})
	}

	// list returns the pod of each series that src finds.
	list := func(t *testing.T, src scan.Blocks, req source.Request) (found []string, summary source.Summary) {
		sel, err := src.Scan(t.Context(), req)
		require.NoError(t, err)
		defer sel.Close()
		var hasher encoding.Hasher
		for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
			c := join.Copies[0]
			ls := c.Table.Append(nil, c.Row)
			require.Equal(t, hasher.SliceID(ls), c.ID)
			found = append(found, c.Table.Get(c.Row, "pod"))
		}
		return found, sel.Summary()
	}
	for _, tc := range []struct {
		name     string
		selector string
		shard    encoding.Shard
		share    int64
	}{
		{name: "one node", selector: `gpu{node="n7"}`, share: 3},
		{name: "one pod", selector: `gpu{pod="p0-41"}`, share: 2},
		{name: "no match", selector: `gpu{node="n7",disk="none"}`, share: 100},
		{name: "one shard", selector: "gpu", shard: encoding.Shard{Index: 3, Count: 8}, share: 2},
	} {
		t.Run("series/"+tc.name, func(t *testing.T) {
			req := scantest.Request("", 0, 2*day, selector(t, tc.selector)...)
			req.LabelsOnly = true
			req.Shard = tc.shard
			var want []string
			for _, s := range matching(req) {
				if tc.shard.Contains(s.id) {
					want = append(want, s.labels.Get("pod"))
				}
			}
			got, _ := list(t, cold(blocks...), req)
			require.Equal(t, source.Union(want), source.Union(got))
			require.Less(t, dir.bytes.Load(), tableBytes/tc.share)
		})
	}

	t.Run("series with a limit", func(t *testing.T) {
		req := scantest.Request("", 0, 2*day, selector(t, "gpu")...)
		req.LabelsOnly = true
		req.Limit = 100
		got, summary := list(t, cold(blocks...), req)
		// A lookup stops at the first series beyond the limit, which proves the truncation, and returns that one too.
		require.Len(t, got, req.Limit+1)
		require.True(t, summary.Truncated)
		require.Less(t, dir.bytes.Load(), tableBytes/4)

		req.Limit = 30 * 8 // Exactly the series of the small block: 30 nodes with 8 pods each.
		got, summary = list(t, cold(blocks[1]), req)
		require.Len(t, got, req.Limit)
		require.False(t, summary.Truncated)
	})
}
