package local

import (
	"context"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/source"
)

// HeadStats is source.Recent.HeadStats for one head. It does not count chunks.
func HeadStats(ctx context.Context, head *tsdb.Head, selectors [][]*labels.Matcher) (*source.HeadStats, error) {
	reader, err := head.Index()
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	c := headCounter{HeadStats: source.NewHeadStats(), index: reader}
	for _, matchers := range selectors {
		refs, err := matchingRefs(ctx, reader, matchers)
		if err != nil {
			return nil, err
		}
		c.selected = append(c.selected, refs...)
	}
	slices.Sort(c.selected)
	c.Series, c.MinTime, c.MaxTime = uint64(len(c.selected)), head.MinTime(), head.MaxTime()
	names, err := reader.LabelNames(ctx)
	for i := 0; i < len(names) && err == nil; i++ {
		err = c.addLabel(ctx, names[i])
	}
	return c.HeadStats, err
}

type headCounter struct {
	*source.HeadStats
	index    tsdb.IndexReader
	selected []storage.SeriesRef // Sorted.
}

func (c *headCounter) addLabel(ctx context.Context, name string) error {
	values, err := c.index.LabelValues(ctx, name, nil)
	if err != nil {
		return err
	}
	var used []string
	for _, value := range values {
		n, err := c.countSeries(ctx, name, value)
		if err != nil {
			return err
		}
		if n == 0 {
			continue
		}
		used = append(used, value)
		c.Bytes[name] += labels.SizeOfLabels(name, value, n)
		c.keepLargest(c.Pairs, name+"="+value, n)
		if name == model.MetricNameLabel {
			c.keepLargest(c.Metrics, value, n)
		}
	}
	if len(used) > 0 {
		c.Values[name] = source.NewDistinct(used)
	}
	return nil
}

func (c *headCounter) countSeries(ctx context.Context, name, value string) (n uint64, _ error) {
	postings, err := c.index.Postings(ctx, name, value)
	if err != nil {
		return 0, err
	}
	for both := index.Intersect(postings, index.NewListPostings(c.selected)); both.Next(); {
		n++
	}
	return n, ctx.Err() // Postings in memory cannot fail.
}

// keepLargest adds an entry, and drops the smallest ones if there are too many.
func (c *headCounter) keepLargest(counts source.Counts, name string, n uint64) {
	counts[name] = n
	if len(counts) <= 3*source.MaxStats {
		return
	}
	c.Truncated = true
	for _, small := range counts.Sorted()[source.MaxStats:] {
		delete(counts, small.Name)
	}
}
