package scan

import (
	"context"
	"io"
	"path"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
)

// SeriesTable holds a block's label sets, one per row. Label values are loaded on demand through the Reader's cache.
type SeriesTable struct {
	*encoding.SeriesTable
	reader   *Reader
	tenant   string
	manifest *block.Manifest
	object   string
}

// SeriesTable opens the series table of an unsharded block, or of a view from block.Manifest.SplitShards.
func (r *Reader) SeriesTable(ctx context.Context, tenant string, m *block.Manifest) (*SeriesTable, error) {
	if m.Err() != nil {
		return nil, r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	file := m.SeriesTable
	t := &SeriesTable{reader: r, tenant: tenant, manifest: m, object: path.Join(block.TenantPrefix(tenant), file.Name)}
	var err error
	t.SeriesTable, err = cachedPart(ctx, t, "", func(ra io.ReaderAt) (*encoding.SeriesTable, error) {
		if err := file.VerifyMetadata(ra); err != nil {
			return nil, err
		}
		return encoding.OpenTable(ra, file.Bytes)
	})
	return t, err
}

// readPart decodes part of a table. It fetches the whole file, because the parts of any label are spread all over it.
func readPart[T any](ctx context.Context, t *SeriesTable, decode func(io.ReaderAt) (T, error)) (part T, err error) {
	objects, size := t.reader.objects, t.manifest.SeriesTable.Bytes
	err = t.reader.retryCorrupt(t.object, size, func() (err error) {
		if err = objects.Prefetch(ctx, t.object, size, 0, size); err == nil {
			part, err = decode(objects.At(ctx, t.object, size))
		}
		return err
	})
	return part, t.reader.readError(ctx, t.tenant, t.manifest, t.object, err)
}

// cachedPart is like readPart, but caches the result under the table's name followed by key.
func cachedPart[T interface{ MemorySize() int64 }](
	ctx context.Context, t *SeriesTable, key string, decode func(io.ReaderAt) (T, error),
) (T, error) {
	return getOrLoad(ctx, t.reader, t.object+key, func() (T, int64, error) {
		part, err := readPart(ctx, t, decode)
		if err != nil {
			return part, 0, err
		}
		return part, part.MemorySize(), nil
	})
}

// Column returns a label's column, or nil if no series has the label. Loading it decompresses all labels, so use
// LabelSets to read more than a few.
func (t *SeriesTable) Column(ctx context.Context, label string) (*encoding.LabelColumn, error) {
	if !t.Has(label) {
		return nil, nil
	}
	return cachedPart(ctx, t, " column "+label, func(r io.ReaderAt) (*encoding.LabelColumn, error) {
		return t.ReadLabel(r, label)
	})
}

// LabelSets returns all labels.
func (t *SeriesTable) LabelSets(ctx context.Context) (*encoding.LabelSets, error) {
	return cachedPart(ctx, t, " labels", t.ReadLabelSets)
}

// UncachedLabelSets is like LabelSets for callers that need them only once.
func (t *SeriesTable) UncachedLabelSets(ctx context.Context) (*encoding.LabelSets, error) {
	return readPart(ctx, t, t.ReadLabelSets)
}

// idsBy returns the ID that identifier gives each row.
func (t *SeriesTable) idsBy(ctx context.Context, identifier *source.Identifier) ([]encoding.ID, error) {
	return getOrLoad(ctx, t.reader, t.object+" ids "+identifier.Key(), func() ([]encoding.ID, int64, error) {
		sets, err := t.LabelSets(ctx)
		if err != nil {
			return nil, 0, err
		}
		ids := make([]encoding.ID, len(t.IDs))
		var list []labels.Label
		for row := range ids {
			list = list[:0]
			for name, value := range sets.All(uint32(row)) {
				list = append(list, labels.Label{Name: name, Value: value})
			}
			ids[row] = identifier.ID(list)
		}
		return ids, int64(len(ids)) * 16, nil
	})
}

// haReplicas holds the HA replica of each row of a series table, or a single one for all rows.
type haReplicas []string

func (r haReplicas) MemorySize() int64 { return int64(len(r)) * 16 }

// haReplicas returns the results of source.Table.HAReplica.
func (t *SeriesTable) haReplicas(ctx context.Context, replicaLabels []string) (haReplicas, error) {
	identifier := source.NewIdentifier(source.Identity{ReplicaLabels: replicaLabels}, "")
	if !slices.ContainsFunc(replicaLabels, t.Has) {
		return haReplicas{identifier.HAReplica(func(string) string { return "" })}, nil
	}
	return getOrLoad(ctx, t.reader, t.object+" replicas "+identifier.Key(), func() (_ haReplicas, _ int64, err error) {
		columns := map[string]*encoding.LabelColumn{}
		for _, name := range replicaLabels {
			if columns[name], err = t.Column(ctx, name); err != nil {
				return nil, 0, err
			}
		}
		byRow := make(haReplicas, len(t.IDs))
		for row := range byRow {
			byRow[row] = identifier.HAReplica(func(name string) string {
				if c := columns[name]; c != nil {
					return c.Values[c.Indexes[row]]
				}
				return ""
			})
		}
		return byRow, byRow.MemorySize(), nil
	})
}

// cachedMask caches a row mask that would otherwise be computed again for each metric. key must identify the mask,
// which the caller must not modify.
func (t *SeriesTable) cachedMask(ctx context.Context, key string, compute func() ([]bool, error)) ([]bool, error) {
	return getOrLoad(ctx, t.reader, t.object+" mask "+key, func() ([]bool, int64, error) {
		rows, err := compute()
		return rows, int64(len(rows) + len(key) + 256), err
	})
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
