package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/fleet"
)

// dataset is the data of a fleet for the corpus. Its directory holds this description, the whole days as TSDB blocks,
// and a subdirectory for each binary that has loaded the data.
type dataset struct {
	Name     string
	Ranges   []string      // names of the dashboard ranges that it serves
	Nodes    int           // simulated nodes
	Copies   int           // if above 1, the number of relabeled copies of each node
	Days     int           // whole days before the last, incomplete one
	RawDays  int           // if positive, Varve's retention of raw samples; older days have only aggregates
	Interval time.Duration // scrape interval of Days; the last day has scrapeInterval
	GPUOnly  bool          // only dcgm-exporter is scraped, and only for yearMetrics
	History  bool          // the fleet is that of the run command, and has only historyMetric
	Pods     bool          // the fleet is that of the run command, and has the samples of scrapePods

	End     time.Time
	Samples int // of the checked metric in the TSDB blocks

	dir      string
	hostname hostnameSpelling // of the samples that a data set with History sends by remote write
}

// loaded describes a store that holds a data set. It is saved in the store's directory once that is complete.
type loaded struct {
	Samples int // of the checked metric, after deduplication

	// These describe the whole days. Only Varve has a separate compaction, and resolutions.
	WriteCPU, CompactCPU time.Duration
	Bytes                int64
	BytesByResolution    map[time.Duration]int64

	dir string
}

// endOfData is the time of day at which the data ends. The amount of data in the head (1h to 3h) and in uncompacted
// blocks (6h to 30h) is then near its daily average.
const endOfData = 17*time.Hour + 47*time.Minute

var (
	yearMetrics = []string{
		checkedMetric, "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_FB_FREE", "DCGM_FI_DEV_FB_USED",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", "DCGM_FI_DEV_THERMAL_VIOLATION",
	}
	corpusGPUMetrics = append(slices.Clone(yearMetrics),
		"DCGM_FI_DEV_SM_CLOCK", "DCGM_FI_DEV_XID_ERRORS", "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE")
)

func (d *dataset) String() string {
	return fmt.Sprintf("%d GPUs scraped every %s for %d days, and then until %s",
		gpusPerNode*d.Nodes*max(1, d.Copies), d.Interval, d.Days, d.End.Format(time.RFC3339))
}

// hasRunFleet reports whether the data set has the fleet of the run command, instead of the simulator's.
func (d *dataset) hasRunFleet() bool { return d.History || d.Pods }

// checkedMetric returns the metric whose samples are counted to check a store.
func (d *dataset) checkedMetric() string {
	if d.hasRunFleet() {
		return utilizationMetric
	}
	return checkedMetric
}

// day returns the time range of the ith day. The last, incomplete one has the index d.Days.
func (d *dataset) day(i int) block.TimeRange {
	from := d.End.Truncate(dayLength).AddDate(0, 0, i-d.Days)
	return block.TimeRange{From: from.UnixMilli(), To: min(from.Add(dayLength).UnixMilli(), d.End.UnixMilli())}
}

// parts divides tr into the ranges whose samples are generated at once. A day of Pods would take too much memory.
func (d *dataset) parts(tr block.TimeRange) (parts []block.TimeRange) {
	length := dayLength.Milliseconds()
	if d.Pods {
		length = ingesterBlockDuration.Milliseconds()
	}
	for from := tr.From; from < tr.To; from += length {
		parts = append(parts, block.TimeRange{From: from, To: min(from+length, tr.To)})
	}
	return parts
}

// generate returns the samples that an HA replica scrapes in tr, without the replica label.
func (d *dataset) generate(replica int, tr block.TimeRange) ([]memSeries, error) {
	if d.Pods {
		return d.scrapePods(replica, tr), nil
	}
	cfg := plainFleet(d.Nodes, d.Interval)
	if tr.From >= d.day(d.Days).From {
		cfg.ScrapeInterval = scrapeInterval
	}
	cfg.Profile = fleet.Extended
	cfg.Metrics = yearMetrics
	if !d.GPUOnly {
		cfg.Metrics = corpusGPUMetrics
		cfg.VLLM = true
		cfg.Kubelet = true
		cfg.HostSeries = 50
	}
	set, err := scrape(cfg, replica, tr.From, tr.To)
	if err != nil {
		return nil, err
	}
	set = withLabel(set, fleet.ReplicaLabel, "")
	if d.Copies <= 1 {
		return set, nil
	}
	var clones []memSeries
	for i := range d.Copies {
		clones = append(clones, cloneSeries(set, i)...)
	}
	return clones, nil
}

// writeDays calls write with the samples of each part of the whole days, and returns their number for the checked
// metric.
func (d *dataset) writeDays(ctx context.Context, write func([]memSeries) error) (int, error) {
	var samples atomic.Int64
	parts := d.parts(block.TimeRange{From: d.day(0).From, To: d.day(d.Days).From})
	err := inParallel(ctx, len(parts), func(i int) error {
		if i%max(1, len(parts)/8) == 0 {
			slog.Info("generating samples", "dataset", d.Name, "part", i+1, "parts", len(parts))
		}
		set, err := d.generate(0, parts[i])
		if err != nil {
			return err
		}
		samples.Add(int64(samplesOf(d.checkedMetric(), set)))
		return write(set)
	})
	return int(samples.Load()), err
}

// loadOrCreate reads the JSON file at path into v. If there is none, it calls create to fill the file's directory and
// v, and then writes the file. It refuses to use a directory that an interrupted run, or anyone else, has left.
func loadOrCreate(path string, v any, create func() error) error {
	saved, err := os.ReadFile(path)
	if err == nil {
		return json.Unmarshal(saved, v)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	if err := os.Mkdir(filepath.Dir(path), 0o777); err != nil {
		return fmt.Errorf("%w; remove it if an earlier run was interrupted", err)
	}
	if err := create(); err != nil {
		return errors.Join(err, os.RemoveAll(filepath.Dir(path)))
	}
	data, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return os.WriteFile(path, data, 0o666)
}

// open replaces d with the data set of that name under root, which it creates if necessary.
func (d *dataset) open(ctx context.Context, root string) error {
	d.dir = filepath.Join(root, d.Name)
	return loadOrCreate(filepath.Join(d.dir, "dataset.json"), d, func() (err error) {
		// End is the last time at which the UTC clock showed endOfData.
		d.End = time.Now().UTC().Add(-endOfData).Truncate(dayLength).Add(endOfData)
		if d.History {
			return nil
		}
		d.Samples, err = d.writeDays(ctx, func(set []memSeries) error {
			_, err := realdata.WriteBlock(ctx, filepath.Join(d.dir, "tsdb"), set)
			return err
		})
		return err
	})
}

// load returns a store with the whole days and, if withToday is set, in the state of one that has been running until
// d.End. Each binary writes its own, so builds with different formats can be compared. The exception is a data set with
// History; see loadHistory.
func (d *dataset) load(ctx context.Context, t *target, withToday bool) (l loaded, err error) {
	if t.Kind == varveKind {
		// Load with a single process and default flags, because all targets with this binary share the directory.
		single, err := parseStore("varve,binary=" + t.Binary)
		if err != nil {
			return l, err
		}
		single.name = t.name
		single.loadArgs = t.loadArgs
		t = single
	}
	days, err := d.loadDays(ctx, t)
	if err != nil || !withToday {
		return days, err
	}
	l = days
	l.dir += "-today"
	err = loadOrCreate(filepath.Join(l.dir, "loaded.json"), &l, func() error {
		slog.Info("sending the last day", "dataset", d.Name, "store", t.name)
		if err := copyData(l.dir, days.dir); err != nil {
			return err
		}
		return d.writeLastDay(ctx, t, &l)
	})
	return l, err
}

// loadDays returns a store with only the whole days.
func (d *dataset) loadDays(ctx context.Context, t *target) (l loaded, err error) {
	switch {
	case d.History && t.Kind != varveKind:
		return l, errors.New("only Varve can load aggregates")
	case d.History:
		return d.loadHistory(ctx, t)
	}
	// The binary's path is absolute: /usr/bin/varve gets the directory usr-bin-varve.
	name := t.Binary[1:] + strings.Join(t.loadArgs, "")
	l.dir = filepath.Join(d.dir, strings.ReplaceAll(name, "/", "-"))
	err = loadOrCreate(filepath.Join(l.dir, "loaded.json"), &l, func() error {
		slog.Info("loading", "dataset", d.Name, "store", t.name)
		if t.Kind != varveKind {
			return d.loadVictoriaMetrics(ctx, t, &l)
		}
		return d.importDays(ctx, t, &l)
	})
	return l, err
}

// startAt starts a store in dir. Varve's clock is set to now, so that the data does not age between runs. Its
// compactor works off what it finds at startup, and then sleeps for the rest of the run.
func (d *dataset) startAt(ctx context.Context, t *target, dir string, now time.Time, args ...string) (*store, error) {
	if t.Kind == varveKind {
		args = append(args, "--compactor.interval=24h", fmt.Sprint("--clock-skew=", time.Until(now)))
		args = append(args, d.retention()...)
	} else {
		args = append(args, fmt.Sprint("--dedup.minScrapeInterval=", scrapeInterval))
	}
	return startStore(ctx, t, dir, args...)
}

// retention returns Varve's flags for RawDays.
func (d *dataset) retention() []string {
	if d.RawDays == 0 {
		return nil
	}
	return []string{fmt.Sprintf("--retention={} raw %dd, downsampled forever", d.RawDays)}
}

// importDays puts the whole days into Varve's bucket as the compactor leaves them: deduplicated and downsampled.
func (d *dataset) importDays(ctx context.Context, t *target, l *loaded) error {
	cmd := exec.CommandContext(ctx, t.Binary, "import", "--tenant="+tenant.Default,
		"--storage.path="+filepath.Join(l.dir, "data"), filepath.Join(d.dir, "tsdb"))
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("varve import: %w\n%s", err, out)
	}
	l.Samples = d.Samples
	l.WriteCPU = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()

	slog.Info("compacting", "dataset", d.Name, "store", t.name)
	u, err := measureCompactAll(ctx, t, l.dir, append(d.retention(), t.loadArgs...)...)
	if err != nil {
		return err
	}
	l.CompactCPU = u.cpu

	root := filepath.Join(bucketDir(l.dir), block.RootPrefix)
	l.BytesByResolution = map[time.Duration]int64{}
	for width, parts := range resolutionPaths {
		if l.BytesByResolution[width], err = diskUsage(root, parts...); err != nil {
			return err
		}
	}
	l.Bytes, err = diskUsage(root)
	return err
}

// writeLastDay sends the last day to a store. It waits until Varve has uploaded its blocks, and deleted those that are
// past their local retention.
func (d *dataset) writeLastDay(ctx context.Context, t *target, l *loaded) error {
	now := d.End
	var args []string
	if t.Kind == varveKind {
		args = fastUploadArgs()
	}
	if t.Kind == varveKind && d.Pods {
		// The clock of the queries starts before d.End. By then, the ingester must consider its uploads visible.
		now = d.End.Truncate(time.Hour)
		args = append(args, "--limits.creation-grace-period=1h")
	}
	s, err := d.startAt(ctx, t, l.dir, now, args...)
	if err != nil {
		return err
	}
	defer s.kill()
	samples, err := d.writeLive(ctx, s, d.day(d.Days))
	if err != nil {
		return err
	}
	l.Samples += samples
	if t.Kind != varveKind {
		return errors.Join(s.waitIdle(ctx, 6*time.Second), s.stop())
	}
	const wantUploaded = 8 // The 2h blocks from midnight to 16:00, the last boundary before endOfData.
	if err := s.waitShipped(ctx, wantUploaded); err != nil {
		return err
	}
	return s.stop()
}

// fastUploadArgs returns the flags that make Varve upload blocks, and delete the local ones, within seconds.
func fastUploadArgs() []string {
	return []string{
		"--ingester.maintenance-interval=200ms", "--ingester.visible-after=2s", "--bucket-store.sync-interval=500ms",
	}
}

// waitShipped waits until Varve has uploaded a number of blocks, and keeps only those of the last six hours.
func (s *store) waitShipped(ctx context.Context, wantUploaded int) error {
	// At endOfData, the default local retention of 6h keeps the blocks that end at 12:00, 14:00 and 16:00.
	const maxLocal = 3 // There may be fewer, because the clock runs on while a large fleet is sent.
	ctx, cancel := context.WithTimeout(ctx, processTimeout)
	defer cancel()
	err := poll(ctx, 200*time.Millisecond, func() (bool, error) {
		uploaded, err := s.metric(ctx, "varve_ingester_shipper_uploads_total")
		if err != nil {
			return false, err
		}
		local, err := filepath.Glob(filepath.Join(s.dataDir(), "ingester", tenant.Default, "*", "meta.json"))
		return uploaded == float64(wantUploaded) && len(local) <= maxLocal, err
	})
	if err != nil {
		return fmt.Errorf("wait for %d uploaded and at most %d local blocks: %w", wantUploaded, maxLocal, err)
	}
	return nil
}

// writeLive sends the samples in tr as Prometheus would, and returns their number for the checked metric.
func (d *dataset) writeLive(ctx context.Context, s *store, tr block.TimeRange) (total int, _ error) {
	if d.History {
		return d.writeLiveHistory(ctx, s, tr)
	}
	for _, part := range d.parts(tr) {
		samples, err := d.writeLivePart(ctx, s, part)
		if err != nil {
			return 0, err
		}
		total += samples
	}
	return total, nil
}

// writeLivePart is writeLive for one of dataset.parts. Varve receives an HA pair, and VictoriaMetrics only the first
// replica, which is as much as its deduplication keeps.
func (d *dataset) writeLivePart(ctx context.Context, s *store, tr block.TimeRange) (int, error) {
	first, err := d.generate(0, tr)
	if err != nil {
		return 0, err
	}
	samples := samplesOf(d.checkedMetric(), first)
	if s.Kind != varveKind {
		return samples, s.replay(ctx, first, s.flush)
	}
	second, err := d.generate(1, tr)
	if err != nil {
		return 0, err
	}
	pair := slices.Concat(
		withLabel(first, fleet.ReplicaLabel, haPair[0]), withLabel(second, fleet.ReplicaLabel, haPair[1]))
	return samples, s.replay(ctx, pair, nil)
}

// loadVictoriaMetrics sends the whole days to VictoriaMetrics by remote write, and merges them. The last day is never
// merged, because short queries would then decode long blocks.
func (d *dataset) loadVictoriaMetrics(ctx context.Context, t *target, l *loaded) error {
	s, err := d.startAt(ctx, t, l.dir, d.End)
	if err != nil {
		return err
	}
	defer s.kill()
	l.Samples, err = d.writeDays(ctx, func(set []memSeries) error { return s.writeSeries(ctx, set) })
	if err != nil {
		return err
	}
	if err := s.merge(ctx); err != nil {
		return err
	}
	u, err := s.usage()
	if err != nil {
		return err
	}
	l.WriteCPU = u.cpu
	if err := s.stop(); err != nil {
		return err
	}
	l.Bytes, err = diskUsage(s.dataDir(), "/small/", "/big/", "/indexdb/")
	return err
}

// check verifies that s serves the samples that were loaded.
func (d *dataset) check(ctx context.Context, s *store, l loaded) error {
	metric := d.checkedMetric()
	got, err := s.countSamples(ctx, metric, d.day(0).From, d.End.UnixMilli())
	if err != nil {
		return fmt.Errorf("check the data in %s: %w", l.dir, err)
	}
	// Deduplication takes a few samples from the second replica, or drops them where timestamps jitter.
	if !within(float64(got), float64(l.Samples), 1e-3) {
		return fmt.Errorf("check the data in %s: the store has %d of %d samples of %s", l.dir, got, l.Samples, metric)
	}
	return nil
}

// copyData copies the data directory of a store to the directory of another. Objects in the bucket are
// immutable, so they are linked.
func copyData(to, from string) error {
	return fs.WalkDir(os.DirFS(from), "data", func(name string, e fs.DirEntry, err error) error {
		src := filepath.Join(from, name)
		dst := filepath.Join(to, name)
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
