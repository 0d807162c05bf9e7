package importer

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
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

// blockView adds external labels to the series of a TSDB block, and may divert its out-of-range readings. It splits the
// affected chunks when they are read, so it holds no samples. It overrides only the methods that package build uses.
// To divert a reading that cannot be a measurement is to move it to a separate series; see outofrange.go.
type blockView struct {
	tsdb.BlockReader
	labels []labels.Label

	series   map[storage.SeriesRef][]chunks.Meta   // Chunks of the affected series and of their diverted series.
	split    map[chunks.ChunkRef]*outofrange.Range // The affected chunks.
	added    []storage.SeriesRef                   // The diverted series, sorted.
	readings int64                                 // Number of diverted samples.
}

func (v *blockView) Index() (tsdb.IndexReader, error) {
	ix, err := v.BlockReader.Index()
	return viewIndex{IndexReader: ix, view: v}, err
}

type viewIndex struct {
	tsdb.IndexReader
	view *blockView
}

// Series treats a reference with divertedBit as the out-of-range readings of the series without that bit. Such a series
// is not in the index, so its labels are derived from those of the original.
func (ix viewIndex) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	if err := ix.IndexReader.Series(ref&^divertedBit, b, metas); err != nil {
		return err
	}
	if replaced, ok := ix.view.series[ref]; ok && metas != nil {
		*metas = append((*metas)[:0], replaced...)
	}
	if ref&divertedBit == 0 && len(ix.view.labels) == 0 {
		return nil
	}
	own := b.Labels()
	if ref&divertedBit != 0 {
		encoded := series.AppendLabels(nil, own)
		diverted := outofrange.AppendLabels(nil, encoded)
		own = series.LabelBytes(diverted).Labels(b)
	}
	b.Reset() // Add is not allowed after Labels.
	own.Range(func(l labels.Label) { b.Add(l.Name, l.Value) })
	for _, l := range ix.view.labels {
		if !own.Has(l.Name) { // As in Prometheus, the series' own value wins.
			b.Add(l.Name, l.Value)
		}
	}
	b.Sort()
	return nil
}
