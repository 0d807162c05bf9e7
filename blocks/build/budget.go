package build

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// An aggregate has a dozen columns, so it takes as much space as many raw samples. To keep downsampling from
// multiplying the size of the bucket, the resolutions of a day share a budget, and omit the metrics that do not fit.
// See docs/design/downsampling.md.

const (
	// The budget is a fraction of the size of the raw samples. It is denseBudget if most samples are less than
	// denseInterval (ms) apart, and sparseBudget otherwise.
	denseInterval = 25_000
	denseBudget   = 0.5
	sparseBudget  = 1.0

	// At the coarsest resolution, a metric is essential if it has at least largeReduction samples per row and
	// essentialSamples a day. It is written whatever the budget, because a year of its raw samples is slow to scan.
	largeReduction   = 40
	essentialSamples = 250_000

	// trialSamples is about the number of samples that are downsampled to estimate the size of each metric.
	trialSamples = 8 << 20

	// maxStagedBytes is the largest budget for which a block stays on disk until it is known to fit. The files of larger
	// blocks go to Output.OnFile as they are completed, even if the attempt is then discarded.
	maxStagedBytes = 256 << 20
)

// PlanWithinBudget is like PlanDownsample, but omits metrics to aim for the day's budget, of which the coarser
// resolutions have already spent the given number of bytes. The result may be partial; see block.Manifest.Partial.
// It can still exceed the budget: essential metrics are always written, and a sharded block goes by estimates.
func PlanWithinBudget(b Block, res downsample.Resolution, spent int64) *Plan {
	p := PlanDownsample(b, res)
	p.write = func(ctx context.Context, out Output) (*block.Manifest, error) {
		if len(out.otherParts) > 0 { // All shards omit the same metrics.
			first := out.otherParts[0]
			return downsampleWithout(ctx, out, b, res, omission{metrics: first.Omitted, bytes: first.OmittedBytes})
		}
		return downsampleWithinBudget(ctx, out, b, res, spent)
	}
	return p
}

// downsampleWithinBudget writes the metrics that are estimated to fit, in order of priority. If an unsharded block
// turns out too large, it tries again with fewer.
func downsampleWithinBudget(
	ctx context.Context, out Output, b Block, res downsample.Resolution, spent int64,
) (*block.Manifest, error) {
	costs, err := estimateCosts(ctx, out, b, res)
	if err != nil {
		return nil, fmt.Errorf("estimate size: %w", err)
	}
	limit := budget(b.Manifest, costs, res) - spent
	essential := rank(costs, res)
	// Without any metrics, only the raw block's series table remains. Its size stands in for that of the new block's.
	seriesTableBytes := b.OnlyMetrics(nil).Bytes()
	n := affordable(costs, essential, limit-seriesTableBytes) // costs[:n] are written, and costs[n:] omitted.

	if b.NumShards() > 1 { // Shards that start together must agree, so they go by the estimates alone.
		return downsampleSubset(ctx, out, b, res, costs[n:])
	}

	for margin := int64(1); ; margin *= 2 {
		attempt := out
		mayBeDiscarded := n > essential
		staged := mayBeDiscarded && limit <= maxStagedBytes && out.OnFile != nil
		if staged {
			attempt.OnFile = nil
		}
		m, err := downsampleSubset(ctx, attempt, b, res, costs[n:])
		if err != nil {
			return nil, err
		}

		excess := StoredBytes(m) - limit
		accepted := excess <= 0 || n == essential
		if staged {
			if err := releaseStaged(out, m, accepted); err != nil {
				return m, err
			}
		}
		if accepted {
			return m, nil
		}

		// The estimates were too low. Cut the excess and 2% of the limit, times a growing margin that bounds the number
		// of attempts.
		cut := margin * (excess + limit/50)
		n = affordable(costs[:n], essential, totalBytes(costs[:n])-cut)
	}
}

// releaseStaged passes the files of m to out.OnFile if m is accepted, and deletes them otherwise.
func releaseStaged(out Output, m *block.Manifest, accepted bool) (err error) {
	for _, f := range m.AllFiles() {
		if accepted {
			err = out.OnFile(f)
		} else {
			err = os.Remove(filepath.Join(out.Dir, path.Base(f.Name)))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// StoredBytes returns what a block takes of the budget: its files other than projections, plus an allowance for its
// manifest and the manifest's backup. The backup is gzipped, and is assumed to take half the size.
func StoredBytes(m *block.Manifest) (bytes int64) {
	for _, f := range m.Files() {
		bytes += f.Bytes
	}
	data, _ := m.JSON() // An error would recur when the manifest is published.
	return bytes + int64(len(data))*3/2
}

// metricCost is what it takes to downsample a metric.
type metricCost struct {
	metric  string
	samples int64 // Raw samples.
	rows    int64 // Intervals with samples, summed over all series.
	bytes   int64
}

func (c metricCost) greatlyReduced(res downsample.Resolution) bool {
	return res == downsample.Coarsest() && c.samples >= largeReduction*c.rows
}

func totalBytes(costs []metricCost) (sum int64) {
	for _, c := range costs {
		sum += c.bytes
	}
	return sum
}

// budget returns the number of bytes that all downsampled blocks of a day may take together. It counts only the data
// pages of the raw block, because the rest is overhead that does not grow with the samples.
func budget(raw *block.Manifest, costs []metricCost, res downsample.Resolution) int64 {
	var pages, dense, all int64
	for _, f := range raw.Data {
		pages += f.Bytes - f.FooterBytes
	}
	for _, c := range costs {
		all += c.samples
		coveredMillis := c.rows * res.Width
		// coveredMillis/c.samples approximates the metric's scrape interval.
		if coveredMillis < c.samples*denseInterval {
			dense += c.samples
		}
	}
	if 2*dense >= all {
		return int64(denseBudget * float64(pages))
	}
	return int64(sparseBudget * float64(pages))
}

// rank sorts costs by priority: first the essential metrics, whose number it returns, and then the others by bytes per
// row that they save a scan.
func rank(costs []metricCost, res downsample.Resolution) (essential int) {
	price := func(c metricCost) float64 {
		if c.greatlyReduced(res) && c.samples >= essentialSamples {
			return -1 // Essential.
		}
		return float64(c.bytes) / float64(max(1, c.samples-c.rows))
	}
	slices.SortStableFunc(costs, func(a, b metricCost) int { return cmp.Compare(price(a), price(b)) })
	for essential < len(costs) && price(costs[essential]) < 0 {
		essential++
	}
	return essential
}

// affordable returns how many of the ranked metrics to write in limit bytes, which is at least essential.
func affordable(costs []metricCost, essential int, limit int64) (n int) {
	if totalBytes(costs) <= limit {
		return len(costs) // Only a complete block can replace raw samples, so even metrics that save nothing are useful.
	}
	for _, c := range costs {
		limit -= c.bytes
		savesLittle := c.samples < 2*c.rows
		if n >= essential && (limit < 0 || savesLittle) {
			break
		}
		n++
	}
	return n
}

// downsampleSubset is like downsampleWithout, but derives the names and the size of the omitted metrics from their
// costs.
func downsampleSubset(
	ctx context.Context, out Output, b Block, res downsample.Resolution, omitted []metricCost,
) (*block.Manifest, error) {
	var metrics []string
	var bytes int64
	if len(omitted) > 0 {
		bytes = 1 // A positive size marks the block as partial, even if no metric adds to it below.
	}
	for _, c := range omitted {
		metrics = append(metrics, c.metric)
		// Retention completes the block, so that raw samples can expire, only if that frees more than these bytes; see
		// retention.Rules.FullDownsampling. A greatly reduced metric is left out of the sum, because its size is mostly
		// overhead that the days of a monthly block share.
		if !c.greatlyReduced(res) {
			bytes += c.bytes
		}
	}
	slices.Sort(metrics)
	return downsampleWithout(ctx, out, b, res, omission{metrics: metrics, bytes: bytes})
}

// downsampleWithout writes a part that lacks some metrics. In a sharded block, Omitted lists them.
func downsampleWithout(
	ctx context.Context, out Output, b Block, res downsample.Resolution, omitted omission,
) (*block.Manifest, error) {
	m, err := planDownsample(b, res, omitted, nil).write(ctx, out)
	if err != nil {
		return m, err
	}
	if b.NumShards() > 1 { // The other shards must omit the same metrics. Plan.Join clears the list.
		m.Omitted = omitted.metrics
	}
	return m, nil
}

// estimateCosts downsamples evenly spaced series of each metric in the largest shard into a temporary directory, and
// extrapolates from the result. It uses all series of a small block.
func estimateCosts(ctx context.Context, out Output, b Block, res downsample.Resolution) (_ []metricCost, err error) {
	dir, err := os.MkdirTemp(out.Dir, "trial-*")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	shards := b.shards(encoding.AllSeries())
	largest := slices.MaxFunc(shards, func(a, b Block) int { return cmp.Compare(a.Samples, b.Samples) })
	shard := encoding.Shard{Index: uint32(slices.Index(shards, largest)), Count: uint32(len(shards))}
	skip := int(largest.Samples / trialSamples) // Series to skip after each one that is read.
	in := &trialInput{
		rawBlockInput: newRawBlockInput(b, shard, skip),
		width:         res.Width,
		metrics:       map[string]*trialMetric{},
	}
	for _, metric := range b.MetricNames() {
		in.metrics[metric] = &trialMetric{}
	}
	header := &block.Manifest{From: b.From, To: b.To, Resolution: res.Width}
	m, err := writeDownsampled(ctx, Output{Dir: dir, shard: shard}, in, header, downsampleOptions{})
	if err != nil {
		return nil, err
	}

	for _, f := range m.Data {
		if err := in.measure(filepath.Join(dir, path.Base(f.Name)), f); err != nil {
			return nil, err
		}
	}

	var costs []metricCost
	toBlock := float64(b.Samples) / float64(max(1, largest.Samples))
	for _, metric := range b.MetricNames() {
		t := in.metrics[metric]
		extrapolate := func(inTrial int64) int64 {
			inShard := inTrial * t.allSeries / max(1, t.series)
			return int64(toBlock * float64(inShard))
		}
		costs = append(costs, metricCost{
			metric:  metric,
			samples: extrapolate(t.samples),
			rows:    extrapolate(t.rows),
			bytes:   extrapolate(t.bytes),
		})
	}
	return costs, nil
}

// trialInput is the downsampleInput of estimateCosts. It counts the samples that it supplies.
type trialInput struct {
	*rawBlockInput
	width   int64 // Of the resolution, in milliseconds.
	metrics map[string]*trialMetric
}

type trialMetric struct {
	metricCost
	series    int64 // In the trial.
	allSeries int64 // In the shard that the trial reads.
}

// addSeries counts a series of n samples, and the intervals of the given width that they fall into.
func (t *trialMetric) addSeries(n int, time func(i int) int64, width int64) {
	t.series++
	t.samples += int64(n)
	var intervalEnd int64
	for i := range n {
		if i == 0 || time(i) > intervalEnd {
			t.rows++
			intervalEnd = downsample.IntervalEnd(time(i), width)
		}
	}
}

// writeTable writes nothing, because the trial's files are only measured.
func (in *trialInput) writeTable(context.Context, *writer) error { return nil }

func (in *trialInput) eachSeries(ctx context.Context, metric string, f samplesFunc) (bool, error) {
	t := in.metrics[metric]
	*t = trialMetric{} // A metric is read more than once.
	defer func() { t.allSeries = int64(in.numSeries) }()
	return in.rawBlockInput.eachSeries(ctx, metric, func(id encoding.ID, row uint32, s *downsample.Samples) error {
		t.addSeries(len(s.Times), func(i int) int64 { return s.Times[i] }, in.width)
		return f(id, row, s)
	})
}

func (in *trialInput) eachHistogram(ctx context.Context, metric string, f pointsFunc) error {
	t := in.metrics[metric]
	*t = trialMetric{}
	defer func() { t.allSeries = int64(in.numSeries) }()
	return in.rawBlockInput.eachHistogram(ctx, metric, func(id encoding.ID, row uint32, points []downsample.Point) error {
		t.addSeries(len(points), func(i int) int64 { return points[i].T }, in.width)
		return f(id, row, points)
	})
}

// measure divides the size of a file among its metrics.
func (in *trialInput) measure(name string, desc block.File) error {
	f, err := os.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()
	file, err := encoding.Open(f, desc.Bytes)
	if err != nil {
		return err
	}
	metrics := desc.Metrics.Names()
	for _, metric := range metrics {
		in.metrics[metric].bytes += file.SectionSize(metric) + desc.FooterBytes/int64(len(metrics))
	}
	return nil
}
