package client

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"path/filepath"
	"strings"
	"time"

	"github.com/varvedb/varve/admin/exporter"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

type exportCmd struct {
	Output string `arg:"" type:"path" help:"Directory for TSDB blocks, or file for the other formats (- for standard output)."`
	OneTenantFlag
	Start      cliutil.TimeFlag `placeholder:"TIME" help:"Start of the time range, inclusive: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -7d. Defaults to the oldest sample."`
	End        cliutil.TimeFlag `placeholder:"TIME" help:"End of the time range, exclusive, in the same formats. Defaults to all uploaded samples."`
	Match      []string         `sep:"none" placeholder:"SELECTOR" help:"Series selector, such as '{cluster=\"eu-1\"}'. Can be repeated to export the series that match any selector."`
	Format     string           `enum:"auto,blocks,openmetrics,parquet,csv" default:"auto" help:"Output format. One of: ${enum}. The default writes blocks unless the output ends in .parquet or .csv. Parquet and CSV are flat tables with a column per label."`
	Resolution string           `enum:"raw,5m,1h" default:"raw" help:"Resolution of a Parquet or CSV table: a row per sample (raw), or per series and interval (5m or 1h)."`
	Dedup      bool             `default:"true" negatable:"" help:"Deduplicate HA replicas, as queries do. Use --no-dedup to export every replica."`

	cli.DedupFlags
	cli.StorageFlags
}

func (*exportCmd) Help() string {
	return `Pass the server's --config.file or storage flags to select the source. The server can keep running. Samples
that ingesters have not uploaded yet, about the last three hours, are not exported. Each TSDB block covers one UTC day,
and running the command again writes only the missing blocks.

Examples:

	varve export --start=-30d blocks/
	varve export --match=DCGM_FI_DEV_GPU_TEMP --format=openmetrics -
	varve export --match=DCGM_FI_DEV_GPU_UTIL --resolution=1h util.parquet`
}

func (c *exportCmd) Run(e cli.Env) error {
	if c.Format == "auto" {
		c.Format = strings.ToLower(strings.TrimPrefix(filepath.Ext(c.Output), "."))
		if tableFormats()[c.Format] == nil {
			c.Format = "blocks"
		}
	}
	cfg, err := c.config(time.Now())
	if err != nil {
		return err
	}
	if c.Output != "-" {
		// Refuse an output in a part of the data directory where Varve deletes unknown files.
		if err := c.CheckNotWiped(c.Output); err != nil {
			return err
		}
	}

	if cfg.Bucket, err = c.OpenBucket(e.Ctx); err != nil {
		return err
	}
	cfg.Catalog = c.OpenCatalog(cfg.Bucket, e.Now)
	if c.Tenant == "" {
		if err := c.resolveTenant(e.Ctx, cfg.Catalog); err != nil {
			return err
		}
	}
	cfg.Tenant = c.Tenant
	if c.Dedup {
		cfg.ReplicaLabels = c.ReplicaLabelsOf(c.Tenant)
	}

	cfg.Out = e.Stdout
	cfg.Progress = e.Stderr
	if c.Format == "blocks" {
		return exporter.Run(e.Ctx, cfg, exporter.NewTSDBTarget(c.Output))
	}
	return c.exportFileAndReport(e, cfg)
}

// exportFileAndReport holds the exporter's report back until the file is in place: if standard output is a closed pipe,
// printing ends the process.
func (c *exportCmd) exportFileAndReport(e cli.Env, cfg exporter.Config) error {
	var report bytes.Buffer
	out := e.Stdout
	if c.Output == "-" {
		out = e.Stderr
	}
	cfg.Out = &report
	err := c.exportFile(e, cfg)
	// Only an OpenMetrics export leaves a file in spite of corruption; see exportOpenMetrics.
	skippedCorruptBlocks := c.Format == "openmetrics" && series.KindOf(err) == series.Corrupt
	if err == nil || skippedCorruptBlocks {
		fmt.Fprint(out, report.String())
	}
	return err
}

func (c *exportCmd) exportFile(e cli.Env, cfg exporter.Config) error {
	if c.Format == "openmetrics" {
		return c.exportOpenMetrics(e, cfg)
	}
	table := exporter.Table{Format: tableFormats()[c.Format]}
	// "raw" matches none of these, and leaves the resolution at 0.
	for _, res := range downsample.Resolutions {
		if res.Name == c.Resolution {
			table.Resolution = res.Width
		}
	}
	return writeOutput(e.Stdout, c.Output, func(w io.Writer) error { return exporter.RunTable(e.Ctx, cfg, table, w) })
}

func tableFormats() map[string]exporter.Format {
	return map[string]exporter.Format{"parquet": exporter.Parquet, "csv": exporter.CSV}
}

// exportOpenMetrics ends the output with "# EOF" unless the export was aborted. Corrupt blocks do not abort it.
func (c *exportCmd) exportOpenMetrics(e cli.Env, cfg exporter.Config) error {
	var corruption error
	err := writeOutput(e.Stdout, c.Output, func(w io.Writer) error {
		target := exporter.NewOpenMetricsTarget(w)
		err := exporter.Run(e.Ctx, cfg, target)
		if err != nil && series.KindOf(err) != series.Corrupt {
			return err
		}
		corruption = err
		return target.Close()
	})
	return errors.Join(err, corruption)
}

func (c *exportCmd) config(now time.Time) (cfg exporter.Config, err error) {
	cfg = exporter.Config{Dir: filepath.Join(c.StoragePath, "export"), Now: time.Now}
	if c.Resolution != "raw" && tableFormats()[c.Format] == nil {
		return cfg, fmt.Errorf("--resolution=%s requires --format=parquet or --format=csv", c.Resolution)
	}
	cfg.From = c.Start.Millis(now, math.MinInt64)
	cfg.To = c.End.Millis(now, math.MaxInt64)
	if cfg.Match, err = (promparser.Parser{}).ParseMetricSelectors(c.Match); err != nil {
		return cfg, fmt.Errorf("--match: %w", err)
	}
	return cfg, nil
}
