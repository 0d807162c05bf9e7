package inventory

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/source"
)

// Some exporters send whole percent under the name of a ratio, as DCGM 4.6 does. Their values from 2 to 100 are out of
// range, and 0 is right in either unit. But 1 would turn an idle GPU into a fully utilized one, so it is no reading
// while the other values show percent.

// percentVote returns 1 for a ratio that is evidently in percent, -1 for one that evidently is not, and otherwise 0.
func percentVote(r *source.Row) int {
	switch v := r.Value; {
	case v <= 0 || v == 1 || v > 100 || !strings.HasSuffix(string(r.Field), "_ratio"):
		return 0
	case v < 1:
		return -1
	case v == math.Trunc(v) && !r.IsReading(v):
		return 1
	}
	return 0
}

// ratioName identifies the metric of a row, because the metrics of one field can have different units. The first one
// goes by the name of the field.
func ratioName(r *source.Row) string {
	if name := r.Selector[0]; name != r.Fields[r.Field][0].Selector[0] {
		return name.Value
	}
	return string(r.Field)
}

// findPercentages updates Device.inPercent. The GPUs of a node decide by majority, because they share an exporter. If
// they show nothing, all GPUs with the metric decide. If those show nothing either, the last decision stands.
func (t *Tracker) findPercentages() {
	showsPercent := func(d *Device) bool {
		return len(d.inPercent) > 0 || slices.ContainsFunc(d.fields, func(r *source.Row) bool { return percentVote(r) > 0 })
	}
	if !slices.ContainsFunc(t.Devices, showsPercent) {
		return
	}
	type metricOfNode struct {
		read *source.Read
		node string
	}
	keyOf := func(r *source.Row) metricOfNode { return metricOfNode{r.Read, r.Node(&t.step.Config)} }
	ofNode := map[metricOfNode]int{}
	ofFleet := map[*source.Read]int{}
	for _, d := range t.Devices {
		for _, r := range d.fields {
			if vote := percentVote(r); vote != 0 {
				ofNode[keyOf(r)] += vote
				ofFleet[r.Read] += vote
			}
		}
	}
	for _, d := range t.Devices {
		for _, r := range d.fields {
			if _, hasVotes := ofFleet[r.Read]; !hasVotes {
				continue
			}
			switch votes := cmp.Or(ofNode[keyOf(r)], ofFleet[r.Read]); {
			case votes < 0:
				d.inPercent = slices.DeleteFunc(d.inPercent, func(name string) bool { return name == ratioName(r) })
			case votes > 0 && !slices.Contains(d.inPercent, ratioName(r)):
				d.inPercent = append(d.inPercent, ratioName(r))
			}
		}
	}
}

// isNoReading reports whether a row of the GPU holds something other than a measurement.
func (d *Device) isNoReading(r *source.Row) bool {
	return !r.IsReading(r.Value) || (r.Value == 1 && len(d.inPercent) > 0 && slices.Contains(d.inPercent, ratioName(r)))
}
