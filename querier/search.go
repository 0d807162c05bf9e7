package querier

import (
	"context"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
)

// SearchLabelNames implements storage.Searcher, which backs /api/v1/search.
func (s *sampleQuerier) SearchLabelNames(
	ctx context.Context, hints *storage.SearchHints, matchers ...*labels.Matcher,
) storage.SearchResultSet {
	names, warnings, err := s.LabelNames(ctx, nil, matchers...)
	return searchResults(names, hints, warnings, err)
}

func (s *sampleQuerier) SearchLabelValues(
	ctx context.Context, name string, hints *storage.SearchHints, matchers ...*labels.Matcher,
) storage.SearchResultSet {
	values, warnings, err := s.LabelValues(ctx, name, nil, matchers...)
	return searchResults(values, hints, warnings, err)
}

func searchResults(
	sorted []string, hints *storage.SearchHints, warnings annotations.Annotations, err error,
) storage.SearchResultSet {
	if err != nil {
		return storage.ErrSearchResultSet(err, warnings)
	}
	return storage.NewSearchResultSetFromSlice(storage.ApplySearchHints(sorted, hints), warnings)
}
