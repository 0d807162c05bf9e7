package scan

import (
	"bytes"
	"context"
	"io"
	"iter"
	"path"
	"slices"
	"sort"
	"unsafe"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
)

// SeriesTable holds a block's label sets, one per row. IDs and labels are loaded on demand, and cached.
// The rows are sorted by ID. They have no metric name, because all metrics with the same labels share a row.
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
	t.SeriesTable, err = cachedPart(ctx, t, cacheKey{}, func(ra io.ReaderAt) (*encoding.SeriesTable, error) {
		if err := file.VerifyMetadata(ra); err != nil {
			return nil, err
		}
		return encoding.OpenTable(ra, file.Bytes)
	})
	return t, err
}

// readPart decodes part of a table, after fetching all of it if whole is set.
func readPart[T any](
	ctx context.Context, t *SeriesTable, whole bool, decode func(io.ReaderAt) (T, error),
) (part T, err error) {
	size := t.manifest.SeriesTable.Bytes
	from := noPrefetch
	if whole {
		from = 0
	}
	err = t.reader.read(ctx, t.object, size, from, func(r io.ReaderAt) (err error) {
		part, err = decode(r)
		return err
	})
	return part, t.reader.readError(ctx, t.tenant, t.manifest, t.object, err)
}

// cachedPart is like readPart, but caches the result. It sets key.object.
func cachedPart[T interface{ MemorySize() int64 }](
	ctx context.Context, t *SeriesTable, key cacheKey, decode func(io.ReaderAt) (T, error),
) (T, error) {
	key.object = t.object
	return getOrLoad(ctx, t.reader, key, func() (T, int64, error) {
		part, err := readPart(ctx, t, false, decode)
		if err != nil {
			return part, 0, err
		}
		return part, part.MemorySize(), nil
	})
}

// labelSets returns all labels of a row group.
func (t *SeriesTable) labelSets(ctx context.Context, group int) (*encoding.LabelSets, error) {
	return cachedPart(ctx, t, cacheKey{kind: "labels", index: group}, func(r io.ReaderAt) (*encoding.LabelSets, error) {
		return t.ReadLabelSets(r, group, group+1)
	})
}

// UncachedLabelSets returns all labels of a row group, after fetching the whole table.
func (t *SeriesTable) UncachedLabelSets(ctx context.Context, group int) (*encoding.LabelSets, error) {
	return readPart(ctx, t, true, func(r io.ReaderAt) (*encoding.LabelSets, error) {
		return t.ReadLabelSets(r, group, group+1)
	})
}

// ids returns the stored IDs of a row group.
func (t *SeriesTable) ids(ctx context.Context, group int) (encoding.IDs, error) {
	return cachedPart(ctx, t, cacheKey{kind: "ids", index: group}, func(r io.ReaderAt) (encoding.IDs, error) {
		return t.ReadIDs(r, group, nil)
	})
}

// idsBy returns the ID that identifier gives each row of a row group.
func (t *SeriesTable) idsBy(ctx context.Context, group int, identifier *source.Identifier) (encoding.IDs, error) {
	key := cacheKey{object: t.object, kind: "ids by", name: identifier.Key(), index: group}
	return getOrLoad(ctx, t.reader, key, func() (ids encoding.IDs, _ int64, _ error) {
		// The labels are not cached: they are far larger than the IDs, and an aggregation does not need them again.
		sets, err := readPart(ctx, t, false, func(r io.ReaderAt) (*encoding.LabelSets, error) {
			return t.ReadLabelSets(r, group, group+1)
		})
		if err != nil {
			return nil, 0, err
		}
		first, end := t.GroupRows(group)
		ids = make(encoding.IDs, end-first)
		var list []labels.Label
		for i := range ids {
			list = list[:0]
			for name, value := range sets.All(first + uint32(i)) {
				list = append(list, labels.Label{Name: name, Value: value})
			}
			ids[i] = identifier.ID(list)
		}
		return ids, ids.MemorySize(), nil
	})
}

// setIDs gives refs, which are sorted by row, the IDs that load returns for their row groups.
func (t *SeriesTable) setIDs(refs []source.Ref, load func(group int) (encoding.IDs, error)) error {
	for i := 0; i < len(refs); {
		group := t.Group(refs[i].Row)
		ids, err := load(group)
		if err != nil {
			return err
		}
		first, end := t.GroupRows(group)
		for ; i < len(refs) && refs[i].Row < end; i++ {
			refs[i].ID = ids[refs[i].Row-first]
		}
	}
	return nil
}

// ShardRows returns the rows [from, to) whose stored IDs are in a shard.
func (t *SeriesTable) ShardRows(ctx context.Context, shard encoding.Shard) (from, to uint32, err error) {
	if shard.Index > 0 {
		from, err = t.search(ctx, func(id encoding.ID) bool { return shard.Compare(id) >= 0 })
		if err != nil {
			return 0, 0, err
		}
	}
	to, err = t.search(ctx, func(id encoding.ID) bool { return shard.Compare(id) > 0 })
	return from, to, err
}

// rowsIn returns the rows [from, to) whose stored IDs are in a range.
func (t *SeriesTable) rowsIn(ctx context.Context, ids source.IDRange) (from, to uint32, err error) {
	to = uint32(t.Len())
	if ids.From != nil {
		from, err = t.search(ctx, func(id encoding.ID) bool { return id.Compare(*ids.From) >= 0 })
		if err != nil {
			return 0, 0, err
		}
	}
	if ids.To != nil {
		to, err = t.search(ctx, func(id encoding.ID) bool { return id.Compare(*ids.To) >= 0 })
	}
	return from, to, err
}

// search is like sort.Search over the IDs of all rows. It reads at most one row group.
func (t *SeriesTable) search(ctx context.Context, f func(encoding.ID) bool) (uint32, error) {
	search := func(ids []encoding.ID) int { return sort.Search(len(ids), func(i int) bool { return f(ids[i]) }) }
	group := search(t.LastIDs())
	if group == len(t.LastIDs()) {
		return uint32(t.Len()), nil
	}
	first, _ := t.GroupRows(group)
	ids, err := t.ids(ctx, group)
	return first + uint32(search(ids)), err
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
	key := cacheKey{object: t.object, kind: "replicas", name: identifier.Key()}
	return getOrLoad(ctx, t.reader, key, func() (_ haReplicas, _ int64, err error) {
		columns := map[string]*encoding.LabelColumn{}
		for _, name := range replicaLabels {
			if columns[name], err = t.Column(ctx, name); err != nil {
				return nil, 0, err
			}
		}
		byRow := make(haReplicas, t.Len())
		for row := range byRow {
			byRow[row] = identifier.HAReplica(func(name string) string {
				if c := columns[name]; c != nil {
					return c.Value(uint32(row))
				}
				return ""
			})
		}
		return byRow, byRow.MemorySize(), nil
	})
}

// cachedMask caches a row mask that would otherwise be computed again for each metric. key must identify the mask,
// which the caller must not modify.
func (t *SeriesTable) cachedMask(ctx context.Context, key string, compute func() (rowMask, error)) (rowMask, error) {
	return getOrLoad(ctx, t.reader, cacheKey{object: t.object, kind: "mask", name: key}, func() (rowMask, int64, error) {
		rows, err := compute()
		return rows, int64(len(rows)), err
	})
}

// openMatching returns a block's table and the result of its matchRows, or no table if no row matches.
func (r *Reader) openMatching(
	ctx context.Context, tenant string, m *block.Manifest, matchers []*labels.Matcher,
) (*SeriesTable, rowMask, error) {
	t, err := r.SeriesTable(ctx, tenant, m)
	if err != nil {
		return nil, nil, err
	}
	if err := t.prefetchMatched(ctx, matchers); err != nil {
		return nil, nil, err
	}
	if ok, err := t.mayMatch(ctx, matchers); err != nil || !ok {
		return nil, nil, err
	}
	rows, err := t.matchRows(ctx, matchers)
	if err != nil || rows.count(0, t.Len()) == 0 {
		return nil, nil, err
	}
	return t, rows, nil
}

// mayMatch reports whether each of the matchers, apart from those on __name__, may match a row. It reads only values.
func (t *SeriesTable) mayMatch(ctx context.Context, matchers []*labels.Matcher) (bool, error) {
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel {
			continue
		}
		if ok, err := t.mayHave(ctx, m.Name, m.Matches); err != nil || !ok {
			return false, err
		}
	}
	return true, nil
}

// matchRows returns a mask of the rows that satisfy matchers, ignoring those on __name__.
// The mask is nil if all rows match.
func (t *SeriesTable) matchRows(ctx context.Context, matchers []*labels.Matcher) (rows rowMask, err error) {
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel {
			continue
		}
		if rows, err = t.narrowBy(ctx, rows, m); err != nil {
			return nil, err
		}
	}
	return rows, nil
}

// narrow removes the rows whose value of a label keep rejects from a mask, in place unless it is nil.
func (t *SeriesTable) narrow(ctx context.Context, rows rowMask, label string, keep func(string) bool) (rowMask, error) {
	if !t.Has(label) {
		if keep("") {
			return rows, nil
		}
		return make(rowMask, t.Len()), nil
	}
	column, kept, err := mapValues(ctx, t, label, keep)
	if err != nil || !slices.Contains(kept, false) {
		return rows, err
	}
	if rows == nil {
		rows = slices.Repeat(rowMask{true}, t.Len())
	}
	for run := range column.Runs() {
		if !kept[run.Index] {
			clear(rows[run.From:run.To])
		}
	}
	return rows, nil
}

// rowMask selects rows of a series table. A nil mask selects all of them.
type rowMask []bool

func (m rowMask) has(row uint32) bool { return m == nil || m[row] }

// hasAny reports whether m selects one of the rows [from, to), of which there must be at least one.
func (m rowMask) hasAny(from, to int) bool { return m == nil || slices.Contains(m[from:to], true) }

// count returns how many of the rows [from, to) m selects.
func (m rowMask) count(from, to int) int {
	if m == nil {
		return to - from
	}
	// bytes.Count is vectorized. A plain loop would cost more than the rest of a query of one node.
	asBytes := unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(m))), len(m))
	return bytes.Count(asBytes[from:to], []byte{1})
}

// valuesIn yields the distinct non-empty values that a column has in the rows of a mask.
func valuesIn(column *encoding.LabelColumn, rows rowMask) iter.Seq[string] {
	return func(yield func(string) bool) {
		seen := make([]bool, len(column.Values))
		for run := range column.Runs() {
			if seen[run.Index] || !rows.hasAny(run.From, run.To) {
				continue
			}
			seen[run.Index] = true
			if value := column.Values[run.Index]; value != "" && !yield(value) {
				return
			}
		}
	}
}

// HasIn reports whether any row of a mask has the label.
func (t *SeriesTable) HasIn(ctx context.Context, label string, rows []bool) (bool, error) {
	// A nil mask selects all rows, and a table lists only the labels that some row has.
	if rows == nil || !t.Has(label) {
		return t.Has(label), nil
	}
	column, isSet, err := mapValues(ctx, t, label, isNotEmpty)
	if err != nil {
		return false, err
	}
	for run := range column.Runs() {
		if isSet[run.Index] && rowMask(rows).hasAny(run.From, run.To) {
			return true, nil
		}
	}
	return false, nil
}

// rowsWith returns the rows that have a label. The caller must not modify the result.
func (t *SeriesTable) rowsWith(ctx context.Context, label string) (rowMask, error) {
	return t.cachedMask(ctx, "with label "+label, func() (rowMask, error) { return t.narrow(ctx, nil, label, isNotEmpty) })
}

func isNotEmpty(value string) bool { return value != "" }
