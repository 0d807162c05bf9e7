package scan

import (
	"context"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/series"
)

// join groups ranges, which are in the order of s.sources, into s.series. It reads the labels of a series only from the
// first block that has it, and from one block at a time, because a block's labels can take hundreds of megabytes.
func (s *selection) join(ranges []RowRange) error {
	j := joiner{byMetric: map[string]*metricIndex{}}
	j.idsDiffer = slices.ContainsFunc(s.sources, func(src *Source) bool {
		return !slices.Equal(src.manifest.SingleReplicaLabels, s.sources[0].manifest.SingleReplicaLabels)
	})
	indexes := make([]int32, len(ranges))
	for i, rr := range ranges {
		var err error
		if i == 0 || rr.Source != ranges[i-1].Source {
			err = j.open(s.ctx, s.sources[rr.Source])
		}
		if err == nil {
			indexes[i], err = j.find(s.ctx, rr)
		}
		if err != nil {
			return err
		}
		j.counts[indexes[i]]++
	}
	s.series = make([]selectedSeries, len(j.names))
	free := make([]RowRange, len(ranges))
	for i, n := range j.counts {
		s.series[i], free = selectedSeries{name: j.names[i], ranges: free[:0:n]}, free[n:]
	}
	for i, rr := range ranges {
		entry := &s.series[indexes[i]]
		entry.ranges = append(entry.ranges, rr)
	}
	return nil
}

// joiner numbers the distinct series of a sequence of sources.
type joiner struct {
	names    []stored.Name
	counts   []int32 // Number of ranges, by series.
	byMetric map[string]*metricIndex
	// idsDiffer is set if the blocks have different SingleReplicaLabels, so that a series may have several IDs.
	idsDiffer bool

	// The current source.
	source   *Source
	index    *metricIndex
	replicas []*encoding.LabelColumn // Its SingleReplicaLabels; nil if absent.
	sets     []*stored.LabelSet      // Those of one group of rows; loaded on demand.
	group    uint32

	buf []byte
}

// metricIndex maps the series of a metric to their numbers.
type metricIndex struct {
	byID     map[encoding.ID]int32
	byLabels map[stored.SetKey]int32 // Only if idsDiffer.
}

func (j *joiner) open(ctx context.Context, src *Source) error {
	if j.source == nil || j.source.Table != src.Table {
		j.sets, j.replicas = nil, j.replicas[:0]
		for _, name := range src.manifest.SingleReplicaLabels {
			column, err := src.Table.Column(ctx, name)
			if err != nil {
				return err
			}
			j.replicas = append(j.replicas, column)
		}
	}
	if j.source, j.index = src, j.byMetric[src.Metric]; j.index == nil {
		j.index = &metricIndex{map[encoding.ID]int32{}, map[stored.SetKey]int32{}}
		j.byMetric[src.Metric] = j.index
	}
	return ctx.Err()
}

// find returns the number of the series that a range of the current source belongs to.
func (j *joiner) find(ctx context.Context, rr RowRange) (i int32, err error) {
	id := j.fullID(rr)
	i, ok := j.index.byID[id]
	if ok {
		return i, nil
	}
	if group := rr.Row / setsPerGroup; j.sets == nil || group != j.group {
		if j.sets, err = j.source.Table.storedSets(ctx, group); err != nil {
			return 0, err
		}
		j.group = group
	}
	set := j.sets[rr.Row%setsPerGroup]
	if i, ok = j.index.byLabels[set.Key()]; !ok {
		i = int32(len(j.names))
		j.names, j.counts = append(j.names, stored.Name{Metric: j.source.Metric, Set: set}), append(j.counts, 0)
		if j.idsDiffer {
			j.index.byLabels[set.Key()] = i
		}
	}
	j.index.byID[id] = i
	return i, nil
}

// fullID mixes the values of the block's SingleReplicaLabels into the ID of rr. Stored IDs omit these HA replica
// labels, so {replica="a"} in one block and {replica="b"} in the next would otherwise become one series.
func (j *joiner) fullID(rr RowRange) encoding.ID {
	j.buf = j.buf[:0]
	for i, column := range j.replicas {
		if column != nil && column.Values[column.Indexes[rr.Row]] != "" {
			j.buf = series.AppendLabel(j.buf, j.source.manifest.SingleReplicaLabels[i], column.Values[column.Indexes[rr.Row]])
		}
	}
	if len(j.buf) > 0 {
		rr.ID.Hash ^= xxhash.Sum64(j.buf)
	}
	return rr.ID
}
