package main

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/simulator/fleet"
)

// The seed is the real part of the age command's bucket: a few minutes of four days, which Varve itself has received,
// modeled and compacted. Its manifests therefore have the format of that binary, which the harness need not know.

const (
	// seedBurst is the length of the samples at the end of each of the seed's ranges. Manifests do not grow with it, so
	// it only needs to fill a few 5m intervals.
	seedBurst = 10 * time.Minute

	// After rawRetention, a day loses the samples of its second HA replica, and the raw samples of expiringPrefix.
	rawRetention   = 30 * dayLength
	expiringPrefix = "container_network_"
	retentionFlag  = `--retention={__name__=~"` + expiringPrefix + `.+"} raw 30d, downsampled forever`
)

// present returns the time at which the history ends, and at which the stores' clocks start. It is fixed, so that a
// history can be kept, and so that the number of manifests in a range does not depend on the date.
func present() time.Time { return time.Date(2025, time.June, 20, 13, 30, 0, 0, time.UTC) }

// dayBefore returns a day before present, or today for 0.
func dayBefore(days int) block.TimeRange {
	return block.UTCDays.Day(present().AddDate(0, 0, -days).UnixMilli())
}

// seedRanges are the time ranges of the seed, one for each stage in the life of a block.
type seedRanges struct {
	old       block.TimeRange // A day that is past rawRetention, and part of a monthly block.
	yesterday block.TimeRange
	settled   block.TimeRange // Two hours of today that have disposable copies.
	newest    block.TimeRange // The last two hours that have been uploaded.
}

func newSeedRanges() seedRanges {
	newest := block.UTCDays.Base(present().Add(-ingesterBlockDuration).UnixMilli())
	return seedRanges{
		old: dayBefore(60), yesterday: dayBefore(1), settled: block.UTCDays.Base(newest.From - 1), newest: newest,
	}
}

// siteSize holds the flags that decide how large a manifest is.
type siteSize struct {
	Metrics int `default:"784" help:"Metric names that the site sends. The default is that of kube-prometheus."`
	Shards  int `default:"8" help:"Shards of each block."`
}

// seed describes a directory that holds the blocks of the seed, laid out as a bucket.
type seed struct {
	// LargeMetrics is what a manifest of a real site would have in that field, for each shard.
	LargeMetrics map[string]int64

	dir string
}

// openSeed returns the seed in dir, which the binary of t creates if necessary.
func openSeed(ctx context.Context, t *target, dir string, size siteSize) (*seed, error) {
	s := &seed{dir: dir}
	err := loadOrCreate(filepath.Join(dir, "seed.json"), s, func() error {
		slog.Info("generating the seed", "shards", size.Shards, "store", t.name)
		single, err := parseStore("varve,binary=" + t.Binary)
		if err != nil {
			return err
		}
		receive := func(st *store) error { return s.receive(ctx, st, size) }
		if err := withStore(ctx, single, []string{"--gpu.model=true"}, receive); err != nil {
			return err
		}
		// The sources of the blocks were created after this clock's time, so the compactor does not wait for more.
		args := []string{
			fmt.Sprint("--clock-skew=", time.Until(present())), retentionFlag,
			"--undo.window=1ms", fmt.Sprint("--compactor.min-shards=", size.Shards),
		}
		return compactAll(ctx, single, dir, append(args, t.loadArgs...)...)
	})
	return s, err
}

// receive sends the days to a new store, lets it compute their GPU model, and copies the uploaded blocks to s.dir.
func (s *seed) receive(ctx context.Context, st *store, size siteSize) error {
	site := plainFleet(1, scrapeInterval)
	site.Convention = fleet.Operator
	site.KubePrometheus = true
	site.Failures = 0

	ranges := newSeedRanges()
	sameMonth := block.UTCDays.Day(ranges.old.From - 1) // A monthly block needs two days.
	for _, tr := range []block.TimeRange{sameMonth, ranges.old, ranges.yesterday, ranges.settled, ranges.newest} {
		node, err := scrape(site, 0, tr.To-seedBurst.Milliseconds(), tr.To)
		if err != nil {
			return err
		}
		s.LargeMetrics = largeMetrics(node)
		if err := st.writeSeries(ctx, sampleOfSite(node, size)); err != nil {
			return err
		}
		if _, err := st.do(ctx, http.MethodPost, st.queryURL+"/ingester/flush", nil, nil); err != nil {
			return err
		}
	}
	// A backfill publishes its results as a correction does: in a block with a replacement.
	for _, day := range []block.TimeRange{ranges.old, ranges.yesterday} {
		backfill := exec.CommandContext(ctx, st.Binary, "rules", "backfill", "--gpu", "--url="+st.queryURL,
			"--start="+formatSeconds(day.From), "--end="+formatSeconds(day.To-time.Minute.Milliseconds()))
		if out, err := backfill.CombinedOutput(); err != nil {
			return fmt.Errorf("varve rules backfill: %w\n%s", err, out)
		}
	}
	if err := st.stop(); err != nil {
		return err
	}
	blocks := os.DirFS(filepath.Join(bucketDir(st.dir), block.RootPrefix))
	return os.CopyFS(filepath.Join(bucketDir(s.dir), block.RootPrefix), blocks)
}

// largeMetrics returns the samples in a day of those of a node's metrics that a manifest would list as large.
func largeMetrics(node []memSeries) map[string]int64 {
	const scrapes = int64(dayLength / scrapeInterval)
	samples := map[string]int64{}
	for _, s := range node {
		samples[s.Labels.Get(model.MetricNameLabel)] += scrapes
	}
	const largeShare = 256 // A metric is large if it has one in this many samples; see blocks/build.
	maps.DeleteFunc(samples, func(name string, n int64) bool {
		expires := strings.HasPrefix(name, expiringPrefix) // Most days lack such a metric.
		return expires || n < int64(len(node))*scrapes/largeShare
	})
	return samples
}

// sampleOfSite returns the least that gives a block the manifest of a whole site: one series of each metric, in each
// shard and from each HA replica.
func sampleOfSite(node []memSeries, size siteSize) (pair []memSeries) {
	var metrics []memSeries
	seen := map[string]bool{}
	for _, s := range node {
		if name := s.Labels.Get(model.MetricNameLabel); !seen[name] {
			seen[name] = true
			metrics = append(metrics, s)
		}
	}
	// A node has 416 names, with those of its GPUs first. Renamed copies stand in for those of the control plane.
	for i := 0; len(metrics) < size.Metrics; i++ {
		name := metrics[i].Labels.Get(model.MetricNameLabel) + "_2"
		metrics = append(metrics, withLabel(metrics[i:i+1], model.MetricNameLabel, name)...)
	}

	var set []memSeries
	for _, s := range metrics[:size.Metrics] {
		set = append(set, cloneIntoShards(s, size.Shards)...)
	}
	for _, replica := range haPair {
		pair = append(pair, withLabel(set, fleet.ReplicaLabel, replica)...)
	}
	return pair
}

// cloneIntoShards returns a copy of s for each shard, as other nodes would send it.
func cloneIntoShards(s memSeries, shards int) (clones []memSeries) {
	var hasher encoding.Hasher
	filled := map[uint32]bool{}
	// Every scraped series has an instance label, so its clones reach all shards.
	for i := 0; len(filled) < shards; i++ {
		clone := memSeries{Labels: cloneLabels(s.Labels, i), Times: s.Times, Values: s.Values}
		if shard := hasher.ID(clone.Labels).ShardIndex(uint32(shards)); !filled[shard] {
			filled[shard] = true
			clones = append(clones, clone)
		}
	}
	return clones
}
