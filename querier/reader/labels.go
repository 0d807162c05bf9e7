package reader

import (
	"context"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// labels returns the labels of the series that s belongs to.
func (rd *Reader) labels(s rowRange, metric string) stream.Labels {
	if s.Source < 0 {
		return stream.Labels{Name: metric, Table: storeLabels{rd}, Row: uint32(^s.Source)}
	}
	return stream.Labels{Name: metric, Table: rd.tables[s.Source], Row: s.Row}
}

// storeLabels is the stream.LabelTable of StoreSeries.
type storeLabels struct{ reader *Reader }

func (t storeLabels) Get(row uint32, name string) string { return t.reader.StoreSeries[row].Get(name) }

func (t storeLabels) Append(dst []labels.Label, row uint32) []labels.Label {
	return stream.Set(t.reader.StoreSeries[row].AppendLabels(dst), labels.Label{Name: model.MetricNameLabel})
}

// blockLabels is the stream.LabelTable of a block's series table. It loads labels on first use and keeps them until the
// query ends, because a query alternates between blocks, which would thrash the block reader's cache.
type blockLabels struct {
	table     *scan.SeriesTable
	dropped   []string // the replica labels that distinguish no series in the block
	projected []labelColumn
	all       func() *encoding.LabelSets // returns nil on error
}

type labelColumn struct {
	name string
	load func() *encoding.LabelColumn // returns nil on error, or if no series has the label
}

// openTables sets rd.tables.
func (rd *Reader) openTables(ctx context.Context) {
	byTable := map[*encoding.SeriesTable]*blockLabels{}
	for _, s := range rd.sources {
		t := byTable[s.Table.SeriesTable]
		if t == nil {
			t = rd.newBlockLabels(ctx, s.Table, s.Range().Manifest)
			byTable[s.Table.SeriesTable] = t
		}
		if rd.renames && alias.IsDCGM(rd.metric(s.Series[0])) {
			rd.tables = append(rd.tables, renamedLabels{t, rd.Spellings})
		} else {
			rd.tables = append(rd.tables, t)
		}
	}
}

func (rd *Reader) newBlockLabels(ctx context.Context, table *scan.SeriesTable, m *block.Manifest) *blockLabels {
	all := pin(rd, func() (*encoding.LabelSets, error) { return table.LabelSets(ctx) })
	// Aggregates cannot be deduplicated, so they keep a replica label that was configured after the raw samples expired.
	kept := func(name string) bool { return m.HasHAReplicas([]string{name}) }
	t := &blockLabels{table: table, dropped: slices.DeleteFunc(slices.Clone(rd.ReplicaLabels), kept), all: all}
	names := rd.Projection.Names
	for _, pair := range alias.RenamedLabels {
		if rd.renames && alias.Named(names...) != (alias.Spellings{}) {
			names = slices.Concat(names, pair[:])
		}
	}
	for _, name := range plan.Subtract(names, t.dropped) {
		load := func() *encoding.LabelColumn { return nil }
		if table.Has(name) {
			load = pin(rd, func() (*encoding.LabelColumn, error) { return table.Column(ctx, name) })
		}
		t.projected = append(t.projected, labelColumn{name, load})
	}
	return t
}

// pin returns a function that loads labels once. If that fails, it returns nil and the scan fails. The bytes beyond
// the block reader's cache size count against the query's budget.
func pin[T interface{ MemorySize() int64 }](rd *Reader, load func() (T, error)) func() T {
	return sync.OnceValue(func() (none T) {
		loaded, err := load()
		if err == nil {
			if size := loaded.MemorySize(); rd.labelBytes.Add(size) > rd.blocks.CacheSize() {
				err = rd.budget.Reserve(size)
			}
		}
		if err != nil {
			rd.labelErr.CompareAndSwap(nil, &err)
			return none
		}
		return loaded
	})
}

func (t *blockLabels) Get(row uint32, name string) string {
	for i := range t.projected {
		if t.projected[i].name == name {
			if c := t.projected[i].load(); c != nil {
				return c.Values[c.Indexes[row]]
			}
			return ""
		}
	}
	if !t.table.Has(name) || slices.Contains(t.dropped, name) || t.all() == nil {
		return ""
	}
	for other, value := range t.all().All(row) {
		if other == name {
			return value
		}
	}
	return ""
}

func (t *blockLabels) Append(dst []labels.Label, row uint32) []labels.Label {
	if sets := t.all(); sets != nil {
		for name, value := range sets.All(row) {
			if !slices.Contains(t.dropped, name) {
				dst = append(dst, labels.Label{Name: name, Value: value})
			}
		}
	}
	return dst
}

// renamedLabels returns the labels that dcgm-exporter has renamed under the names that the query uses.
type renamedLabels struct {
	stored    *blockLabels
	spellings alias.Spellings
}

func (t renamedLabels) values(row uint32, i int) [2]string {
	pair := alias.RenamedLabels[i]
	return t.spellings.Values(i, [2]string{t.stored.Get(row, pair[0]), t.stored.Get(row, pair[1])})
}

func (t renamedLabels) Get(row uint32, name string) string {
	for i := range alias.RenamedLabels {
		if k := slices.Index(alias.RenamedLabels[i][:], name); k >= 0 {
			return t.values(row, i)[k]
		}
	}
	return t.stored.Get(row, name)
}

func (t renamedLabels) Append(dst []labels.Label, row uint32) []labels.Label {
	dst = t.stored.Append(dst, row)
	for i, pair := range alias.RenamedLabels {
		for k, value := range t.values(row, i) {
			dst = stream.Set(dst, labels.Label{Name: pair[k], Value: value})
		}
	}
	return dst
}

// hasLabel reports whether a selected series of a metric that satisfies include has the label. For blocks, that is the
// stored name of the label. It returns true on error.
func (rd *Reader) hasLabel(ctx context.Context, name string, include func(metric string) bool) bool {
	inBlock := func(s *scan.Source) bool {
		if !s.Table.Has(name) || len(s.Series) == 0 || !include(rd.metric(s.Series[0])) {
			return false
		}
		c, err := s.Table.Column(ctx, name) // A series table is shared by all metrics, so look at the rows.
		if err != nil {
			rd.labelErr.CompareAndSwap(nil, &err)
			return true
		}
		return slices.ContainsFunc(s.Series, func(r rowRange) bool { return c.Values[c.Indexes[r.Row]] != "" })
	}
	return slices.ContainsFunc(rd.sources, inBlock) || rd.storeHasLabel(name, include)
}

func (rd *Reader) storeHasLabel(name string, include func(metric string) bool) bool {
	for i := range rd.StoreSeries {
		if rd.StoreSeries[i].Get(name) != "" && include(rd.metric(rowRange{Source: ^int32(i)})) {
			return true
		}
	}
	return false
}

// LabelValues returns the values of a label among the series that sc selects in ranges.
func LabelValues(
	ctx context.Context, r *scan.Reader, tenant, label string, sc *plan.Scan, ranges []scan.Range,
) (map[string]struct{}, error) {
	sources, err := r.Sources(ctx, tenant, sc.Matchers, ranges, math.MinInt64, math.MaxInt64, false)
	if err != nil {
		return nil, err
	}
	values := map[string]struct{}{}
	for _, source := range sources {
		column, err := source.Table.Column(ctx, label)
		if err != nil {
			return nil, err
		}
		for i := 0; column != nil && i < len(source.Series); i++ {
			if value := column.Values[column.Indexes[source.Series[i].Row]]; value != "" {
				values[value] = struct{}{}
			}
		}
	}
	return values, nil
}
