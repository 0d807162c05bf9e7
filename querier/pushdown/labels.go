package leaves

import (
	"context"
	"math"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/days"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// Live is what a series has outside of the days that are read as columns.
type Live struct {
	ID      columns.ID
	From    int64 // Unix ms: begin of the time that was read, and its end; there may be samples of other times
	To      int64
	Labels  labels.Labels
	Samples storage.Series
}

// stretch is what one place has of a series: rows of a source, or, if Source is negative, the live series of that
// number.
type stretch = days.Stretch

// LabelValues returns the values that a label has in these days among the series that a leaf selects.
func LabelValues(
	ctx context.Context, r *days.Reader, tenant, label string, l *Leaf, all []days.Piece,
) (map[string]struct{}, error) {
	sources, found, err := r.Find(ctx, tenant, l.Matchers, all, math.MinInt64, math.MaxInt64, false)
	if err != nil {
		return nil, err
	}
	values := map[string]struct{}{}
	for len(found) > 0 {
		n := 1 // of one source, as they come
		for n < len(found) && found[n].Source == found[0].Source {
			n++
		}
		column, err := sources[found[0].Source].Table.Column(ctx, label)
		if err != nil {
			return nil, err
		}
		if column != nil {
			seen := make([]bool, len(column.Values))
			for _, s := range found[:n] {
				seen[column.Of[s.Row]] = true
			}
			for i, value := range column.Values {
				if seen[i] && value != "" {
					values[value] = struct{}{}
				}
			}
		}
		found = found[n:]
	}
	return values, nil
}
