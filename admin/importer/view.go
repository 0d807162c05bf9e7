package importer

import (
	"context"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
)

// blockView adds labels to the series of a TSDB block, and may select some of them and divert their out-of-range
// readings. It splits the affected chunks when they are read, so it holds no samples. It overrides only the methods
// that package build uses. To divert a reading that cannot be a measurement is to move it to a separate series; see
// outofrange.go.
type blockView struct {
	tsdb.BlockReader
	external labels.Labels // They replace the labels of a series.
	defaults labels.Labels // The labels of a series replace these.

	hasSelection bool
	selected     []storage.SeriesRef // Sorted. It applies only if hasSelection is set.

	series   map[storage.SeriesRef][]chunks.Meta   // Chunks of the affected series and of their diverted series.
	split    map[chunks.ChunkRef]*outofrange.Range // The affected chunks.
	added    []storage.SeriesRef                   // The diverted series, sorted.
	readings int64                                 // Number of diverted samples.
}

// addedLabels returns the labels that a block adds to its series, given those of Config.Labels.
func (b *sourceBlock) addedLabels(defaults map[string]string) labels.Labels {
	return (&blockView{external: b.externalLabels(), defaults: labels.FromMap(defaults)}).labels()
}

// labels returns the labels that a series gets if it has none of them itself.
func (v *blockView) labels() labels.Labels {
	b := labels.NewBuilder(v.defaults)
	v.external.Range(func(l labels.Label) { b.Set(l.Name, l.Value) })
	return b.Labels()
}

// selectSeries hides the series that match none of the selectors.
func (v *blockView) selectSeries(ctx context.Context, selectors []block.Selector) error {
	err := bucket.EachSeries(ctx, v, nil, func(ref storage.SeriesRef, ls labels.Labels) error {
		if slices.ContainsFunc(selectors, func(s block.Selector) bool { return s.Matches(ls.Get) }) {
			v.selected = append(v.selected, ref)
		}
		return nil
	})
	v.hasSelection = true
	return err
}

// onlySelected removes the hidden series from p.
func (v *blockView) onlySelected(p index.Postings) index.Postings {
	if !v.hasSelection {
		return p
	}
	return index.Intersect(p, index.NewListPostings(v.selected))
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
	v := ix.view
	if replaced, ok := v.series[ref]; ok && metas != nil {
		*metas = append((*metas)[:0], replaced...)
	}
	if ref&divertedBit == 0 && v.external.IsEmpty() && v.defaults.IsEmpty() {
		return nil
	}
	own := b.Labels()
	if ref&divertedBit != 0 {
		encoded := series.AppendLabels(nil, own)
		diverted := outofrange.AppendLabels(nil, encoded)
		own = series.LabelBytes(diverted).Labels(b)
	}

	b.Reset() // Add is not allowed after Labels.
	own.Range(func(l labels.Label) {
		switch v.external.Get(l.Name) {
		case "":
			b.Add(l.Name, l.Value)
		case l.Value: // It is added below.
		default:
			b.Add(v.exportedName(l.Name, own), l.Value)
		}
	})
	v.external.Range(func(l labels.Label) { b.Add(l.Name, l.Value) })
	v.defaults.Range(func(l labels.Label) {
		if !own.Has(l.Name) && !v.external.Has(l.Name) {
			b.Add(l.Name, l.Value)
		}
	})
	b.Sort()
	return nil
}

// exportedName returns the name for a label of a series that conflicts with an external label. Thanos would drop that
// label, and so mix up series. Instead, it gets the prefix that Prometheus uses for a conflict with a target label.
func (v *blockView) exportedName(name string, own labels.Labels) string {
	for own.Has(name) || v.external.Has(name) || v.defaults.Has(name) {
		name = model.ExportedLabelPrefix + name
	}
	return name
}
