package local

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// HeadStats is source.Recent.HeadStats for one head. An active series has a sample since activeSince (Unix ms).
func HeadStats(
	ctx context.Context, h *head.Head, selectors [][]*labels.Matcher, activeSince int64,
) (*source.HeadStats, error) {
	c := headCounter{source.NewHeadStats()}
	times := h.Stats().Times
	c.MinTime = times.Min
	c.MaxTime = times.Max

	byMetric := source.Counts{}
	bySet := map[*source.LabelSet]uint64{}
	count := func(s *head.Series) {
		c.Series++
		c.Chunks += uint64(s.NumChunks())
		if last, stale := s.Last(); last >= activeSince && !stale {
			c.Active[s.Name().Metric]++
		}
		byMetric[s.Name().Metric]++
		bySet[s.Name().Set]++
	}
	// Selectors are disjoint (see source.Request), so no series is counted twice.
	for _, matchers := range selectors {
		for s := range h.MatchingSeries(ctx, matchers) {
			count(s)
		}
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	// Many series share a label set, so the labels are visited once per set instead of once per series.
	byLabel := map[string]source.Counts{model.MetricNameLabel: byMetric}
	var list []labels.Label
	for set, n := range bySet {
		list = set.Append(list[:0])
		for _, l := range list {
			if byLabel[l.Name] == nil {
				byLabel[l.Name] = source.Counts{}
			}
			byLabel[l.Name][l.Value] += n
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byLabel)) {
		c.addLabel(name, byLabel[name])
	}
	wasTruncated := func(metric string, _ uint64) bool { return c.Metrics[metric] == 0 }
	maps.DeleteFunc(c.Active, wasTruncated)
	return c.HeadStats, nil
}

type headCounter struct{ *source.HeadStats }

// addLabel adds the number of series for each value of a label.
func (c *headCounter) addLabel(name string, byValue source.Counts) {
	for value, n := range byValue {
		c.Bytes[name] += labels.SizeOfLabels(name, value, n)
		c.keepLargest(c.Pairs, name+"="+abbreviate(value), n)
		if name == model.MetricNameLabel {
			c.keepLargest(c.Metrics, value, n)
		}
	}
	if len(byValue) > 0 {
		c.Values[name] = source.NewDistinct(slices.Collect(maps.Keys(byValue)))
	}
}

// abbreviate keeps the statistics from copying the text of a flood of long values. The hash keeps values distinct.
func abbreviate(value string) string {
	if len(value) <= usualLabelBytes {
		return value
	}
	return fmt.Sprintf("%.100s...%016x", value, xxhash.Sum64String(value))
}

// keepLargest adds an entry, and drops the smallest ones if there are too many. It lets the entries grow to three
// times the number that it keeps, so that it rarely has to sort them.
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
