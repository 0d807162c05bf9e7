package local

import (
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// list holds series of the head or of one block, by their index in order. It is immutable once a selection has it.
type list struct {
	order    *source.Order
	inHead   []*head.Series
	inBlock  []*cachedSeries
	firstRow uint32 // See source.Run.

	column       *column       // Nil unless the list is a cached column.
	dictionaries []*dictionary // Of those source.Request.UsedLabels that have one.
}

func (l *list) name(index uint32) source.Name {
	if l.inHead != nil {
		return l.inHead[index].Name()
	}
	return l.inBlock[index].name
}

// get is source.Table.Get. It avoids touching the series.
func (l *list) get(index uint32, label string) string {
	if metrics := l.order.Metrics(); label == model.MetricNameLabel && len(metrics) == 1 {
		return metrics[0]
	}
	for _, d := range l.dictionaries {
		if d.label == label {
			return d.get(index)
		}
	}
	return l.name(index).Get(label)
}

// lists implements source.Names.
type lists []list

func (all lists) at(row uint32) (_ *list, index uint32) {
	i := 0
	for i+1 < len(all) && all[i+1].firstRow <= row {
		i++
	}
	return &all[i], row - all[i].firstRow
}

func (all lists) Name(row uint32) source.Name {
	l, index := all.at(row)
	return l.name(index)
}

func (all lists) Get(row uint32, label string) string {
	l, index := all.at(row)
	return l.get(index, label)
}

func (all lists) HAReplica(row uint32) string {
	l, index := all.at(row)
	return l.order.HAReplica(index)
}
