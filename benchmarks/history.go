package main

import (
	"context"
	"log/slog"
	"math"
	"path/filepath"
	"slices"
	"sort"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// historyMetric is the only metric of a data set with History.
const historyMetric = utilizationMetric

// loadHistory is dataset.loadDays for a data set with History. All binaries share the data: the harness writes whole
// days, and the first binary compacts them.
func (d *dataset) loadHistory(ctx context.Context, t *target) (l loaded, err error) {
	days := filepath.Join(d.dir, "blocks")
	samples, err := d.writeHistory(ctx, bucketDir(days))
	if err != nil {
		return l, err
	}
	l.dir = filepath.Join(d.dir, "compacted")
	err = loadOrCreate(filepath.Join(l.dir, "loaded.json"), &l, func() error {
		l.Samples = samples
		// The compactor combines each past month's 1h blocks into one, as it would have done in production.
		if err := compactAll(ctx, t, days); err != nil {
			return err
		}
		return copyData(l.dir, days)
	})
	return l, err
}

// writeLiveHistory is dataset.writeLive for a data set with History. It sends the scrapes of the run command, but half
// an hour of each series at once, so that its labels are encoded less often.
func (d *dataset) writeLiveHistory(ctx context.Context, s *store, tr block.TimeRange) (int, error) {
	const roundsPerRequest, nodesPerRequest = 60, 100
	l := &load{loadFlags: loadFlags{Interval: scrapeInterval}, start: tr.From, hostname: d.hostname}
	rounds := l.rounds(time.Duration(tr.To-tr.From) * time.Millisecond)
	for first := 0; first < rounds; first += roundsPerRequest {
		err := inParallel(ctx, (d.Nodes+nodesPerRequest-1)/nodesPerRequest, func(i int) error {
			enc := remotewrite.NewEncoder(s.protocol)
			for node := i * nodesPerRequest; node < min((i+1)*nodesPerRequest, d.Nodes); node++ {
				for replica := range haPair {
					l.encodeHistory(enc, node, replica, first, min(first+roundsPerRequest, rounds))
				}
			}
			_, err := s.write(ctx, enc.Snappy())
			return err
		})
		if err != nil {
			return 0, err
		}
	}
	return rounds * d.Nodes * gpusPerNode, nil // Counts one HA replica, and no stale markers.
}

// encodeHistory adds what an HA replica scrapes of historyMetric from a node in the rounds [first, end).
func (l *load) encodeHistory(enc *remotewrite.Encoder, node, replica, first, end int) {
	name := series.FromStrings(model.MetricNameLabel, historyMetric)
	podIn := func(round int) int { return podAt(node, l.roundStart(round)) }
	g := gpuLabels{hostname: l.hostname}
	for gpu := node * gpusPerNode; gpu < (node+1)*gpusPerNode; gpu++ {
		// Start with the pod of the previous round, whose stale marker may be due in the first one.
		for pod := podIn(first - 1); pod <= podIn(end-1); pod++ {
			g.set(gpu, pod, haPair[replica])
			enc.Series(g.with(nil, name))
			for round := first; round < end; round++ {
				t := l.scrapeTime(node, replica, round)
				switch pod {
				case podIn(round):
					enc.Sample(0, t, float64(noise(gpu, l.roundStart(round))))
				case podIn(round - 1):
					enc.Sample(0, t, math.Float64frombits(value.StaleNaN))
				}
			}
		}
	}
}

// noise returns a pseudorandom utilization from 0 to 100. Uncorrelated values are the slowest to decode.
func noise(gpu int, t int64) int64 { return mix(gpu, int(t)) % 101 }

// writeHistory uploads the whole days of a data set with History that a bucket directory lacks, and returns the number
// of samples in all days. An interrupted call can thus be resumed.
func (d *dataset) writeHistory(ctx context.Context, dir string) (int, error) {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return 0, err
	}
	written, err := listBlocks(ctx, dir)
	if err != nil {
		return 0, err
	}
	err = inParallel(ctx, d.Days, func(i int) error {
		day := d.day(d.Days - 1 - i)
		// writeDownsampled uploads the raw block last, so a day that has one is complete.
		if len(block.Overlapping(written.Raw, day.From, day.To)) > 0 {
			return nil
		}
		slog.Info("generating aggregates", "dataset", d.Name, "day", i+1, "days", d.Days)
		return writeDownsampled(ctx, bkt, day, downsample.Resolutions, newHistoryDay(d, day).shards(d.Nodes)...)
	})
	return d.Days * d.Nodes * gpusPerNode * int(dayLength/d.Interval), err
}

// writeDownsampled uploads a day whose raw samples have expired: a block at each resolution, and last an empty raw
// block. It uses the production writer without ever storing the raw samples, so the blocks have the format of this
// source tree, whichever binary is measured. Callers take the raw block as proof that the day is complete.
func writeDownsampled(
	ctx context.Context, bkt *bucket.Client, tr block.TimeRange, resolutions []downsample.Resolution,
	shards ...build.FloatSource,
) error {
	return withTempDir(func(dir string) error {
		// This stands in for the ID of the TSDB block that the samples came from. All blocks of the day name it as their
		// source.
		source := ulid.MustNew(uint64(tr.From), nil)
		cat := catalog.New(bkt)
		reason := catalog.Because(catalog.KindImport, "benchmark")
		for _, res := range resolutions {
			m, err := build.DownsampleFloats(ctx, dir, tr, source, res, shards...)
			if err != nil {
				return err
			}
			if _, err := cat.Upload(ctx, tenant.Default, dir, m, reason); err != nil {
				return err
			}
		}
		in := build.Input{From: tr.From, To: tr.To, Sources: []ulid.ULID{source}}
		expired, err := build.Write(ctx, build.Output{Dir: dir}, in)
		if err != nil {
			return err
		}
		// A filter without a selector marks all series as expired.
		_, err = cat.Upload(ctx, tenant.Default, dir, expired.Without(block.Filter{{Hidden: true}}), reason)
		return err
	})
}

// historyDay provides a day of the run command's fleet to build.DownsampleFloats. It computes samples on demand.
type historyDay struct {
	block.TimeRange
	interval int64           // in milliseconds
	series   []historySeries // sorted by ID
}

type historySeries struct {
	id       encoding.ID
	labels   labels.Labels
	gpu, pod int
}

func newHistoryDay(d *dataset, tr block.TimeRange) *historyDay {
	day := &historyDay{TimeRange: tr, interval: d.Interval.Milliseconds()}
	var (
		hasher  encoding.Hasher
		g       gpuLabels
		encoded series.LabelBytes
	)
	builder := labels.NewScratchBuilder(32)
	for gpu := range d.Nodes * gpusPerNode {
		node := gpu / gpusPerNode
		for pod := podAt(node, tr.From); pod <= podAt(node, tr.MaxTime()); pod++ {
			g.set(gpu, pod, "")
			encoded = g.with(encoded[:0], nil)
			ls := encoded.Labels(&builder)
			day.series = append(day.series, historySeries{id: hasher.ID(ls), labels: ls, gpu: gpu, pod: pod})
		}
	}
	slices.SortFunc(day.series, func(a, b historySeries) int { return a.id.Compare(b.id) })
	return day
}

func (day *historyDay) shards(nodes int) (shards []build.FloatSource) {
	for _, own := range splitShards(nodes, day.series, func(s historySeries) encoding.ID { return s.id }) {
		shards = append(shards, &historyDay{TimeRange: day.TimeRange, interval: day.interval, series: own})
	}
	return shards
}

// splitShards divides rows that are sorted by ID about as the compactor would if the nodes had all their metrics.
func splitShards[T any](nodes int, rows []T, id func(T) encoding.ID) (shards [][]T) {
	const maxNodes = 800
	count := uint32(1)
	for int(count)*maxNodes < nodes && count < encoding.MaxShards {
		count *= 2
	}
	for index := range count {
		shard := encoding.Shard{Index: index, Count: count}
		// Shards are consecutive ranges of IDs, so each takes a prefix of the remaining rows.
		n := sort.Search(len(rows), func(i int) bool { return !shard.Contains(id(rows[i])) })
		shards = append(shards, rows[:n])
		rows = rows[n:]
	}
	return shards
}

// LabelSets implements build.FloatSource.
func (day *historyDay) LabelSets() (ids []encoding.ID, sets []labels.Labels) {
	for _, s := range day.series {
		ids = append(ids, s.id)
		sets = append(sets, s.labels)
	}
	return ids, sets
}

// Metrics implements build.FloatSource.
func (day *historyDay) Metrics() []string { return []string{historyMetric} }

// EachSeries implements build.FloatSource. It scrapes each node shortly before the end of each interval, so that a
// query sees what it would with a real scrape interval.
func (day *historyDay) EachSeries(_ string, f func(encoding.ID, uint32, *downsample.Samples) error) error {
	var buf downsample.Samples
	for row, s := range day.series {
		buf = downsample.Samples{Times: buf.Times[:0], Values: buf.Values[:0]}
		node := s.gpu / gpusPerNode
		start := podStart(node, s.pod)
		end := podStart(node, s.pod+1)
		// day.interval may be far longer than scrapeInterval, to save time. A step at the end of an interval must still
		// find a sample at most scrapeInterval old. mix is a hash that spreads the nodes over that time.
		firstScrape := day.From + day.interval - 1 - mix(node)%scrapeInterval.Milliseconds()
		for t := firstScrape; t < day.To; t += day.interval {
			switch {
			case t < start: // The pod does not exist yet.
			case t < end:
				buf.Times = append(buf.Times, t)
				buf.Values = append(buf.Values, noise(s.gpu, t))
			case t < end+day.interval:
				buf.Times = append(buf.Times, t)
				buf.Values = append(buf.Values, downsample.StaleMarker)
			}
		}
		if len(buf.Times) == 0 {
			continue
		}
		if err := f(s.id, uint32(row), &buf); err != nil {
			return err
		}
	}
	return nil
}
