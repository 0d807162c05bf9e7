package client

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/config"
	"golang.org/x/time/rate"

	"github.com/varvedb/varve/admin/importer"
	"github.com/varvedb/varve/admin/importer/pull"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/secret"
)

type importCmd struct {
	Source        string            `arg:"" help:"URL of a Prometheus, Thanos, Mimir or VictoriaMetrics server; a directory of TSDB blocks; or the object store configuration file of a Thanos, Mimir or Cortex bucket."`
	Tenant        string            `placeholder:"NAME" help:"Tenant to import into. Defaults to tenant.default in --config.file, or else anonymous."`
	DefaultTenant string            `name:"tenant.default" default:"anonymous" hidden:""`
	FromTenant    string            `placeholder:"NAME" help:"Tenant to import from: the X-Scope-OrgID header for a URL, or the directory in a Mimir or Cortex bucket."`
	Label         map[string]string `mapsep:"none" placeholder:"NAME=VALUE" help:"Label to add to series that lack it. Prometheus does not store its external labels in blocks, so pass them here to make imported series match remote-written ones. Can be repeated."`
	DryRun        bool              `help:"Print what would be imported without writing anything."`

	GPU            bool             `name:"gpu" help:"Import only the metrics that the built-in GPU model and its alerts read. --match narrows them further."`
	Match          []string         `sep:"none" placeholder:"SELECTOR" help:"Series selector, such as '{job=\"dcgm\"}'. Can be repeated to import the series that match any selector. Defaults to all series."`
	Start          cliutil.TimeFlag `placeholder:"TIME" help:"Start of the time range, inclusive: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -90d. Defaults to the day before last month for a URL, and to the oldest of TSDB blocks. TSDB blocks are imported in whole UTC days."`
	End            cliutil.TimeFlag `placeholder:"TIME" help:"End of the time range, exclusive, in the same formats. Defaults to now."`
	FromTokenFile  string           `type:"path" placeholder:"FILE" group:"From a URL" help:"File that contains a bearer token for the source."`
	FromHTTPConfig string           `name:"from-http-config" type:"path" placeholder:"FILE" group:"From a URL" help:"YAML file with Prometheus' HTTP client settings for the source, such as basic_auth, oauth2, tls_config and http_headers."`
	Name           string           `placeholder:"NAME" group:"From a URL" help:"Name of this import. Only days that were imported under the same name are skipped. Choose a new one to read them again, or if the URL now leads to another server."`
	Load           int              `default:"50" placeholder:"PERCENT" group:"From a URL" help:"Share of the time in which the source works on a request. There is never more than one request at a time."`

	cli.OutOfRangeFlags
	cli.DedupFlags
	cli.RetentionFlags
	cli.StorageFlags
}

func (*importCmd) Help() string {
	return `Pass Varve's --config.file or storage flags to select the destination. ` +
		`Varve can keep running, and can receive
live samples meanwhile. Days that were already imported with the same options are skipped, so running an interrupted
import again resumes it.

Examples:

	varve import --gpu http://prometheus:9090
	varve import --start=-1y --match='{job="dcgm"}' http://victoria-metrics:8428
	varve import --tenant=team-a --from-tenant=team-a http://mimir:8080/prometheus
	varve import --label=cluster=eu-1 /var/lib/prometheus/data
	varve import --dry-run --start=-30d --gpu thanos-bucket.yaml`
}

func (c *importCmd) Run(e cli.Env) error {
	tenants, err := c.RetentionLimits(&c.DedupFlags)
	if err != nil {
		return err
	}
	if value, ok := c.Label[""]; ok {
		return fmt.Errorf("--label: expected NAME=VALUE, got %q", "="+value)
	}
	if err := c.CheckUser(); err != nil {
		return err
	}

	tenant := cmp.Or(c.Tenant, c.DefaultTenant)
	cfg := importer.Config{
		Tenant:         tenant,
		Labels:         c.Label,
		ReplicaLabels:  c.ReplicaLabelsOf(tenant),
		Retention:      tenants.Retention(tenant),
		Dir:            filepath.Join(c.StoragePath, "import"),
		Concurrency:    runtime.GOMAXPROCS(0),
		DryRun:         c.DryRun,
		Now:            e.Now,
		Out:            e.Stdout,
		Progress:       e.Stderr,
		KeepOutOfRange: c.KeepOutOfRange,
		// An import resumes only those with the same Name. Other credentials may select other data, so they count too.
		Name: fmt.Sprintln(c.Name, c.FromTokenFile, c.FromHTTPConfig),
	}
	if strings.Contains(c.Source, "://") {
		err = c.openServer(e, &cfg)
	} else {
		err = c.openBlocks(e, &cfg)
	}
	if err != nil {
		return err
	}

	if cfg.Bucket, err = c.OpenBucket(e.Ctx); err != nil {
		return err
	}
	destination := bucketEnv{Env: e, bucket: cfg.Bucket}
	if err := destination.requireLive(); err != nil { // Refuses to import into a backup.
		return err
	}
	cfg.Catalog = c.OpenCatalog(cfg.Bucket, e.Now)
	if !c.DryRun {
		defer warnOfRoot(e, cfg.Bucket)
	}
	if err := importer.Run(e.Ctx, cfg); err != nil {
		return err
	}
	if c.GPU && !c.DryRun {
		fmt.Fprintln(e.Stdout, "next: start Varve on the same storage, unless it is running. "+
			"After a minute or two, it computes the ledger of these days. "+
			`Then run "varve capacity" with a --range that has samples, such as 14d`)
	}
	return nil
}

// openBlocks makes a directory or a bucket of TSDB blocks the source in cfg.
func (c *importCmd) openBlocks(e cli.Env, cfg *importer.Config) (err error) {
	cfg.Source, err = importer.OpenSource(e.Ctx, c.Source, c.FromTenant)
	switch {
	case errors.Is(err, fs.ErrNotExist): // Do not quote what may be a URL with a password.
		return fmt.Errorf("open source: %w; a URL must start with http:// or https://", cli.WithoutPath(err))
	case err != nil:
		return err
	}
	if c.Start != "" || c.End != "" {
		if cfg.Range, err = c.timeRange(e.Now(), time.Unix(0, 0)); err != nil {
			return err
		}
	}
	if c.GPU || len(c.Match) > 0 {
		cfg.Selectors, err = c.selectors()
	}
	return err
}

// openServer makes a running server the source in cfg, and sets the time range to read from it.
func (c *importCmd) openServer(e cli.Env, cfg *importer.Config) error {
	address, err := secret.ParseURL(c.Source)
	if err != nil {
		return fmt.Errorf("source: %w", err)
	}
	if address.RawQuery != "" {
		return errors.New("the source must be a URL without parameters, such as http://prometheus:9090")
	}
	if c.Load < 1 || c.Load > 100 {
		return fmt.Errorf("--load must be between 1 and 100, got %d", c.Load)
	}
	// By default, cover last month in every time zone.
	year, month, _ := e.Now().UTC().Date()
	dayBeforeLastMonth := time.Date(year, month-1, 0, 0, 0, 0, 0, time.UTC) // Day 0 precedes the first.
	if cfg.Range, err = c.timeRange(e.Now(), dayBeforeLastMonth); err != nil {
		return err
	}
	selectors, err := c.selectors()
	if err != nil {
		return err
	}
	client, err := c.sourceClient()
	if err != nil {
		return err
	}

	sometimes := &rate.Sometimes{Interval: 30 * time.Second}
	statusLine := cliutil.NewProgress(e.Stderr, e.Now)
	cfg.Server, err = pull.Connect(e.Ctx, pull.Config{
		URL:       address,
		HTTP:      client,
		Tenant:    c.FromTenant,
		Selectors: selectors,
		Load:      float64(c.Load) / 100,
		Now:       time.Now,
		Sleep:     loop.Sleep,
		OnRetry: func(err error) {
			sometimes.Do(func() {
				statusLine.End()
				fmt.Fprintln(e.Stderr, "retrying, with smaller requests if necessary:", err)
			})
		},
	})
	if pull.IsDenied(err) {
		return fmt.Errorf("%w; see --from-token-file, --from-http-config and --from-tenant", err)
	}
	return err
}

// timeRange returns the range from --start to --end.
func (c *importCmd) timeRange(now, defaultStart time.Time) (block.TimeRange, error) {
	tr := block.TimeRange{
		From: c.Start.Millis(now, defaultStart.UnixMilli()),
		To:   min(c.End.Millis(now, now.UnixMilli()), now.UnixMilli()),
	}
	if tr.From < 0 || tr.From >= tr.To {
		return tr, fmt.Errorf("--start must be before --end and now, and not before 1970; got %s to %s",
			cliutil.Time(tr.From), cliutil.Time(tr.To))
	}
	return tr, nil
}

// selectors returns the series to import: those of any --match, which --gpu narrows to the inputs of the GPU model.
func (c *importCmd) selectors() (selectors []block.Selector, _ error) {
	texts := c.Match
	if len(texts) == 0 && !c.GPU {
		texts = []string{`{__name__=~".+"}`}
	}
	matches, err := promparser.Parser{}.ParseMetricSelectors(texts)
	if err != nil {
		return nil, fmt.Errorf("--match: %w", err)
	}
	var metrics block.Selector
	if c.GPU {
		if metrics, err = c.gpuMetrics(); err != nil {
			return nil, err
		}
	}
	if len(matches) == 0 {
		return []block.Selector{metrics}, nil
	}
	for _, m := range matches {
		selectors = append(selectors, slices.Concat(metrics, m))
	}
	return selectors, nil
}

// gpuMetrics selects the inputs of the GPU model under all of their names.
func (c *importCmd) gpuMetrics() (block.Selector, error) {
	model, err := modelWithAliases(c.MetricAliases)
	if err != nil {
		return nil, err
	}
	// Only the built-in model counts, without a tenant's rule groups or source files. The names are sorted, which
	// matters because the selector identifies the import when it is resumed.
	names := model.Spec(nil, nil).InputMetrics()
	return block.Selector(rules.Named(names...)), nil
}

// sourceClient ignores VARVE_TOKEN, which is not meant for another server.
func (c *importCmd) sourceClient() (_ *http.Client, err error) {
	cfg := &config.HTTPClientConfig{EnableHTTP2: true, ProxyConfig: config.ProxyConfig{ProxyFromEnvironment: true}}
	if c.FromHTTPConfig != "" {
		if cfg, err = secret.LoadHTTPConfig(c.FromHTTPConfig); err != nil {
			return nil, fmt.Errorf("--from-http-config: %w", err)
		}
	}
	if c.FromTokenFile != "" {
		cfg.Authorization = &config.Authorization{Type: "Bearer", CredentialsFile: c.FromTokenFile}
	}
	cfg.FollowRedirects = false // A redirect drops the body of a POST, and usually leads to a login page.
	return secret.NewClient(*cfg, "import")
}
