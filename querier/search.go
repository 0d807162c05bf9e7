package querier

import (
	"context"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
)

// SearchLabelNames implements storage.Searcher, which backs /api/v1/search.
func (a *adapter) SearchLabelNames(
	ctx context.Context, hints *storage.SearchHints, matchers ...*labels.Matcher,
) storage.SearchResultSet {
	names, warnings, err := a.LabelNames(ctx, nil, matchers...)
	return searchResults(ctx, names, hints, warnings, err)
}

// SearchLabelValues implements storage.Searcher.
func (a *adapter) SearchLabelValues(
	ctx context.Context, name string, hints *storage.SearchHints, matchers ...*labels.Matcher,
) storage.SearchResultSet {
	values, warnings, err := a.LabelValues(ctx, name, nil, matchers...)
	return searchResults(ctx, values, hints, warnings, err)
}

// searchResults filters and limits the complete list of names or values. ApplySearchHints takes no context, so
// cancellation works through its filter, and the incomplete results are then replaced with the context's error.
func searchResults(
	ctx context.Context, sorted []string, hints *storage.SearchHints, warnings annotations.Annotations, err error,
) storage.SearchResultSet {
	if err != nil {
		return storage.ErrSearchResultSet(err, warnings)
	}
	if hints != nil && hints.Filter != nil {
		hints = new(*hints) // Leave the caller's hints unchanged.
		hints.Filter = cancelableFilter{ctx: ctx, filter: hints.Filter}
	}
	results := storage.ApplySearchHints(sorted, hints)
	if err := ctx.Err(); err != nil {
		return storage.ErrSearchResultSet(err, warnings)
	}
	return storage.NewSearchResultSetFromSlice(results, warnings)
}

// cancelableFilter rejects all values once ctx is done.
type cancelableFilter struct {
	ctx    context.Context
	filter storage.Filter
}

func (f cancelableFilter) Accept(value string) (accepted bool, score float64) {
	if f.ctx.Err() != nil {
		return false, 0
	}
	return f.filter.Accept(value)
}
