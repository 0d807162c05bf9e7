// Package realdata provides real telemetry for tests and benchmarks. README.md gives the sources and licenses.
package realdata

import (
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/zstd"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
)

//go:embed data
var files embed.FS

// Series holds the float samples of one series. Times are ascending Unix milliseconds.
type Series struct {
	Labels labels.Labels
	Times  []int64
	Values []float64
}

// Dataset is one of the embedded files, or is derived from one.
type Dataset struct {
	Name string

	file       string
	transforms []func([]Series) []Series
}

// Datasets returns all datasets.
func Datasets() []Dataset {
	dataset := func(name, file string, transforms ...func([]Series) []Series) Dataset {
		return Dataset{Name: name, file: file, transforms: transforms}
	}
	byTarget := func(ls labels.Labels) string { return ls.Get("instance") }
	return []Dataset{
		// A100 DCGM, 10 min apart.
		dataset("dcgm-10m", "gwdg-gpu", densestWindow),
		// The same values 15 s apart.
		dataset("dcgm-15s", "gwdg-gpu", densestWindow, every15s),
		// The same with ±2 ms of jitter per scrape.
		dataset("dcgm-jitter", "gwdg-gpu", densestWindow, every15s, jitter(byTarget)),
		// The same with ±2 ms of jitter per sample.
		dataset("dcgm-series-jitter", "gwdg-gpu", densestWindow, every15s, jitter(labels.Labels.String)),
		// A100 DCGM, 10 min apart, 4 GPUs on most days.
		dataset("dcgm-sparse", "gwdg-gpu"),
		// HPC nodes, 60 s apart.
		dataset("hpc", "emmy"),
		// node-exporter on a GPU server, 10 min apart.
		dataset("node-10m", "gwdg-node", nodeWindow),
		// The same values 15 s apart.
		dataset("node-15s", "gwdg-node", nodeWindow, every15s),
		// node-exporter on a small virtual machine, 15 s apart.
		dataset("node-exporter", "node-exporter"),
		// The same with ±2 ms of jitter per scrape.
		dataset("node-exporter-jitter", "node-exporter", jitter(byTarget)),
	}
}

// Load returns the series of the named dataset. The result is the same on every call.
func Load(name string) ([]Series, error) {
	all := Datasets()
	i := slices.IndexFunc(all, func(d Dataset) bool { return d.Name == name })
	if i < 0 {
		return nil, fmt.Errorf("unknown dataset %q", name)
	}
	series, err := readFile(all[i].file)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", all[i].file, err)
	}
	for _, transform := range all[i].transforms {
		series = transform(series)
	}
	return series, nil
}

func readFile(name string) (series []Series, err error) {
	data, err := files.ReadFile("data/" + name + ".tsv.zst")
	if err != nil {
		return nil, err
	}
	if data, err = zstd.DecodeTo(nil, data); err != nil {
		return nil, err
	}
	for line := range strings.Lines(string(data)) {
		s, err := parseLine(strings.TrimSuffix(line, "\n"))
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", len(series)+1, err)
		}
		series = append(series, s)
	}
	return series, nil
}

// parseLine parses three tab-separated fields: the labels as JSON, the timestamps, each relative to the previous one,
// and the values. For example, the timestamps "1000,15,15" stand for 1000, 1015 and 1030.
func parseLine(line string) (s Series, err error) {
	fields := strings.Split(line, "\t")
	if len(fields) != 3 || strings.Count(fields[1], ",") != strings.Count(fields[2], ",") {
		return s, errors.New("want labels, timestamps and as many values")
	}
	var pairs map[string]string
	if err := json.Unmarshal([]byte(fields[0]), &pairs); err != nil {
		return s, err
	}
	s.Labels = labels.FromMap(pairs)
	values := strings.Split(fields[2], ",")
	t := int64(0)
	for i, text := range strings.Split(fields[1], ",") {
		delta, deltaErr := strconv.ParseInt(text, 10, 64)
		v, valueErr := strconv.ParseFloat(values[i], 64)
		if err := errors.Join(deltaErr, valueErr); err != nil {
			return s, err
		}
		t += delta
		s.Times = append(s.Times, t)
		s.Values = append(s.Values, v)
	}
	return s, nil
}

// densestWindow keeps the ten days of gwdg-gpu that have the most GPUs: 20.
func densestWindow(series []Series) []Series { return tenDays(series, 2025, time.March, 14) }

// nodeWindow keeps the ten days for which gwdg-node has all metrics.
func nodeWindow(series []Series) []Series { return tenDays(series, 2025, time.June, 26) }

func tenDays(series []Series, year int, month time.Month, day int) []Series {
	from := time.Date(year, month, day, 0, 0, 0, 0, time.UTC)
	return Between(series, from.UnixMilli(), from.AddDate(0, 0, 10).UnixMilli())
}

// Between returns the samples in [from, to), omitting series that have none. The result shares memory with series.
func Between(series []Series, from, to int64) (out []Series) {
	for _, s := range series {
		i, _ := slices.BinarySearch(s.Times, from)
		j, _ := slices.BinarySearch(s.Times, to)
		if i < j {
			out = append(out, Series{Labels: s.Labels, Times: s.Times[i:j], Values: s.Values[i:j]})
		}
	}
	return out
}

// Bounds returns the first and last timestamp of all series, and the number of samples.
// Each series must have a sample.
func Bounds(series []Series) (first, last int64, samples int) {
	first = math.MaxInt64
	last = math.MinInt64
	for _, s := range series {
		first = min(first, s.Times[0])
		last = max(last, s.Times[len(s.Times)-1])
		samples += len(s.Times)
	}
	return first, last, samples
}

// every15s moves samples that are 10 minutes apart to 15 seconds apart. They start one interval after the original
// midnight, so that jitter cannot move a sample to the previous day.
func every15s(series []Series) []Series {
	const oldInterval, newInterval = 600_000, 15_000 // milliseconds
	first, _, _ := Bounds(series)
	for _, s := range series {
		for i, t := range s.Times {
			s.Times[i] = first + newInterval + (t-first)/(oldInterval/newInterval)
		}
	}
	return series
}

// jitter moves timestamps by up to 2 ms in either direction. Series with the same key get the same timestamps.
func jitter(key func(labels.Labels) string) func([]Series) []Series {
	return func(series []Series) []Series {
		for _, s := range series {
			seed := xxhash.Sum64String(key(s.Labels))
			for i, t := range s.Times {
				s.Times[i] += int64(rand.NewPCG(seed, uint64(t)).Uint64()%5) - 2
			}
		}
		return series
	}
}

// WriteBlock writes all series to one TSDB block under dir, and returns the block's directory.
func WriteBlock(ctx context.Context, dir string, series []Series) (_ string, err error) {
	first, last, _ := Bounds(series)
	// The head rejects samples that are more than half of the block size older than its newest.
	w, err := tsdb.NewBlockWriter(slog.New(slog.DiscardHandler), dir, 2*(last-first+1))
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, w.Close()) }()
	for _, s := range series {
		app := w.Appender(ctx)
		ref := storage.SeriesRef(0)
		for i, t := range s.Times {
			if ref, err = app.Append(ref, s.Labels, t, s.Values[i]); err != nil {
				return "", errors.Join(fmt.Errorf("append %s at %d: %w", s.Labels, t, err), app.Rollback())
			}
		}
		if err := app.Commit(); err != nil {
			return "", err
		}
	}
	id, err := w.Flush(ctx)
	return filepath.Join(dir, id.String()), err
}
