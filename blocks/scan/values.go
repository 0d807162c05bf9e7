package scan

import (
	"context"
	"io"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/budget"
)

// All metrics share a series table, so a query can meet the values of a runaway label whichever metric it selects. The
// values of such a large label are streamed if that will do, and otherwise count against the query's budget.

// A label is large if its values exceed one lookup's share of the Reader's cache, kept within these bounds.
const (
	minLargeLabelBytes = 2 << 20
	maxLargeLabelBytes = 32 << 20
)

// largeSize returns the size of the values of a label in bytes if it is large, and otherwise 0.
func (t *SeriesTable) largeSize(ctx context.Context, label string) (int64, error) {
	maxSmall := min(max(t.reader.cacheSize/maxConcurrentLookups, minLargeLabelBytes), maxLargeLabelBytes)
	if t.TextBytes() <= maxSmall || !t.Has(label) { // Most tables thus need no further read.
		return 0, nil
	}
	return getOrLoad(ctx, t.reader, cacheKey{object: t.object, kind: "size", name: label}, func() (int64, int64, error) {
		size, err := readPart(ctx, t, false, func(r io.ReaderAt) (int64, error) { return t.ValuesSize(r, label) })
		if size <= maxSmall {
			size = 0
		}
		return size, 0, err
	})
}

// mayHave reports false only if f rejects the value of a label in each row. It reads only values, and no large ones.
func (t *SeriesTable) mayHave(ctx context.Context, label string, f func(string) bool) (bool, error) {
	if !t.Has(label) {
		return f(""), nil
	}
	if size, err := t.largeSize(ctx, label); err != nil || size > 0 {
		return true, err
	}
	read := func(r io.ReaderAt) (encoding.LabelValues, error) { return t.ReadValues(r, label) }
	values, err := cachedPart(ctx, t, cacheKey{kind: "values", name: label}, read)
	return slices.ContainsFunc(values, f), err
}

// Column returns a label's column, or nil if no series has the label. Loading a large one is reserved in the budget of
// ctx.
func (t *SeriesTable) Column(ctx context.Context, label string) (*encoding.LabelColumn, error) {
	if !t.Has(label) {
		return nil, nil
	}
	key := cacheKey{object: t.object, kind: "column", name: label}
	return getOrLoad(ctx, t.reader, key, func() (*encoding.LabelColumn, int64, error) {
		size, err := t.largeSize(ctx, label)
		if err != nil {
			return nil, 0, err
		}
		const copies = 3 // Compressed, decompressed, and as a string.
		if err := budget.FromContext(ctx).Reserve(copies * size); err != nil {
			return nil, 0, err
		}
		defer budget.FromContext(ctx).Release((copies - 1) * size)
		column, err := readPart(ctx, t, false, func(r io.ReaderAt) (*encoding.LabelColumn, error) {
			return t.ReadLabel(r, label)
		})
		if err != nil {
			return nil, 0, err
		}
		return column, column.MemorySize(), nil
	})
}

// narrowBy is narrow for a matcher. It caches the result for a large label, whose values are not cached.
func (t *SeriesTable) narrowBy(ctx context.Context, rows rowMask, m *labels.Matcher) (rowMask, error) {
	size, err := t.largeSize(ctx, m.Name)
	if err != nil {
		return nil, err
	}
	if size == 0 {
		return t.narrow(ctx, rows, m.Name, m.Matches)
	}
	matched, err := t.cachedMask(ctx, "matcher "+m.String(), func() (rowMask, error) {
		return t.narrow(ctx, nil, m.Name, m.Matches)
	})
	if err != nil || rows == nil {
		return slices.Clone(matched), err
	}
	for row := range rows {
		rows[row] = rows[row] && matched.has(uint32(row))
	}
	return rows, nil
}

// mapValues returns the column of a label that t has, and what f makes of each of its values. The column of a large
// label has no Values.
func mapValues[T any](
	ctx context.Context, t *SeriesTable, label string, f func(string) T,
) (column *encoding.LabelColumn, mapped []T, _ error) {
	size, err := t.largeSize(ctx, label)
	if err != nil {
		return nil, nil, err
	}
	if size > 0 {
		column, err = readPart(ctx, t, false, func(r io.ReaderAt) (*encoding.LabelColumn, error) {
			mapped = nil // This may be a retry.
			return t.StreamLabel(r, label, func(value string) { mapped = append(mapped, f(value)) })
		})
		return column, mapped, err
	}
	if column, err = t.Column(ctx, label); err != nil {
		return nil, nil, err
	}
	mapped = make([]T, len(column.Values))
	for i, value := range column.Values {
		mapped[i] = f(value)
	}
	return column, mapped, nil
}
