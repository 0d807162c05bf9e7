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

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/exporter"
	"github.com/varvedb/varve/pkg/series"
)

type exportCmd struct {
	Output  string   `arg:"" type:"path" help:"Directory for TSDB blocks, or file for OpenMetrics text (- for standard output)."`
	Tenant  string   `required:"" placeholder:"NAME" help:"Tenant to export."`
	MinTime string   `placeholder:"TIME" help:"Start of the time range, inclusive: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -7d. Defaults to the oldest sample."`
	MaxTime string   `placeholder:"TIME" help:"End of the time range, exclusive, in the same formats. Defaults to all uploaded samples."`
	Match   []string `sep:"none" placeholder:"SELECTOR" help:"Series selector, such as '{cluster=\"eu-1\"}'. Can be repeated to export the series that match any selector."`
	Format  string   `enum:"blocks,openmetrics" default:"blocks" help:"Output format. One of: ${enum}."`
	Dedup   bool     `default:"true" negatable:"" help:"Deduplicate HA replicas, as queries do. Use --no-dedup to export every replica."`

	dedupFlags
	storageFlags
}

func (*exportCmd) Help() string {
	return `Pass the server's --config.file or storage flags to select the source. The server can keep running. Samples
that ingesters have not uploaded yet, about the last three hours, are not exported. Each TSDB block covers one UTC day,
and running the command again writes only the missing blocks.

Examples:

	varve export --tenant=anonymous --min-time=-30d blocks/
	varve export --tenant=anonymous --match=DCGM_FI_DEV_GPU_TEMP --format=openmetrics -`
}

func (c *exportCmd) Run(e env) error {
	cfg, err := c.config(time.Now())
	if err != nil {
		return err
	}
	if cfg.Bucket, err = c.openBucket(e.ctx); err != nil {
		return err
	}
	cfg.Out, cfg.Progress = e.stdout, e.stderr
	if c.Format == "blocks" {
		return exporter.Run(e.ctx, cfg, exporter.NewTSDBTarget(c.Output))
	}
	if c.Output == "-" {
		cfg.Out = e.stderr
		return exportOpenMetrics(e.ctx, cfg, e.stdout)
	}
	file, err := os.Create(c.Output)
	if err != nil {
		return err
	}
	return errors.Join(exportOpenMetrics(e.ctx, cfg, file), file.Close())
}

// exportOpenMetrics ends the output with "# EOF" unless the export was aborted. Corrupt blocks do not abort it.
func exportOpenMetrics(ctx context.Context, cfg exporter.Config, w io.Writer) error {
	target := exporter.NewOpenMetricsTarget(w)
	err := exporter.Run(ctx, cfg, target)
	if err == nil || series.KindOf(err) == series.Corrupt {
		err = errors.Join(err, target.Close())
	}
	return err
}

func (c *exportCmd) config(now time.Time) (cfg exporter.Config, err error) {
	cfg = exporter.Config{Tenant: c.Tenant, Dir: filepath.Join(c.StoragePath, "export"), Now: time.Now}
	if c.Dedup {
		cfg.ReplicaLabels = c.replicaLabels(c.Tenant)
	}
	if cfg.From, err = parseTime(c.MinTime, now, math.MinInt64); err != nil {
		return cfg, fmt.Errorf("--min-time: %w", err)
	}
	if cfg.To, err = parseTime(c.MaxTime, now, math.MaxInt64); err != nil {
		return cfg, fmt.Errorf("--max-time: %w", err)
	}
	if cfg.Match, err = parser.NewParser(parser.Options{}).ParseMetricSelectors(c.Match); err != nil {
		return cfg, fmt.Errorf("--match: %w", err)
	}
	return cfg, nil
}

// parseTime converts the value of a time flag to Unix ms. It returns fallback if text is empty.
func parseTime(text string, now time.Time, fallback int64) (int64, error) {
	if text == "" {
		return fallback, nil
	}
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
	return 0, fmt.Errorf("invalid time %q: expected a value such as 2026-12-20T14:00:00Z, 2026-12-20, 1797775200 or -7d",
		text)
}
