package scan

import (
	"context"
	"path"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
)

// SeriesTable holds a block's label sets, one per row. Label columns are loaded on demand through the Reader's cache.
type SeriesTable struct {
	*encoding.SeriesTable
	reader   *Reader
	tenant   string
	manifest *block.Manifest
	object   string
}

// Files up to these sizes are fetched whole, which is faster than separate requests for the footer and each column. The
// monthly limit is higher because the IDs, which are always needed, make up much of such a table.
const (
	smallFileSize         = 1 << 20
	smallMonthlyTableSize = 32 << 20
)

// SeriesTable opens the series table of a block.
func (r *Reader) SeriesTable(ctx context.Context, tenant string, m *block.Manifest) (*SeriesTable, error) {
	if m.Err() != nil {
		return nil, r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	file := m.SeriesTable
	t := &SeriesTable{reader: r, tenant: tenant, manifest: m, object: path.Join(block.TenantPrefix(tenant), file.Name)}
	var err error
	t.SeriesTable, err = getOrLoad(ctx, r, t.object, func() (table *encoding.SeriesTable, bytes int64, err error) {
		err = r.retryCorrupt(t.object, file.Bytes, func() (err error) {
			if file.Bytes <= smallFileSize || m.IsPartOfMonth() && file.Bytes <= smallMonthlyTableSize {
				if err := r.objects.Prefetch(ctx, t.object, file.Bytes, 0, file.Bytes); err != nil {
					return err
				}
			}
			ra := r.objects.At(ctx, t.object, file.Bytes)
			if err = file.VerifyMetadata(ra); err == nil {
				table, err = encoding.OpenTable(ra, file.Bytes)
			}
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		return table, int64(len(table.IDs))*16 + 1<<12, nil // 16 bytes per ID, plus metadata.
	})
	return t, r.readError(ctx, tenant, m, t.object, err)
}

// Column returns a label's column, or nil if no series has the label.
func (t *SeriesTable) Column(ctx context.Context, label string) (*encoding.LabelColumn, error) {
	if !t.Has(label) {
		return nil, nil
	}
	key, size := t.object+"\xff"+label, t.manifest.SeriesTable.Bytes
	column, err := getOrLoad(ctx, t.reader, key, func() (column *encoding.LabelColumn, bytes int64, err error) {
		err = t.reader.retryCorrupt(t.object, size, func() (err error) {
			column, err = t.ReadLabel(t.reader.objects.At(ctx, t.object, size), label)
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		return column, ColumnSize(column), nil
	})
	return column, t.reader.readError(ctx, t.tenant, t.manifest, t.object, err)
}

// IDsBy returns the result of hash for each row. It is cached under key, which must uniquely identify the function.
func (t *SeriesTable) IDsBy(
	ctx context.Context, key string, hash func(labels.Labels) encoding.ID,
) ([]encoding.ID, error) {
	return getOrLoad(ctx, t.reader, t.object+"\xff\xff\xff"+key, func() ([]encoding.ID, int64, error) {
		sets, err := t.LabelSets(ctx)
		if err != nil {
			return nil, 0, err
		}
		ids, builder := make([]encoding.ID, len(t.IDs)), labels.NewScratchBuilder(len(sets.names))
		for row := range ids {
			ids[row] = hash(sets.Labels(&builder, "", uint32(row)))
		}
		return ids, int64(len(ids)) * 16, nil
	})
}

// AliasedIDs returns the ID that each row would have if its labels were renamed by the {old, new} pairs in names. The
// result is cached per table, so names must be the same in every call.
func (t *SeriesTable) AliasedIDs(ctx context.Context, names [][2]string) ([]encoding.ID, error) {
	if !slices.ContainsFunc(names, func(pair [2]string) bool { return t.Has(pair[0]) }) {
		return t.IDs, nil
	}
	return getOrLoad(ctx, t.reader, t.object+"\xff\xff", func() ([]encoding.ID, int64, error) {
		sets, err := t.LabelSets(ctx)
		if err != nil {
			return nil, 0, err
		}
		columns := make([]renamedColumn, 0, len(sets.names))
		for i, name := range sets.names {
			// Stored IDs do not hash SingleReplicaLabels, so leave them out here too, or the IDs would not match.
			if sets.columns[i] != nil && !slices.Contains(t.manifest.SingleReplicaLabels, name) {
				columns = append(columns, renamedColumn{name, sets.columns[i], nil})
			}
		}
		for _, pair := range names {
			columns = rename(columns, pair)
		}
		ids := make([]encoding.ID, len(t.IDs))
		var buf []byte
		for row := range ids {
			buf = buf[:0]
			for _, c := range columns {
				if v := c.value(uint32(row)); v != "" {
					buf = append(append(append(append(buf, c.name...), 0xff), v...), 0xff)
				}
			}
			ids[row] = encoding.ID{Locality: t.IDs[row].Locality, Hash: xxhash.Sum64(buf)}
		}
		return ids, int64(len(ids)) * 16, nil
	})
}

// renamedColumn is a label column that falls back to the label's old name where it is empty.
type renamedColumn struct {
	name string
	*encoding.LabelColumn
	old *encoding.LabelColumn
}

func (c *renamedColumn) value(row uint32) (v string) {
	if c.LabelColumn != nil {
		v = c.Values[c.Indexes[row]]
	}
	if v == "" && c.old != nil {
		v = c.old.Values[c.old.Indexes[row]]
	}
	return v
}

// rename applies an {old, new} pair to columns sorted by name, preserving the order.
func rename(columns []renamedColumn, pair [2]string) []renamedColumn {
	byName := func(c renamedColumn, name string) int { return strings.Compare(c.name, name) }
	from, ok := slices.BinarySearchFunc(columns, pair[0], byName)
	if !ok {
		return columns
	}
	old := columns[from].LabelColumn
	columns = slices.Delete(columns, from, from+1)
	to, ok := slices.BinarySearchFunc(columns, pair[1], byName)
	if !ok {
		columns = slices.Insert(columns, to, renamedColumn{name: pair[1]})
	}
	columns[to].old = old
	return columns
}

// ColumnSize estimates the memory held by a label column, in bytes.
func ColumnSize(column *encoding.LabelColumn) int64 {
	size := int64(len(column.Indexes)) * 4
	for _, v := range column.Values {
		size += int64(len(v)) + 16
	}
	return size
}

// matchRows returns a mask of the rows that satisfy matchers, ignoring those on __name__.
func (t *SeriesTable) matchRows(ctx context.Context, matchers []*labels.Matcher) ([]bool, error) {
	var rows []bool
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel {
			continue
		}
		column, err := t.Column(ctx, m.Name)
		if err != nil {
			return nil, err
		}
		if rows == nil {
			rows = slices.Repeat([]bool{true}, len(t.IDs))
		}
		if column == nil {
			if !m.Matches("") {
				clear(rows)
			}
			continue
		}
		matches := make([]bool, len(column.Values))
		for i, v := range column.Values {
			matches[i] = m.Matches(v)
		}
		for row, idx := range column.Indexes {
			rows[row] = rows[row] && matches[idx]
		}
	}
	return rows, nil
}

// eachValue calls f for each non-empty value of a label in the row mask, possibly more than once.
func (t *SeriesTable) eachValue(ctx context.Context, name string, rows []bool, f func(string)) error {
	column, err := t.Column(ctx, name)
	if column == nil || err != nil {
		return err
	}
	seen := make([]bool, len(column.Values))
	for row, idx := range column.Indexes {
		if !seen[idx] && (rows == nil || rows[row]) {
			if seen[idx] = true; column.Values[idx] != "" {
				f(column.Values[idx])
			}
		}
	}
	return nil
}

// LabelSets holds all label columns of a series table.
type LabelSets struct {
	names   []string // Sorted, including __name__.
	columns []*encoding.LabelColumn
}

// LabelSets loads all label columns.
func (t *SeriesTable) LabelSets(ctx context.Context) (sets LabelSets, err error) {
	sets.names = slices.Clone(t.Names())
	i, _ := slices.BinarySearch(sets.names, model.MetricNameLabel)
	sets.names = slices.Insert(sets.names, i, model.MetricNameLabel)
	sets.columns = make([]*encoding.LabelColumn, len(sets.names))
	for i, name := range sets.names {
		if name != model.MetricNameLabel {
			if sets.columns[i], err = t.Column(ctx, name); err != nil {
				return sets, err
			}
		}
	}
	return sets, nil
}

// Labels returns the label set of a row. It includes __name__ unless metric is empty.
func (s *LabelSets) Labels(b *labels.ScratchBuilder, metric string, row uint32) labels.Labels {
	b.Reset()
	for i, name := range s.names {
		value := metric
		if c := s.columns[i]; c != nil {
			value = c.Values[c.Indexes[row]]
		}
		if value != "" {
			b.Add(name, value)
		}
	}
	return b.Labels()
}
