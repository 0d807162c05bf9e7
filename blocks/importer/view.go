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

// internalLabels are external labels that Cortex and Mimir use for bookkeeping. They are not added to series.
var internalLabels = []string{bucket.ShardLabel, "__org_id__", "__ingester_id__", "__shard_id__", "__out_of_order__"}

// externalLabels returns the labels to add to a TSDB block's series. Labels in meta.json take precedence over extra.
func externalLabels(m *bucket.Meta, extra map[string]string) (lbls []labels.Label) {
	for name, value := range extra {
		if _, ok := m.Thanos.Labels[name]; !ok {
			lbls = append(lbls, labels.Label{Name: name, Value: value})
		}
	}
	for name, value := range m.Thanos.Labels {
		if value != "" && !slices.Contains(internalLabels, name) {
			lbls = append(lbls, labels.Label{Name: name, Value: value})
		}
	}
	return lbls
}

// blockView adds external labels to the series of a TSDB block.
type blockView struct {
	tsdb.BlockReader
	labels []labels.Label
	// conflicts is true if some series already have one of the labels. As in Prometheus, the series' own value wins.
	conflicts bool
}

func newBlockView(ctx context.Context, b tsdb.BlockReader, external []labels.Label) (blockView, error) {
	v := blockView{BlockReader: b, labels: external}
	ix, err := b.Index()
	if err != nil {
		return v, err
	}
	names, err := ix.LabelNames(ctx)
	v.conflicts = slices.ContainsFunc(external, func(l labels.Label) bool { return slices.Contains(names, l.Name) })
	return v, errors.Join(err, ix.Close())
}

func (v blockView) Index() (tsdb.IndexReader, error) {
	ix, err := v.BlockReader.Index()
	return viewIndex{ix, v}, err
}

// viewIndex overrides only Series, which is how package build reads labels.
type viewIndex struct {
	tsdb.IndexReader
	view blockView
}

func (ix viewIndex) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	if err := ix.IndexReader.Series(ref, b, metas); err != nil || len(ix.view.labels) == 0 {
		return err
	}
	own := labels.EmptyLabels()
	if ix.view.conflicts {
		own = b.Labels()
		b.Reset() // Add is not allowed after Labels.
		own.Range(func(l labels.Label) { b.Add(l.Name, l.Value) })
	}
	for _, l := range ix.view.labels {
		if !own.Has(l.Name) {
			b.Add(l.Name, l.Value)
		}
	}
	b.Sort()
	return nil
}
