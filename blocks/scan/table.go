package scan

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/series"
)

// SeriesTable holds a block's label sets, one per row. Label values are loaded on demand through the Reader's cache.
type SeriesTable struct {
	*encoding.SeriesTable
	reader   *Reader
	tenant   string
	manifest *block.Manifest
	object   string
}

// SeriesTable opens the series table of a block.
func (r *Reader) SeriesTable(ctx context.Context, tenant string, m *block.Manifest) (*SeriesTable, error) {
	if m.Err() != nil {
		return nil, r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	if err := checkRestriction(ctx, m); err != nil {
		return nil, err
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

// setsPerGroup is the number of adjacent rows whose label sets are encoded and cached together.
const setsPerGroup = 128

// storedSets returns the label sets of rows [group*setsPerGroup, (group+1)*setsPerGroup). Queries share them, and with
// them the IDs that HA deduplication computes.
func (t *SeriesTable) storedSets(ctx context.Context, group uint32) ([]*stored.LabelSet, error) {
	return getOrLoad(ctx, t.reader, fmt.Sprint(t.object, " sets ", group), func() ([]*stored.LabelSet, int64, error) {
		all, err := t.LabelSets(ctx)
		if err != nil {
			return nil, 0, err
		}
		first := group * setsPerGroup
		sets, size := make([]*stored.LabelSet, min(setsPerGroup, len(t.IDs)-int(first))), 0
		var buf []byte
		for i := range sets {
			buf = buf[:0]
			for name, value := range all.All(first + uint32(i)) {
				buf = series.AppendLabel(buf, name, value)
			}
			sets[i], size = stored.ParseName(bytes.Clone(buf)).Set, size+len(buf)+stored.LabelSetBytes
		}
		return sets, int64(size), nil
	})
}

// UncachedLabelSets is like LabelSets for callers that need them only once.
func (t *SeriesTable) UncachedLabelSets(ctx context.Context) (*encoding.LabelSets, error) {
	return readPart(ctx, t, t.ReadLabelSets)
}

// AliasedIDs returns the ID that each row would have if its labels were renamed by the {from, to} pairs in names.
func (t *SeriesTable) AliasedIDs(ctx context.Context, names [][2]string) ([]encoding.ID, error) {
	if !slices.ContainsFunc(names, func(pair [2]string) bool { return t.Has(pair[0]) }) {
		return t.IDs, nil
	}
	return getOrLoad(ctx, t.reader, fmt.Sprint(t.object, " aliased ids ", names), func() ([]encoding.ID, int64, error) {
		sets, err := t.LabelSets(ctx)
		if err != nil {
			return nil, 0, err
		}
		ids := make([]encoding.ID, len(t.IDs))
		var ls []labels.Label
		var buf []byte
		for row := range ids {
			ls, buf = ls[:0], buf[:0]
			for name, value := range sets.All(uint32(row)) {
				// Stored IDs do not hash SingleReplicaLabels, so leave them out here too, or the IDs would not match.
				if !slices.Contains(t.manifest.SingleReplicaLabels, name) {
					ls = append(ls, labels.Label{Name: name, Value: value})
				}
			}
			for _, pair := range names {
				ls = rename(ls, pair)
			}
			for _, l := range ls {
				buf = append(append(append(append(buf, l.Name...), 0xff), l.Value...), 0xff)
			}
			ids[row] = encoding.ID{Locality: t.IDs[row].Locality, Hash: xxhash.Sum64(buf)}
		}
		return ids, int64(len(ids)) * 16, nil
	})
}

// rename applies a {from, to} pair to labels sorted by name, preserving the order, unless their values differ.
func rename(ls []labels.Label, pair [2]string) []labels.Label {
	byName := func(l labels.Label, name string) int { return strings.Compare(l.Name, name) }
	from, ok := slices.BinarySearchFunc(ls, pair[0], byName)
	if !ok {
		return ls
	}
	renamed := labels.Label{Name: pair[1], Value: ls[from].Value}
	if to, ok := slices.BinarySearchFunc(ls, pair[1], byName); ok && ls[to] != renamed {
		return ls
	}
	ls = slices.Delete(ls, from, from+1)
	if to, ok := slices.BinarySearchFunc(ls, pair[1], byName); !ok {
		ls = slices.Insert(ls, to, renamed)
	}
	return ls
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
