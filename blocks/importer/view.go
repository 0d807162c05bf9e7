package importer

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/bucket"
)

// Labels in a block's meta.json that are no labels of its series: Cortex, Mimir and Varve keep their own notes there.
var notes = []string{bucket.ShardLabel, "__org_id__", "__ingester_id__", "__shard_id__", "__out_of_order__"}

// labelsOf returns the labels that the series of a block have beside those in the block. more are added to all.
func labelsOf(m *bucket.Meta, more map[string]string) (all []labels.Label) {
	for name, value := range more {
		if _, twice := m.Thanos.Labels[name]; !twice {
			all = append(all, labels.Label{Name: name, Value: value})
		}
	}
	for name, value := range m.Thanos.Labels {
		if value != "" && !slices.Contains(notes, name) && !(m.Ours() && name == bucket.TenantLabel) {
			all = append(all, labels.Label{Name: name, Value: value})
		}
	}
	return all
}

// part is what a block has of some time, with labels that do not stand in it.
type part struct {
	tsdb.BlockReader
	from, to int64 // Unix ms: see days.Manifest
	labels   []labels.Label
	// mixed tells whether some series have one of these labels by themselves. That one stays, as where Prometheus adds
	// external labels to what it sends.
	mixed bool
}

// partOf returns a part that has all time.
func partOf(ctx context.Context, b tsdb.BlockReader, add []labels.Label) (part, error) {
	p := part{BlockReader: b, labels: add}
	ix, err := b.Index()
	if err != nil {
		return p, err
	}
	names, err := ix.LabelNames(ctx)
	p.mixed = slices.ContainsFunc(add, func(l labels.Label) bool { return slices.Contains(names, l.Name) })
	return p, errors.Join(err, ix.Close())
}

// Index implements tsdb.BlockReader.
func (p part) Index() (tsdb.IndexReader, error) {
	ix, err := p.BlockReader.Index()
	return partIndex{ix, p}, err
}

// partIndex has the labels in all that writing a day asks for: Series and LabelNames.
type partIndex struct {
	tsdb.IndexReader
	part part
}

// LabelNames implements tsdb.IndexReader.
func (ix partIndex) LabelNames(ctx context.Context, matchers ...*labels.Matcher) ([]string, error) {
	names, err := ix.IndexReader.LabelNames(ctx, matchers...)
	for _, l := range ix.part.labels {
		names = append(names, l.Name)
	}
	slices.Sort(names)
	return slices.Compact(names), err
}

// Series implements tsdb.IndexReader. Of a block of weeks it has the chunks of the day only, as those are read.
func (ix partIndex) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	if err := ix.IndexReader.Series(ref, b, metas); err != nil {
		return err
	}
	if metas != nil {
		*metas = slices.DeleteFunc(*metas, func(m chunks.Meta) bool {
			return m.MinTime >= ix.part.to || m.MaxTime < ix.part.from
		})
	}
	if len(ix.part.labels) == 0 {
		return nil
	}
	own := labels.EmptyLabels()
	if ix.part.mixed {
		own = b.Labels()
		b.Reset() // nothing can be added any more
		own.Range(func(l labels.Label) { b.Add(l.Name, l.Value) })
	}
	for _, l := range ix.part.labels {
		if !own.Has(l.Name) {
			b.Add(l.Name, l.Value)
		}
	}
	b.Sort()
	return nil
}
