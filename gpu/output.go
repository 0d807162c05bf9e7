package gpu

import (
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// output collects the series of one call of tracker.run.
type output struct {
	steps     rules.Steps
	series    promql.Matrix
	byLabels  map[uint64]int // Indexes series.
	byDevice  map[*device]*deviceOutput
	builder   *labels.Builder
	heartbeat []promql.FPoint

	// The step and the GPU that are being recorded.
	time    int64
	device  *device
	current *deviceOutput
}

// deviceOutput remembers the series of a GPU, so that their labels are not built again at each step.
type deviceOutput struct {
	identity identity
	series   []deviceSeries
	next     int // Follows the series that was added last. Steps usually add theirs in the same order.
}

type deviceSeries struct {
	metric string
	extra  []string
	index  int
}

func newOutput(steps rules.Steps) *output {
	return &output{
		steps: steps, byLabels: map[uint64]int{}, byDevice: map[*device]*deviceOutput{},
		builder: labels.NewBuilderWithSymbolTable(labels.NewSymbolTable()),
	}
}

// begin selects the GPU that add records.
func (o *output) begin(d *device) {
	o.device, o.current = d, o.byDevice[d]
	if o.current == nil || o.current.identity != d.identity {
		o.current = &deviceOutput{identity: d.identity}
		o.byDevice[d] = o.current
	}
}

// add records a value, unless it is NaN. extra holds the names and values of labels other than those of the GPU.
func (o *output) add(metric string, v float64, extra ...string) {
	if math.IsNaN(v) {
		return
	}
	known := o.current.series
	matches := func(s deviceSeries) bool { return s.metric == metric && slices.Equal(s.extra, extra) }
	i := o.current.next
	if i == len(known) || !matches(known[i]) {
		i = slices.IndexFunc(known, matches)
	}
	if i < 0 {
		i, known = len(known), append(known, deviceSeries{metric, slices.Clone(extra), o.create(metric, extra)})
		o.current.series = known
	}
	o.current.next = i + 1
	o.accumulate(known[i].index, v)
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
	o.accumulate(o.indexOf(o.reset(metric, pairs).Labels()), v)
}

func (o *output) reset(metric string, pairs []string) *labels.Builder {
	o.builder.Reset(labels.EmptyLabels())
	for pair := range slices.Chunk(pairs, 2) {
		o.builder.Set(pair[0], pair[1])
	}
	return o.builder.Set(model.MetricNameLabel, metric)
}

// create returns the index of a series of the current GPU.
func (o *output) create(metric string, extra []string) int {
	d := o.device
	b := o.reset(metric, extra).Set("cluster", d.cluster).Set("rack", d.rack).Set("node", d.node)
	index := o.indexOf(b.Set("gpu", d.index).Set("uuid", d.id).Labels())
	if len(extra) == 0 { // Such series rarely end.
		o.series[index].Floats = slices.Grow(o.series[index].Floats, o.steps.Len()-o.steps.Index(o.time))
	}
	return index
}

func (o *output) indexOf(ls labels.Labels) int {
	hash := ls.Hash()
	index, ok := o.byLabels[hash]
	if !ok {
		index, o.byLabels[hash] = len(o.series), len(o.series)
		o.series = append(o.series, promql.Series{Metric: ls})
	}
	return index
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
