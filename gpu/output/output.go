// Package output collects the series that the stages of the GPU model write, including the model checkpoint: the state
// of the stages after each step. In this package, "checkpoint" means nothing else.
package output

import (
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// Location holds the labels that all series of a GPU have.
type Location struct{ ID, Cluster, Rack, Node, Index string }

// WriteFunc stores series of the model, which are valid only during the call. An error that is not rules.Retryable
// means that some samples were rejected, and the others stored.
type WriteFunc func(context.Context, promql.Matrix) error

// Writer collects the samples of a model. It remembers the series that have a value, so it builds their labels only
// once, writes them in the same order each time, and ends them with stale markers. It outlives the model's state.
type Writer struct {
	groups           []*seriesGroup
	byGPU            map[string]*seriesGroup
	totals           map[uint64]*seriesGroup // A series that belongs to no GPU is a group of its own.
	completionMarker seriesGroup
	// Discards is set while the model repeats steps that have been stored.
	Discards bool

	builder      *labels.Builder // See symbolLifetime.
	builderSince int64

	// The steps since the last flush, and the step and the GPU that are being recorded.
	Steps   rules.Steps
	Time    int64
	device  Location
	group   *seriesGroup
	place   uint64  // A hash of the GPU's labels.
	digests Digests // The hashes of the step's checkpoint so far.
	key     []byte  // Scratch space for Hash.
}

// seriesGroup holds the series of one GPU. It is dropped once it is empty.
type seriesGroup struct {
	series []outputSeries
	next   int // Follows the series that was used last. Steps usually add their series in the same order.
}

type outputSeries struct {
	key    uint64
	labels labels.Labels
	points []promql.FPoint // Since the last flush.
	isOpen bool            // Its last stored sample may be a value.
}

// New returns a writer without any series.
func New() *Writer {
	return &Writer{byGPU: map[string]*seriesGroup{}, totals: map[uint64]*seriesGroup{}, digests: Digests{}}
}

// Begin selects the GPU that Add, AddMax and Save record.
func (o *Writer) Begin(d Location) {
	o.device = d
	o.place = o.Hash(d.ID, []string{"cluster", d.Cluster, "rack", d.Rack, "node", d.Node, "gpu", d.Index})
	if !o.Discards {
		o.group = groupOf(o, o.byGPU, d.ID)
	}
}

func groupOf[K comparable](o *Writer, groups map[K]*seriesGroup, key K) *seriesGroup {
	g := groups[key]
	if g == nil {
		g = &seriesGroup{}
		groups[key] = g
		o.groups = append(o.groups, g)
	}
	return g
}

// Hash identifies a name, and the names and values of labels.
func (o *Writer) Hash(name string, pairs []string) uint64 {
	o.key = append(o.key[:0], name...)
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			o.key = append(append(o.key, 0xff), pairs[i]...)
			o.key = append(append(o.key, 0xff), pairs[i+1]...)
		}
	}
	return xxhash.Sum64(o.key)
}

// Add adds a value to a series of the selected GPU, unless it is NaN. pairs holds the names and values of its further
// labels.
func (o *Writer) Add(metric string, v float64, pairs ...string) {
	if !math.IsNaN(v) && !o.Discards {
		o.accumulate(o.ofDevice(metric, pairs), v)
	}
}

// AddMax is like Add, but keeps the largest value.
func (o *Writer) AddMax(metric string, v float64, pairs ...string) {
	if !math.IsNaN(v) && !o.Discards {
		o.raise(o.ofDevice(metric, pairs), v)
	}
}

// ofDevice returns a series of the selected GPU, which it adds if necessary.
func (o *Writer) ofDevice(metric string, pairs []string) *outputSeries {
	d := o.device
	s, isNew := o.group.find(o.place + o.Hash(metric, pairs))
	if isNew {
		b := o.newLabels(metric, pairs).Set("cluster", d.Cluster).Set("rack", d.Rack).Set("node", d.Node)
		s.labels = b.Set("gpu", d.Index).Set("uuid", d.ID).Labels()
		s = o.group.mergeLast()
	}
	return s
}

// AddTotal is like Add for a series that belongs to no GPU.
func (o *Writer) AddTotal(metric string, v float64, pairs ...string) {
	if !o.Discards {
		o.accumulate(o.total(metric, pairs), v)
	}
}

// MaxTotal is like AddTotal, but keeps the largest value.
func (o *Writer) MaxTotal(metric string, v float64, pairs ...string) {
	if !o.Discards {
		o.raise(o.total(metric, pairs), v)
	}
}

// raise makes the current sample of a series at least v, and at least 0.
func (o *Writer) raise(s *outputSeries, v float64) {
	o.accumulate(s, 0)
	last := &s.points[len(s.points)-1]
	last.F = max(last.F, v)
}

// total returns a series that belongs to no GPU, which it adds if necessary.
func (o *Writer) total(metric string, pairs []string) *outputSeries {
	key := o.Hash(metric, pairs)
	group := &o.completionMarker // It is stored after all other series.
	if metric != MetricCompletion {
		group = groupOf(o, o.totals, key)
	}
	s, isNew := group.find(key)
	if isNew {
		s.labels = o.newLabels(metric, pairs).Labels()
	}
	return s
}

// AddCompletionMarker declares that the step is complete.
func (o *Writer) AddCompletionMarker() { o.AddTotal(MetricCompletion, source.Seconds(o.Time)) }

// find returns the series with a key, which it adds if necessary.
func (g *seriesGroup) find(key uint64) (_ *outputSeries, isNew bool) {
	i := g.next
	if i >= len(g.series) || g.series[i].key != key {
		i = slices.IndexFunc(g.series, func(s outputSeries) bool { return s.key == key })
	}
	isNew = i < 0
	if isNew {
		i = len(g.series)
		g.series = append(g.series, outputSeries{key: key})
	}
	g.next = i + 1
	return &g.series[i], isNew
}

// mergeLast returns the series that was just added, or drops it in favor of an earlier one with the same labels. Two
// keys give the same labels if one pair overrides another. If both series were kept, the stale marker of the old series
// would displace the value of the new series.
func (g *seriesGroup) mergeLast() *outputSeries {
	n := len(g.series) - 1
	last := g.series[n]
	i := slices.IndexFunc(g.series, func(s outputSeries) bool { return labels.Equal(s.labels, last.labels) })
	if i < n {
		g.series = g.series[:n]
		g.series[i].key = last.key
	}
	return &g.series[i]
}

func (o *Writer) newLabels(metric string, pairs []string) *labels.Builder {
	if o.builder == nil {
		o.builder = labels.NewBuilderWithSymbolTable(labels.NewSymbolTable())
		o.builderSince = o.Time
	}
	o.builder.Reset(labels.EmptyLabels())
	for pair := range slices.Chunk(pairs, 2) {
		o.builder.Set(pair[0], pair[1])
	}
	return o.builder.Set(model.MetricNameLabel, metric)
}

// accumulate adds v to the current sample of a series.
func (o *Writer) accumulate(s *outputSeries, v float64) {
	if n := len(s.points); n > 0 && s.points[n-1].T == o.Time {
		s.points[n-1].F += v
		return
	}
	o.markStale(s, o.Time)
	s.points = append(s.points, promql.FPoint{T: o.Time, F: v})
}

// markStale adds a stale marker if a series has lost its value at a step before next.
func (o *Writer) markStale(s *outputSeries, next int64) {
	// due is the step after the last value. An open series without points got its last value before this flush.
	due := o.Steps.Start
	if n := len(s.points); n > 0 {
		due = s.points[n-1].T + o.Steps.Interval
	} else if !s.isOpen {
		return
	}
	if due < next {
		s.points = append(s.points, promql.FPoint{T: due, F: math.Float64frombits(value.StaleNaN)})
	}
}

// Flush writes the samples of o.Steps.
func (o *Writer) Flush(ctx context.Context, write WriteFunc) error {
	err := o.write(ctx, write, o.groups...)
	if !rules.Retryable(err) {
		// Samples that were rejected for good do not hold the markers back: computing the steps again would not help.
		if markerErr := o.write(ctx, write, &o.completionMarker); markerErr != nil {
			err = markerErr
		}
	}

	stored := !rules.Retryable(err)
	o.completionMarker.finish(stored)
	for _, g := range o.groups {
		g.finish(stored)
	}
	o.dropEmptyGroups()
	o.renewSymbols()
	return err
}

// batchSize is the number of series at which a batch is full. Groups are not split, so a batch may have more.
const batchSize = 8192

// write writes the series of some groups in batches. It stops at the first retryable error. After any other error it
// goes on, and returns the last one.
func (o *Writer) write(ctx context.Context, write WriteFunc, groups ...*seriesGroup) error {
	var rejected error
	var batch promql.Matrix
	for n, g := range groups {
		for i := range g.series {
			s := &g.series[i]
			o.markStale(s, o.Steps.End+o.Steps.Interval)
			batch = append(batch, promql.Series{Metric: s.labels, Floats: s.points})
		}
		isLastBatch := n == len(groups)-1 && len(batch) > 0
		if len(batch) < batchSize && !isLastBatch {
			continue
		}
		if err := write(ctx, batch); err != nil {
			if rules.Retryable(err) {
				return err
			}
			rejected = err
		}
		batch = batch[:0]
	}
	return rejected
}

// finish drops the samples of a group, and the series that have ended. If the stale markers of those series may not
// have been stored, the next step writes the markers again.
func (g *seriesGroup) finish(stored bool) {
	for i := range g.series {
		s := &g.series[i]
		// If the samples are stored, Writer.write has left each series with a value or a stale marker.
		s.isOpen = !stored || !value.IsStaleNaN(s.points[len(s.points)-1].F)
		s.points = s.points[:0]
	}
	g.series = slices.DeleteFunc(g.series, func(s outputSeries) bool { return !s.isOpen })
	if cap(g.series) > len(g.series)*5/4 { // Give up spare capacity, because a fleet has millions of series.
		g.series = slices.Clone(g.series)
	}
}

func (o *Writer) dropEmptyGroups() {
	n := len(o.groups)
	o.groups = slices.DeleteFunc(o.groups, func(g *seriesGroup) bool { return len(g.series) == 0 })
	if len(o.groups) < n {
		maps.DeleteFunc(o.byGPU, func(_ string, g *seriesGroup) bool { return len(g.series) == 0 })
		maps.DeleteFunc(o.totals, func(_ uint64, g *seriesGroup) bool { return len(g.series) == 0 })
	}
}

// symbolLifetime is how long the model's labels share a symbol table, which never shrinks.
const symbolLifetime = 6 * time.Hour

// renewSymbols moves all labels to a new symbol table if that is due.
func (o *Writer) renewSymbols() {
	if o.builder == nil || o.Time-o.builderSince < symbolLifetime.Milliseconds() {
		return
	}
	o.builder = nil
	for _, g := range append(slices.Clip(o.groups), &o.completionMarker) {
		for i, s := range g.series {
			b := o.newLabels("", nil)
			s.labels.Range(func(l labels.Label) { b.Set(l.Name, l.Value) })
			g.series[i].labels = b.Labels()
		}
	}
}
