package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// corpusData describes a data set of the corpus benchmark. It is saved as dataset.json once the data is complete.
type corpusData struct {
	Name     string
	Ranges   []string      // names of the dashboard ranges that it serves
	Nodes    int           // simulated nodes of 8 GPUs
	Copies   int           // if above 1, the number of relabeled copies of each node
	Days     int           // whole days before the last, partial one
	RawDays  int           // the most recent of Days, which have raw samples; the others have 1h aggregates only
	Interval time.Duration // scrape interval of Days; the last day has scrapeInterval
	GPUOnly  bool          // only dcgm-exporter is scraped, and only for yearMetrics
	NoPeer   bool

	End     time.Time
	Samples int64 // of checkedMetric, after deduplication
}

// datasets returns the data sets to create if they do not exist.
func (f *corpusFlags) datasets() []corpusData {
	return []corpusData{
		{
			Name: "recent", Ranges: []string{rulesRange, "1h", "6h", refreshRange, "7d"}, Nodes: 48, Days: 8, RawDays: 8,
			Interval: scrapeInterval,
		},
		{Name: "month", Ranges: []string{"30d"}, Nodes: f.MonthNodes, Days: 31, RawDays: 31, Interval: scrapeInterval},
		{
			Name: "year", Ranges: []string{yearRange}, Nodes: 8, Copies: 16, Days: 365, RawDays: 7, Interval: f.YearInterval,
			GPUOnly: true, NoPeer: !f.YearPeer,
		},
	}
}

const (
	checkedMetric = "DCGM_FI_DEV_GPU_TEMP"
	replicaLabel  = "prometheus_replica"

	// scrapeInterval is also the setting from which Grafana derives $__rate_interval.
	scrapeInterval = 30 * time.Second

	// endOfData is the time of day at which the data ends. The amount of data in the head (1h to 3h) and in
	// uncompacted blocks (6h to 30h) is then near its daily average.
	endOfData = 17*time.Hour + 47*time.Minute
)

var (
	replicaNames = [...]string{"prometheus-k8s-0", "prometheus-k8s-1"}

	yearMetrics = []string{
		checkedMetric, "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_FB_FREE", "DCGM_FI_DEV_FB_USED",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "DCGM_FI_DEV_THERMAL_VIOLATION",
	}
	corpusGPUMetrics = append(slices.Clone(yearMetrics),
		"DCGM_FI_DEV_SM_CLOCK", "DCGM_FI_DEV_XID_ERRORS", "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE")

	// omittedMetrics are not read by any query, and would double the time to load the data.
	omittedMetrics = regexp.MustCompile(`^(scrape_|vllm:(request_(queue|inference|prefill|decode|prompt|generation)|` +
		`iteration|time_per_output_token_seconds_bucket))`)
)

func (d *corpusData) gpus() int { return 8 * d.Nodes * max(1, d.Copies) }

func (d *corpusData) today() int64 { return d.End.Truncate(dayLength).UnixMilli() }

func (d *corpusData) start() int64 { return d.today() - int64(d.Days)*dayLength.Milliseconds() }

// generate returns the samples that an HA replica scrapes in [from, to), without the replica label.
func (d *corpusData) generate(replica int, from, to int64) ([]memSeries, error) {
	interval := d.Interval
	if from >= d.today() {
		interval = scrapeInterval
	}
	fl, err := plainFleet(1, yearMetrics, interval, d.Nodes, 8)
	if err == nil && !d.GPUOnly {
		cfg := fl.Config()
		cfg.Metrics, cfg.VLLM, cfg.Kubelet, cfg.HostSeries = corpusGPUMetrics, true, true, 50
		fl, err = fleet.New(cfg)
	}
	if err != nil {
		return nil, err
	}
	c := collector{index: map[string]int{}, keep: func(name []byte) bool { return !omittedMetrics.Match(name) }}
	for i := range fl.Targets() {
		// Start early, so that series that end with the first scrape get their stale markers.
		for s := fl.NewScraper(&fl.Targets()[i], replica, from-2*interval.Milliseconds()); s.At() < to; {
			s.Scrape(&c)
		}
	}
	set := between(c.series, from, to)
	if d.Copies > 1 {
		return cloneSeries(set, d.Copies), nil
	}
	return withReplica(set, ""), nil
}

// between returns the parts of the series that lie in [from, to).
func between(set []memSeries, from, to int64) (parts []memSeries) {
	for _, s := range set {
		i, _ := slices.BinarySearch(s.Times, from)
		if j, _ := slices.BinarySearch(s.Times, to); i < j {
			parts = append(parts, memSeries{Labels: s.Labels, Times: s.Times[i:j], Values: s.Values[i:j]})
		}
	}
	return parts
}

// withReplica returns the series with their replica label set to name, or removed if name is empty.
func withReplica(set []memSeries, name string) []memSeries {
	set = slices.Clone(set)
	for i, s := range set {
		set[i].Labels = labels.NewBuilder(s.Labels).Set(replicaLabel, name).Labels()
	}
	return set
}

// open reads the description of the data set from dir, after creating the data if necessary.
func (d *corpusData) open(ctx context.Context, f corpusFlags, dir string, stderr io.Writer) error {
	path := filepath.Join(dir, "dataset.json")
	data, err := os.ReadFile(path)
	if err == nil {
		return json.Unmarshal(data, d)
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := errors.Join(os.MkdirAll(f.Dir, 0o777), os.Mkdir(dir, 0o777)); err != nil {
		return fmt.Errorf("create data set (remove the directory if an earlier run was interrupted): %w", err)
	}
	d.End = time.Now().UTC().Add(-endOfData).Truncate(dayLength).Add(endOfData)
	d.NoPeer = d.NoPeer || f.NoPeer
	if err := d.load(ctx, f, dir, stderr); err != nil {
		return fmt.Errorf("load data set %s: %w", d.Name, err)
	}
	data, _ = json.Marshal(d) // cannot fail
	return os.WriteFile(path, data, 0o666)
}

// load leaves Varve and the peer in the state of servers that have been running until d.End. The peer receives only the
// first HA replica, which is as much as its deduplication keeps.
func (d *corpusData) load(ctx context.Context, f corpusFlags, dir string, stderr io.Writer) (err error) {
	varveDir := filepath.Join(dir, "varve")
	var peer *instance
	if !d.NoPeer {
		if peer, err = d.startPeer(ctx, f, filepath.Join(dir, "peer")); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, peer.stop(5*time.Minute)) }()
	}
	if err := d.writeDays(ctx, varveDir, peer, stderr); err != nil {
		return err
	}
	// Only whole days are merged. Merging the last day too would make short queries decode long blocks.
	if err := mergePeer(ctx, f, peer); err != nil {
		return err
	}
	fmt.Fprintf(stderr, "%s: downsampling\n", d.Name)
	if err := d.compactAll(ctx, f, varveDir); err != nil {
		return err
	}
	fmt.Fprintf(stderr, "%s: writing the last day\n", d.Name)
	varve, err := d.startVarve(ctx, f, f.Bin["varve"], varveDir, "--ingester.maintenance-interval=200ms",
		"--ingester.visible-after=2s", "--bucket-store.sync-interval=500ms")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, varve.stop(5*time.Minute)) }()
	if err := d.writeToday(ctx, varve, peer); err != nil {
		return err
	}
	if err := d.waitUploaded(ctx, varve); err != nil {
		return err
	}
	if err := d.check(ctx, varve); err != nil || peer == nil {
		return err
	}
	return errors.Join(f.waitIdle(ctx, peer), d.check(ctx, peer))
}

// startVarve starts binary with its clock set to the end of the data, so that the data does not age between runs.
func (d *corpusData) startVarve(
	ctx context.Context, f corpusFlags, binary, dir string, args ...string,
) (*instance, error) {
	return startInDir(ctx, yearFlags{Target: f.Target, Bin: map[string]string{"varve": binary}, Dir: dir},
		append(args, fmt.Sprint("--clock-skew=", time.Until(d.End)))...)
}

func (d *corpusData) startPeer(ctx context.Context, f corpusFlags, dir string) (*instance, error) {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return nil, err
	}
	return startInDir(ctx, yearFlags{Target: f.Peer, Bin: f.Bin, Dir: dir}, "--retentionPeriod=10y",
		"--search.maxQueryDuration=10m", "--search.maxSamplesPerQuery=0", "--search.maxPointsSubqueryPerTimeseries=1000000",
		fmt.Sprint("--dedup.minScrapeInterval=", scrapeInterval))
}

// writeDays uploads the whole days as the compactor leaves them, deduplicated, and sends them to the peer, if any.
func (d *corpusData) writeDays(ctx context.Context, varveDir string, peer *instance, stderr io.Writer) error {
	bkt, err := bucket.OpenDir(filepath.Join(varveDir, "data", "bucket"))
	if err != nil {
		return err
	}
	var samples atomic.Int64
	err = inParallel(ctx, d.Days, func(i int) error {
		from := d.start() + int64(i)*dayLength.Milliseconds()
		tr, write := block.TimeRange{From: from, To: from + dayLength.Milliseconds()}, writeDownsampled
		if i >= d.Days-d.RawDays {
			write = writeRaw
		}
		set, err := d.generate(0, tr.From, tr.To)
		if err != nil {
			return err
		}
		samples.Add(countNonStale(set, checkedMetric))
		if i%max(1, d.Days/8) == 0 {
			fmt.Fprintf(stderr, "%s: writing day %d of %d\n", d.Name, i+1, d.Days)
		}
		return errors.Join(write(ctx, bkt, tr, set), sendSeries(ctx, peer, set))
	})
	d.Samples += samples.Load()
	return err
}

// compactAll runs Varve in dir until its compactor has downsampled the days, combined months and cleaned up.
func (d *corpusData) compactAll(ctx context.Context, f corpusFlags, dir string) (err error) {
	p, err := startInDir(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: dir}, "--compactor.interval=500ms",
		"--compactor.wait-period=1ms", "--compactor.deletion-delay=1ms",
		// Days that are sparse only to save time must be downsampled as dense ones would be.
		fmt.Sprint("--compactor.downsample-all=", d.Interval > scrapeInterval),
		// These bound the deletion delay from below.
		"--query.timeout=1ms", "--bucket-store.sync-interval=500ms", "--ingester.visible-after=2s")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute)) }()
	// A pass may leave work for the next, so wait until the bucket has not changed for longer than the deletion delay.
	const quietPasses = 4
	for passes, last, lastSize := 0, 0.0, int64(0); passes < quietPasses; {
		url := p.target.History.MetricsURL
		success, err := sumMetrics(ctx, url, []string{"varve_compactor_last_success_timestamp_seconds"})
		failures, err2 := sumMetrics(ctx, url, []string{"varve_compactor_failures_total"})
		if err := errors.Join(err, err2, sleep(ctx, 500*time.Millisecond)); err != nil {
			return err
		}
		if failures > 0 {
			return fmt.Errorf("compaction failed\n%s", p.tail())
		}
		if success > last {
			passes, last = passes+1, success
		}
		if size, _, err := diskUsage(p.target.History.Data, nil); err != nil || size != lastSize {
			passes, lastSize = 0, size // The walk fails if a file disappears.
		}
	}
	return nil
}

// writeToday sends the last day from both HA replicas.
func (d *corpusData) writeToday(ctx context.Context, varve, peer *instance) error {
	first, err := d.generate(0, d.today(), d.End.UnixMilli())
	second, err2 := d.generate(1, d.today(), d.End.UnixMilli())
	if err := errors.Join(err, err2); err != nil {
		return err
	}
	d.Samples += countNonStale(first, checkedMetric)
	both := slices.Concat(withReplica(first, replicaNames[0]), withReplica(second, replicaNames[1]))
	for from, step := d.today(), 30*time.Minute.Milliseconds(); from < d.End.UnixMilli(); from += step {
		err := errors.Join(sendSeries(ctx, varve, between(both, from, from+step)),
			sendSeries(ctx, peer, between(first, from, from+step)), flushPeer(ctx, peer))
		if err != nil {
			return err
		}
	}
	return nil
}

// flushPeer makes the peer, if any, write out its buffers, as it would have done in real time.
func flushPeer(ctx context.Context, peer *instance) error {
	if peer == nil {
		return nil
	}
	_, err := get(ctx, peer.target.QueryURL+"/internal/force_flush")
	return err
}

// mergePeer makes the peer, if any, merge all of its data.
func mergePeer(ctx context.Context, f corpusFlags, peer *instance) error {
	if err := flushPeer(ctx, peer); err != nil || peer == nil {
		return err
	}
	if _, err := get(ctx, peer.target.History.MergeURL); err != nil {
		return err
	}
	return f.waitIdle(ctx, peer)
}

func (f *corpusFlags) waitIdle(ctx context.Context, p *instance) error {
	_, err := p.waitIdle(ctx, historyFlags{IdlePeriod: f.IdlePeriod, SettleTimeout: 15 * time.Minute})
	return err
}

// sendSeries remote-writes the series to p, unless it is nil.
func sendSeries(ctx context.Context, p *instance, set []memSeries) error {
	if p == nil {
		return nil
	}
	s, enc := newSender(p.target.WriteURL, remotewrite.Protocol1, 1), remotewrite.NewEncoder(remotewrite.Protocol1)
	defer s.close()
	pending := 0
	for i, mem := range set {
		enc.Series(series.AppendLabels(nil, mem.Labels))
		for k, t := range mem.Times {
			enc.Sample(0, t, mem.Values[k])
		}
		if pending += len(mem.Times); pending >= 100_000 || i == len(set)-1 {
			if _, err := s.send(ctx, []request{{body: enc.Snappy(), samples: pending}}); err != nil {
				return fmt.Errorf("%s: %w", p.target.Name, err)
			}
			enc.Reset()
			pending = 0
		}
	}
	return nil
}

// waitUploaded waits until Varve has uploaded the last day's blocks, and deleted those past its local retention.
func (d *corpusData) waitUploaded(ctx context.Context, varve *instance) error {
	const wantUploaded, wantLocal = 8, 3 // at endOfData
	bkt, err := bucket.OpenDir(varve.target.History.Data)
	if err != nil {
		return err
	}
	for deadline := time.Now().Add(5 * time.Minute); time.Now().Before(deadline); {
		blocks, err := catalog.List(ctx, bkt, tenant.Default, nil)
		local, err2 := filepath.Glob(filepath.Join(varve.target.Data, "ingester", tenant.Default, "*", "meta.json"))
		blocks = slices.DeleteFunc(blocks, func(m *block.Manifest) bool { return m.From < d.today() })
		err = errors.Join(err, err2, sleep(ctx, 200*time.Millisecond))
		if err != nil || len(blocks) == wantUploaded && len(local) == wantLocal {
			return err
		}
	}
	return fmt.Errorf("timeout waiting for %d uploaded and %d local blocks\n%s", wantUploaded, wantLocal, varve.tail())
}

// check verifies that p has the samples, because missing data would make it look fast.
func (d *corpusData) check(ctx context.Context, p *instance) error {
	got, err := countSamples(ctx, http.DefaultClient, p.target, checkedMetric, d.start(), d.End.UnixMilli())
	// Deduplication takes a few samples from the second replica, or drops them where timestamps jitter.
	if err == nil && !within(got, float64(d.Samples), 1e-3) {
		err = fmt.Errorf("%s has %.0f of %d samples of %s", p.target.Name, got, d.Samples, checkedMetric)
	}
	return err
}

// copyData copies the data directory of a store from one instance directory to another. Objects in the bucket are
// immutable, so they are linked.
func copyData(to, from string) error {
	return fs.WalkDir(os.DirFS(from), "data", func(name string, e fs.DirEntry, err error) error {
		src, dst := filepath.Join(from, name), filepath.Join(to, name)
		switch {
		case err != nil:
			return err
		case e.IsDir():
			return os.MkdirAll(dst, 0o777)
		case strings.HasPrefix(name, "data/bucket/"):
			return os.Link(src, dst)
		}
		b, err := os.ReadFile(src)
		if err != nil {
			return err
		}
		return os.WriteFile(dst, b, 0o666)
	})
}
