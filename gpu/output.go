package gpu

import (
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// output collects the series of one call of tracker.run.
type output struct {
	steps     rules.Steps
	series    promql.Matrix
	totals    map[uint64]int // Indexes the series that belong to no GPU, by the hash of their labels.
	builder   *labels.Builder
	heartbeat []promql.FPoint
	points    []promql.FPoint // Room for the samples of further series.

	// The step and the GPU that are being recorded.
	time   int64
	device *device
	place  uint64 // A hash of the GPU's labels.
	next   int    // In device.series, follows the one that was added last. Steps usually add theirs in the same order.
	key    []byte
}

// deviceSeries is a series that a GPU has had since the last run, so that its labels are not built at each step.
type deviceSeries struct {
	key    uint64
	labels labels.Labels
	index  int // In output.series, or -1.
}

// symbolLifetime is how long the model's labels share a symbol table, which never shrinks. With one for each run, a
// workload would keep that of its first step until it ends.
const symbolLifetime = 6 * time.Hour

// newOutput makes room for about as many series as the last run had.
func (t *tracker) newOutput(steps rules.Steps) *output {
	if t.builder == nil || steps.Start-t.builderSince >= symbolLifetime.Milliseconds() {
		t.builder, t.builderSince = labels.NewBuilderWithSymbolTable(labels.NewSymbolTable()), steps.Start
		for _, d := range t.order {
			d.series = nil
		}
	}
	series := make(promql.Matrix, 0, t.outputs+t.outputs/16)
	return &output{steps: steps, series: series, totals: map[uint64]int{}, builder: t.builder}
}

// begin selects the GPU that add records.
func (o *output) begin(d *device) {
	o.device, o.next = d, 0
	o.place = o.hash("", []string{"cluster", d.cluster, "rack", d.rack, "node", d.node, "gpu", d.index})
}

func (o *output) hash(metric string, pairs []string) uint64 {
	o.key = append(o.key[:0], metric...)
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			o.key = append(append(o.key, 0xff), pairs[i]...)
			o.key = append(append(o.key, 0xff), pairs[i+1]...)
		}
	}
	return xxhash.Sum64(o.key)
}

// add records a value, unless it is NaN. extra holds the names and values of labels other than those of the GPU.
func (o *output) add(metric string, v float64, extra ...string) {
	if math.IsNaN(v) {
		return
	}
	d, key := o.device, o.place+o.hash(metric, extra)
	i := o.next
	if i == len(d.series) || d.series[i].key != key {
		i = slices.IndexFunc(d.series, func(s deviceSeries) bool { return s.key == key })
	}
	if i < 0 {
		b := o.reset(metric, extra).Set("cluster", d.cluster).Set("rack", d.rack).Set("node", d.node)
		i, d.series = len(d.series), append(d.series, deviceSeries{key, b.Set("gpu", d.index).Set("uuid", d.id).Labels(), -1})
	}
	s := &d.series[i]
	if o.next = i + 1; s.index < 0 {
		s.index = o.create(s.labels)
	}
	o.accumulate(s.index, v)
}

// accumulate adds v to the current sample of a series.
func (o *output) accumulate(index int, v float64) {
	s := &o.series[index]
	if n := len(s.Floats); n > 0 && s.Floats[n-1].T == o.time {
		s.Floats[n-1].F += v
	} else {
		s.Floats = append(s.Floats, promql.FPoint{T: o.time, F: v})
	}
}

// addTotal is like add for a series that belongs to no GPU.
func (o *output) addTotal(metric string, v float64, pairs ...string) {
	ls := o.reset(metric, pairs).Labels()
	index, ok := o.totals[ls.Hash()]
	if !ok {
		index = o.create(ls)
		o.totals[ls.Hash()] = index
	}
	o.accumulate(index, v)
}

func (o *output) reset(metric string, pairs []string) *labels.Builder {
	o.builder.Reset(labels.EmptyLabels())
	for pair := range slices.Chunk(pairs, 2) {
		o.builder.Set(pair[0], pair[1])
	}
	return o.builder.Set(model.MetricNameLabel, metric)
}

// create adds a series, with room for the remaining steps of a short run.
func (o *output) create(ls labels.Labels) (index int) {
	const maxReserved = 64
	n := min(maxReserved, o.steps.Len()-o.steps.Index(o.time))
	if len(o.points) < n {
		o.points = make([]promql.FPoint, 16*maxReserved)
	}
	o.series = append(o.series, promql.Series{Metric: ls, Floats: o.points[:0:n]})
	o.points = o.points[n:]
	return len(o.series) - 1
}

// matrix returns the series, which end with the heartbeats of the given shards.
func (o *output) matrix(shards shardSet) promql.Matrix {
	for i, digit := range shardDigits {
		if shards[i] && len(o.heartbeat) > 0 {
			ls := o.reset(metricHeartbeat, []string{"shard", string(digit)}).Labels()
			o.series = append(o.series, promql.Series{Metric: ls, Floats: o.heartbeat})
		}
	}
	return o.series
}
