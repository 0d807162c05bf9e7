package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

type sizeFlags struct {
	Varve      string            `name:"varve" default:"benchmarks/targets/varve.yaml" help:"Varve's target file. Empty to skip it."`
	Peer       string            `name:"peer" default:"benchmarks/targets/victoria-metrics.yaml" help:"The peer's target file. Empty to skip it."`
	Bin        map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Datasets   []string          `name:"datasets" help:"Datasets to load; see benchmarks/realdata. Defaults to all."`
	Parallel   int               `name:"parallel" default:"4" help:"Datasets to load at once. Each target mostly waits."`
	IdlePeriod time.Duration     `name:"idle-period" default:"12s" help:"How long a target must be idle to count as finished."`
	WorkDir    string            `name:"work-dir" help:"Directory for target data. Defaults to the system temporary directory."`
	Out        string            `name:"out" help:"Markdown output file."`
}

// storedSizes holds the bytes that one dataset takes in each store.
type storedSizes struct {
	realdata.Dataset
	samples int

	byResolution map[time.Duration]int64 // Varve's blocks, including their manifests; raw is 0.
	bucket       int64                   // All of Varve's objects.

	peerSamples, peerIndex int64
}

// size loads real data into Varve and a peer, and reports the bytes per sample after compaction.
func size(ctx context.Context, f sizeFlags, stdout io.Writer) error {
	var results []*storedSizes
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(max(1, f.Parallel))
	for _, d := range realdata.Datasets() {
		if len(f.Datasets) == 0 || slices.Contains(f.Datasets, d.Name) {
			r := &storedSizes{Dataset: d}
			results = append(results, r)
			g.Go(func() error { return r.measure(ctx, f) })
		}
	}
	if err := g.Wait(); err != nil {
		return err
	}
	if len(results) < len(f.Datasets) {
		return fmt.Errorf("--datasets %q has an unknown or repeated name", f.Datasets)
	}
	table := sizeTable(results)
	if f.Out != "" {
		if err := os.WriteFile(f.Out, []byte(table), 0o666); err != nil {
			return fmt.Errorf("write table: %w", err)
		}
	}
	_, err := io.WriteString(stdout, table)
	return err
}

func (r *storedSizes) measure(ctx context.Context, f sizeFlags) error {
	data, err := realdata.Load(r.Name)
	if err != nil {
		return err
	}
	_, _, r.samples = realdata.Bounds(data)
	if f.Varve != "" {
		err = withCompacted(ctx, f, f.Varve, data, func(t *target) error { return r.measureBucket(t.History.Data) })
	}
	if f.Peer != "" && err == nil {
		err = withCompacted(ctx, f, f.Peer, data, func(t *target) error { return r.measurePeer(ctx, t, data) })
	}
	if err != nil {
		return fmt.Errorf("dataset %s: %w", r.Name, err)
	}
	return nil
}

// withCompacted starts a target, writes data to it, and calls measure once it has compacted everything.
func withCompacted(
	ctx context.Context, f sizeFlags, path string, data []realdata.Series, measure func(*target) error,
) (err error) {
	flags := historyFlags{Bin: f.Bin, WorkDir: f.WorkDir, IdlePeriod: f.IdlePeriod, SettleTimeout: 15 * time.Minute}
	p, err := startInstance(ctx, flags, path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute), os.RemoveAll(p.dir)) }()
	s := newSender(p.target.WriteURL, remotewrite.Protocol1, 1)
	defer s.close()
	if _, err := s.send(ctx, encodeRealData(data)); err != nil {
		return err
	}
	if err := p.compact(ctx, flags); err != nil {
		return err
	}
	return measure(p.target)
}

// encodeRealData returns remote write requests in time order, each covering 30 minutes.
func encodeRealData(data []realdata.Series) (requests []request) {
	const step = 30 * 60 * 1000
	enc := remotewrite.NewEncoder(remotewrite.Protocol1)
	first, last, _ := realdata.Bounds(data)
	for from := first; from <= last; from += step {
		var r request
		for _, s := range realdata.Between(data, from, from+step) {
			enc.Series(series.AppendLabels(nil, s.Labels))
			for i, t := range s.Times {
				enc.Sample(0, t, s.Values[i])
			}
			r.samples += len(s.Times)
		}
		if r.samples > 0 {
			r.body = bytes.Clone(enc.Snappy())
			requests = append(requests, r)
			enc.Reset()
		}
	}
	return requests
}

// measureBucket attributes the objects of Varve's filesystem bucket to resolutions.
func (r *storedSizes) measureBucket(dir string) error {
	var manifests []string
	sizes := map[string]int64{}
	err := filepath.WalkDir(filepath.Join(dir, block.RootPrefix), func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		info, err := e.Info()
		if err != nil {
			return err
		}
		if _, ok := block.ParsePeriod(path); ok {
			manifests = append(manifests, path)
		}
		sizes[strings.TrimSuffix(e.Name(), ".gz")] += info.Size() // A manifest's backup counts toward the manifest.
		r.bucket += info.Size()
		return nil
	})
	if err != nil {
		return err
	}
	r.byResolution = map[time.Duration]int64{}
	days, bytesOf := map[int64][]*block.Manifest{}, map[*block.Manifest]int64{}
	for _, path := range manifests {
		m := &block.Manifest{}
		data, err := os.ReadFile(path)
		if err == nil {
			err = json.Unmarshal(data, m)
		}
		if err != nil {
			return fmt.Errorf("read manifest %s: %w", path, err)
		}
		days[m.Resolution] = append(days[m.Resolution], m.SplitDays()...)
		bytesOf[m] = m.Bytes() + sizes[filepath.Base(path)]
	}
	stored := int64(0)
	for resolution, blocks := range days {
		for _, m := range catalog.Live(blocks) {
			r.byResolution[time.Duration(resolution)*time.Millisecond] += bytesOf[m.WholeBlock()]
			delete(bytesOf, m.WholeBlock())
			if resolution == 0 {
				stored += m.Samples
			}
		}
	}
	for _, superseded := range bytesOf { // These blocks only await the deletion delay.
		r.bucket -= superseded
	}
	if stored != int64(r.samples) {
		return fmt.Errorf("raw blocks hold %d samples, want %d; consider raising --idle-period", stored, r.samples)
	}
	return nil
}

func (r *storedSizes) measurePeer(ctx context.Context, t *target, data []realdata.Series) (err error) {
	dir := cmp.Or(t.History.Data, t.Data)
	if _, r.peerSamples, err = diskUsage(dir, t.History.SampleDirs); err != nil {
		return err
	}
	if _, r.peerIndex, err = diskUsage(dir, t.History.IndexDirs); err != nil {
		return err
	}
	first, last, _ := realdata.Bounds(data)
	stored, seen := 0.0, map[string]bool{}
	for _, s := range data {
		if name := s.Labels.Get(model.MetricNameLabel); !seen[name] {
			n, err := countSamples(ctx, http.DefaultClient, t, name, first, last)
			if err != nil {
				return err
			}
			stored, seen[name] = stored+n, true
		}
	}
	if stored != float64(r.samples) {
		return fmt.Errorf("%s holds %.0f samples, want %d", t.Name, stored, r.samples)
	}
	return nil
}

func sizeTable(results []*storedSizes) string {
	var b strings.Builder
	b.WriteString("| Dataset | Description | Samples | Raw | 5m | 1h | Bucket | Peer | Peer without index |" +
		" Raw / peer |\n")
	b.WriteString("| --- | --- |" + strings.Repeat(" ---: |", 8) + "\n")
	for _, r := range results {
		fmt.Fprintf(&b, "| `%s` | %s | %d |", r.Name, r.Description, r.samples)
		raw, peer := r.byResolution[0], r.peerSamples+r.peerIndex
		for _, n := range []int64{
			raw, r.byResolution[5*time.Minute], r.byResolution[time.Hour], r.bucket, peer, r.peerSamples,
		} {
			fmt.Fprintf(&b, " %.3f |", float64(n)/float64(r.samples))
		}
		if raw > 0 && peer > 0 {
			fmt.Fprintf(&b, " %.2f", float64(raw)/float64(peer))
		}
		b.WriteString(" |\n")
	}
	return b.String()
}
