package merge

import (
	"fmt"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/stream"
)

// labels returns the labels that a query sees of a copy (one source's part of a series). It drops the replica labels,
// and puts those that dcgm-exporter has renamed, such as Hostname to hostname, under the names that the query uses.
func (it *Iterator) labels(metric string, c source.Copy) stream.Labels {
	ls := stream.Labels{Name: metric, Table: c.Table, Row: c.Row}
	if !it.set.editsLabels {
		return ls
	}
	renames := it.set.renames && alias.IsDCGM(metric)
	// Consecutive series share the wrapper. It is replaced, never modified, because earlier labels still refer to it.
	if t := it.edited; t == nil || t.stored != c.Table || t.renames != renames {
		it.edited = &editedLabels{stored: c.Table, renames: renames, spellings: it.set.Spellings}
		it.edited.dropped = it.set.ReplicaLabels
		// HA replicas that this block cannot deduplicate keep their labels, and remain separate series.
		if columns := Columns(c); columns != nil {
			it.edited.dropped = columns.Range().Deduplicable(it.set.ReplicaLabels)
		}
	}
	ls.Table = it.edited
	return ls
}

// editedLabels is a stream.LabelTable that drops and renames the labels of a stored table as they are read.
type editedLabels struct {
	stored    source.Table
	dropped   []string
	renames   bool
	spellings alias.Spellings
}

// values returns what the query sees under the old and the new name in alias.RenamedLabels[i], with "" for absent.
func (t *editedLabels) values(row uint32, i int) [2]string {
	pair := alias.RenamedLabels[i]
	return t.spellings.Values(i, [2]string{t.stored.Get(row, pair[0]), t.stored.Get(row, pair[1])})
}

func (t *editedLabels) Get(row uint32, name string) string {
	if slices.Contains(t.dropped, name) {
		return ""
	}
	if !t.renames {
		return t.stored.Get(row, name)
	}
	for i := range alias.RenamedLabels {
		if k := slices.Index(alias.RenamedLabels[i][:], name); k >= 0 {
			return t.values(row, i)[k]
		}
	}
	return t.stored.Get(row, name)
}

func (t *editedLabels) Append(dst []labels.Label, row uint32) []labels.Label {
	all := t.stored.Append(dst, row) // The caller reuses this array, so it must have room for the dropped labels too.
	own := slices.DeleteFunc(all[len(dst):], func(l labels.Label) bool { return slices.Contains(t.dropped, l.Name) })
	if t.renames {
		for i := range alias.RenamedLabels {
			for k, value := range t.values(row, i) {
				own = stream.Set(own, labels.Label{Name: alias.RenamedLabels[i][k], Value: value})
			}
		}
	}
	return append(all[:len(dst)], own...)
}

// Schema describes the series. They keep their metric name, even if the scan's function drops it in PromQL.
func (s *Set) Schema() stream.Schema {
	schema := stream.Schema{Histograms: s.Summary.Histograms}
	schema.Has = func(name string) bool {
		isRenamed := s.renames && alias.Named(name) != (alias.Spellings{})
		return name == model.MetricNameLabel || isRenamed || s.HasLabel(name)
	}
	severalNames := len(s.Summary.Metrics) > 1 && len(s.Aliases) == 0
	schema.MixedMetadata = severalNames || s.HasLabel(model.MetricTypeLabel) || s.HasLabel(model.MetricUnitLabel)
	if !schema.MixedMetadata {
		schema.IDScheme = s.idScheme()
	}
	return schema
}

// idScheme returns the stream.Schema.IDScheme of a single metric's series. IDs hash the labels as they are stored, or
// normalized if label aliases are merged. Two scans agree on them if they map those labels to results in the same way.
// The string is only compared: streams with equal schemes can be joined by ID, without reading their labels.
func (s *Set) idScheme() string {
	scheme := "stored"
	for i, pair := range alias.RenamedLabels {
		spelling := s.Spellings[i]
		switch {
		case s.LabelAliases:
			scheme += fmt.Sprint(" normalized ", spelling)
		case s.renames && spelling != alias.AsStored:
			// The stored names matter here: a metric with Hostname and one with hostname yield the same labels, but
			// have different IDs.
			scheme += fmt.Sprint(" ", i, spelling, s.HasLabel(pair[0]), s.HasLabel(pair[1]))
		}
	}
	return scheme
}
