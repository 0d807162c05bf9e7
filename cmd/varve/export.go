package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/alecthomas/kong"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/exporter"
	"github.com/varvedb/varve/pkg/series"
)

// exportFlags are those of varve export. The bucket is given as for a server.
type exportFlags struct {
	Target string   `arg:"" name:"target" type:"path" help:"A folder for blocks, or a file for text. - is the standard output."`
	Tenant string   `name:"tenant" required:"" placeholder:"NAME" help:"Tenant whose samples are exported."`
	From   string   `name:"from" placeholder:"TIME" help:"Time of the first samples: as RFC 3339, a date, Unix seconds, or how long ago, such as -7d. By default that of the oldest."`
	To     string   `name:"to" placeholder:"TIME" help:"Time before which the last samples are. By default that of the newest."`
	Match  []string `name:"match" sep:"none" placeholder:"SELECTOR" help:"Only series that a selector of PromQL matches, such as '{cluster=\"eu-1\"}'. May be given several times; series then match one of them."`
	Format string   `name:"format" enum:"blocks,openmetrics" default:"blocks" help:"What is written: ${enum}."`
	Dedup  bool     `name:"dedup" default:"true" negatable:"" help:"Make one series of HA twins, as queries show them. --no-dedup exports them as they were sent."`

	twinFlags
	places
}

const aboutExport = `Writes what a tenant has in the bucket as blocks of Prometheus, one for each day (UTC), or as
OpenMetrics text.

The bucket is that of the server with the same flags or --config.file, which may run meanwhile. What ingesters have not
uploaded yet is left out: the last three hours or so. The same command again makes only the blocks that are missing.`

// runExport is varve export.
func runExport(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	var f exportFlags
	_, _, err := parseInto(&f, args, stdout, stderr, kong.Name("varve export"), kong.Description(aboutExport))
	if errors.Is(err, errHelp) {
		return nil
	}
	if err != nil {
		return err
	}
	cfg, err := f.config(time.Now())
	if err != nil {
		return err
	}
	if cfg.Bucket, err = openBucket(ctx, &f.places); err != nil {
		return err
	}
	cfg.Out, cfg.Progress = stdout, stderr
	if f.Format == "blocks" {
		return exporter.Run(ctx, cfg, exporter.NewTSDBTarget(f.Target))
	}
	if f.Target == "-" {
		cfg.Out = stderr
		return exportText(ctx, cfg, stdout)
	}
	file, err := os.Create(f.Target)
	if err != nil {
		return err
	}
	return errors.Join(exportText(ctx, cfg, file), file.Close())
}

// exportText ends the text if all days are through, those included that could not be read.
func exportText(ctx context.Context, cfg exporter.Config, w io.Writer) error {
	text := exporter.NewOpenMetricsTarget(w)
	err := exporter.Run(ctx, cfg, text)
	if err == nil || series.KindOf(err) == series.Corrupt {
		err = errors.Join(err, text.Close())
	}
	return err
}

func (f *exportFlags) config(now time.Time) (cfg exporter.Config, err error) {
	cfg = exporter.Config{
		Tenant: f.Tenant, From: math.MinInt64, To: math.MaxInt64, Dir: filepath.Join(f.Storage.Path, "export"), Now: time.Now,
	}
	if f.Dedup {
		cfg.ReplicaLabels = f.replicaLabelsOf(f.Tenant)
	}
	if f.From != "" {
		if cfg.From, err = parseTime(f.From, now); err != nil {
			return cfg, fmt.Errorf("--from: %w", err)
		}
	}
	if f.To != "" {
		if cfg.To, err = parseTime(f.To, now); err != nil {
			return cfg, fmt.Errorf("--to: %w", err)
		}
	}
	if cfg.Match, err = parser.NewParser(parser.Options{}).ParseMetricSelectors(f.Match); err != nil {
		return cfg, fmt.Errorf("--match: %w", err)
	}
	return cfg, nil
}

// parseTime reads a time as people give it, and returns it in Unix ms.
func parseTime(text string, now time.Time) (int64, error) {
	for _, layout := range []string{time.RFC3339, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return t.UnixMilli(), nil
		}
	}
	if ago, ok := strings.CutPrefix(text, "-"); ok {
		if d, err := model.ParseDuration(ago); err == nil {
			return now.Add(-time.Duration(d)).UnixMilli(), nil
		}
	}
	if seconds, err := strconv.ParseFloat(text, 64); err == nil && math.Abs(seconds) < 1e12 {
		return int64(math.Round(seconds * 1000)), nil
	}
	return 0, fmt.Errorf("%q is no time such as 2026-12-20T14:00:00Z, 2026-12-20, 1797775200 or -7d", text)
}
