package build

import (
	"context"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// FloatSource supplies float samples that are not stored in a raw block.
type FloatSource interface {
	// LabelSets returns the rows of the series table, sorted by ID.
	LabelSets() ([]encoding.ID, []labels.Labels)
	// Metrics returns the sorted metric names.
	Metrics() []string
	// EachSeries calls f for each series of a metric in ID order. f may modify the samples but does not retain them.
	// row is the index of the series in the result of LabelSets.
	EachSeries(metric string, f func(id encoding.ID, row uint32, s *downsample.Samples) error) error
}

// DownsampleFloats is like PlanDownsample, but reads each shard from a source, which must have exactly the series of
// that encoding.Shard. Benchmarks use it to generate years of data without writing raw blocks.
func DownsampleFloats(
	ctx context.Context, dir string, tr block.TimeRange, source ulid.ULID, res downsample.Resolution,
	shards ...FloatSource,
) (*block.Manifest, error) {
	p := &Plan{Shards: len(shards), header: &block.Manifest{
		From: tr.From, To: tr.To, Resolution: res.Width, Sources: []ulid.ULID{source},
	}}
	// Plan.Write calls this for each shard. newPart returns the manifest that the shard fills in.
	p.write = func(ctx context.Context, out Output) (*block.Manifest, error) {
		src := shards[out.shard.Index]
		// All metrics are candidates for a projection; see writer.beginProjection.
		return writeDownsampled(ctx, out, floatInput{src}, p.newPart(), downsampleOptions{projected: src.Metrics()})
	}
	return p.Write(ctx, Output{Dir: dir})
}

// floatInput implements downsampleInput for a FloatSource, which has neither Parquet blocks nor native histograms.
type floatInput struct{ src FloatSource }

func (in floatInput) MetricNames() []string { return in.src.Metrics() }

func (floatInput) blocks() []Block { return nil }

// eachSeries always returns true, because false would mean that the metric has native histograms.
func (in floatInput) eachSeries(_ context.Context, metric string, f samplesFunc) (bool, error) {
	return true, in.src.EachSeries(metric, f)
}

func (floatInput) eachHistogram(context.Context, string, pointsFunc) error { return nil }

func (in floatInput) writeTable(_ context.Context, w *writer) error {
	ids, sets := in.src.LabelSets()
	names := map[string]bool{}
	for _, ls := range sets {
		ls.Range(func(l labels.Label) { names[l.Name] = true })
	}
	return w.encodeTable(ids, names, func(row int) ([]labels.Label, error) { return appendLabels(nil, sets[row]), nil })
}
