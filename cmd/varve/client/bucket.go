package client

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

type bucketCmd struct {
	Ls    bucketLsCmd    `cmd:"" help:"List tenants, or the blocks of one tenant."`
	Files bucketFilesCmd `cmd:"" help:"List the Parquet files that hold each sample once, for other readers."`

	Inspect bucketInspectCmd `cmd:"" help:"Show storage usage by metric."`
	Verify  bucketVerifyCmd  `cmd:"" help:"Check the catalog, and that all of its blocks are present and intact."`
	Check   bucketCheckCmd   `cmd:"" help:"Test whether an object store is fit for Varve. The bucket may be empty, and stays as it is."`

	Backup bucketBackupCmd `cmd:"" help:"Make an incremental backup of all uploaded samples and stored rule groups."`

	Backups bucketBackupsCmd `cmd:"" help:"List the backups at a destination."`
	Restore bucketRestoreCmd `cmd:"" help:"Add what the bucket lacks of a backup, and keep newer data."`
	Rebuild bucketRebuildCmd `cmd:"" help:"Repair the catalog from the objects that remain, and accept the loss of the others."`
	Log     bucketLogCmd     `cmd:"" help:"Show what has changed, when, why and by whom, and what can still be undone."`

	Undo bucketUndoCmd `cmd:"" help:"Bring back what an operation has removed, and keep everything written since."`

	Erase        bucketEraseCmd        `cmd:"" help:"End the undo window of an operation, so that the compactor removes its data for good."`
	DeleteTenant bucketDeleteTenantCmd `cmd:"" help:"Delete all series and rule groups of a tenant. It can be undone."`

	RetentionPreview bucketRetentionCmd `cmd:"" help:"Show what has expired under --retention and --limits.file, or else the rules recorded in the bucket, and when it will be deleted."`

	formatFlag
	cli.DedupFlags
	cli.RetentionFlags
	cli.StorageFlags
}

func (*bucketCmd) Help() string {
	return `Pass the server's --config.file or storage flags to select the
bucket. The server can keep running.

Examples:

	varve bucket ls --tenant=anonymous
	varve bucket inspect --resolution=1h --top=10
	varve bucket retention-preview --retention='{} raw 90d, downsampled 5y'`
}

// bucketEnv holds the open bucket and the other state that the bucket subcommands share.
type bucketEnv struct {
	cli.Env
	flags    *bucketCmd
	bucket   *bucket.Client
	catalog  *catalog.Catalog
	reader   *scan.Reader
	progress *cliutil.Progress
}

// run opens the bucket and calls f.
func (c *bucketCmd) run(e cli.Env, f func(*bucketEnv) error) error {
	// OpenBucket would create the directory, and a mistyped path would then verify successfully.
	if _, err := os.Stat(filepath.Join(c.StoragePath, "bucket")); err != nil && c.ObjstoreConfigFile == "" {
		return fmt.Errorf("no bucket found in --storage.path: %w", err)
	}
	bkt, err := c.OpenBucket(e.Ctx)
	if err != nil {
		return err
	}
	return c.runOn(e, bkt, f)
}

func (c *bucketCmd) runOn(e cli.Env, bkt *bucket.Client, f func(*bucketEnv) error) error {
	progress := cliutil.NewProgress(e.Stderr, time.Now)
	defer progress.End()
	const cacheBytes = 64 << 20
	return f(&bucketEnv{
		Env:      e,
		flags:    c,
		bucket:   bkt,
		reader:   scan.NewReader(rangecache.Uncached(bkt), cacheBytes, nil),
		catalog:  c.OpenCatalog(bkt, e.Now),
		progress: progress,
	})
}

var errNoBlocks = errors.New("has no blocks")

// load returns a tenant's inventory. If the tenant has no blocks, it returns errNoBlocks with the empty inventory.
func (e *bucketEnv) load(name string) (*inventory.Inventory, error) {
	if err := tenant.Validate(name); err != nil {
		return nil, err
	}
	inv, err := inventory.Load(e.Ctx, e.catalog, name, nil)
	if err != nil {
		return inv, err
	}
	if len(inv.Manifests) == 0 {
		return inv, series.Errorf(series.Invalid, `tenant %s %w; run "varve bucket ls" to list tenants`, name, errNoBlocks)
	}
	return inv, nil
}

// allTenants is the value of a --tenant that was omitted.
const allTenants = ""

// tenants returns the named tenant, or every tenant for allTenants.
func (e *bucketEnv) tenants(name string) ([]string, error) {
	if name != allTenants {
		return []string{name}, nil
	}
	return e.catalog.Tenants(e.Ctx)
}

func (e *bucketEnv) showProgress(done, total int, unit string) {
	e.progress.Show(fmt.Sprintf("%d of %d %s%s", done, total, unit, e.progress.ETA(int64(done), int64(total))))
}

// notef prints a line to standard error, where it must not run into the line of progress.
func (e *bucketEnv) notef(format string, args ...any) {
	e.progress.End()
	fmt.Fprintf(e.Stderr, format+"\n", args...)
}

func printRows[R any](e *bucketEnv, rows []R) error {
	e.progress.End()
	return cliutil.List(e.Stdout, e.flags.wantsJSON(), rows)
}

type bucketLsCmd struct {
	Tenant string `placeholder:"NAME" help:"List the blocks of this tenant."`
}

func (c *bucketLsCmd) Run(e cli.Env, parent *bucketCmd) error { return parent.run(e, c.list) }

func (c *bucketLsCmd) list(e *bucketEnv) error {
	if c.Tenant != "" {
		inv, err := e.load(c.Tenant)
		if err != nil {
			return err
		}
		return printRows(e, inv.Blocks(e.flags.ReplicaLabelsOf(c.Tenant)))
	}

	tenants, err := e.catalog.Tenants(e.Ctx)
	if err != nil {
		return err
	}
	var rows []inventory.Tenant
	for i, name := range tenants {
		e.showProgress(i, len(tenants), "tenants")
		inv, err := inventory.Load(e.Ctx, e.catalog, name, nil)
		if err != nil {
			return err
		}
		// LastSeen is the version that Load has just read. A deleted tenant is gone once only its commits remain.
		if !e.catalog.LastSeen(name).Gone() {
			rows = append(rows, inv.Summary())
		}
	}
	return printRows(e, rows)
}

type bucketInspectCmd struct {
	OneTenantFlag
	Time       cliutil.TimeFlag `placeholder:"TIME" help:"Inspect the UTC day that contains this time, such as 2026-12-20 or -7d. Defaults to the latest day, or to all days if --metric is set."`
	Resolution string           `enum:"raw,5m,1h" default:"raw" help:"Resolution to inspect. One of: ${enum}."`
	Metric     string           `placeholder:"NAME" help:"Show only this metric."`
	Top        int              `default:"30" help:"Number of metrics to show, largest first. 0 for all."`
}

func (c *bucketInspectCmd) Run(e cli.Env, parent *bucketCmd) error {
	return c.run(e, parent, c.inspect)
}

func (c *bucketInspectCmd) inspect(e *bucketEnv) error {
	inv, err := e.load(c.Tenant)
	if err != nil {
		return err
	}

	periods := c.selectPeriods(inv.Periods(c.Resolution), e.Now())
	var rows []inventory.Usage
	for i, period := range periods {
		e.showProgress(i, len(periods), "days")
		usage, err := inv.Usage(e.Ctx, e.reader, c.Resolution, period, c.Metric)
		if err != nil {
			return err
		}
		rows = append(rows, usage...)
	}
	if c.Metric == "" && c.Top > 0 {
		rows = rows[:min(c.Top, len(rows))]
	}

	if len(rows) == 0 {
		e.notef("no matching data at resolution %s; run \"varve bucket ls\" to list blocks", c.Resolution)
	}
	if c.Resolution == inventory.Raw {
		return printRows(e, rows)
	}
	// AggregateUsage has the same fields under other column titles.
	aggregates := make([]inventory.AggregateUsage, len(rows))
	for i, u := range rows {
		aggregates[i] = inventory.AggregateUsage(u)
	}
	return printRows(e, aggregates)
}

// selectPeriods returns the days (2026-12-20) and months (2026-12) among periods that --time and --metric select.
func (c *bucketInspectCmd) selectPeriods(periods []string, now time.Time) []string {
	switch {
	case c.Time != "":
		day := time.UnixMilli(c.Time.Millis(now, 0)).UTC().Format(time.DateOnly)
		return slices.DeleteFunc(periods, func(period string) bool { return !strings.HasPrefix(day, period) })
	case c.Metric == "" && len(periods) > 0:
		return periods[len(periods)-1:]
	}
	return periods
}

type bucketRetentionCmd struct {
	Tenant string `placeholder:"NAME" help:"Show only this tenant."`
}

func (c *bucketRetentionCmd) Run(e cli.Env, parent *bucketCmd) error { return parent.run(e, c.preview) }

func (c *bucketRetentionCmd) preview(e *bucketEnv) error {
	configured, err := e.flags.RetentionLimits(&e.flags.DedupFlags)
	if err != nil {
		return err
	}
	tenants, err := e.tenants(c.Tenant)
	if err != nil {
		return err
	}

	rows := []inventory.Expiry{}
	numRules := 0
	useRecordedRules := len(e.flags.Retention) == 0 && e.flags.LimitsFile == ""
	for i, name := range tenants {
		e.showProgress(i, len(tenants), "tenants")
		tenantRules := configured.Retention(name)
		if useRecordedRules {
			if tenantRules, err = e.recordedRules(name); err != nil {
				return err
			}
		}
		numRules += len(tenantRules)
		expired, err := e.expired(name, tenantRules)
		if errors.Is(err, errNoBlocks) && c.Tenant == allTenants {
			continue // Only a name that the user has typed can be a mistake.
		}
		if err != nil {
			return err
		}
		rows = append(rows, expired...)
	}

	for _, name := range slices.Sorted(maps.Keys(configured.Tenants)) {
		if c.Tenant == "" && !slices.Contains(tenants, name) {
			e.notef("warning: the limits file refers to tenant %s, which has no blocks", name)
		}
	}
	e.notef("preview only: nothing was deleted")
	if len(rows) == 0 && !e.flags.wantsJSON() {
		_, err := fmt.Fprintf(e.Stdout, "no data has expired under %s\n", cliutil.Plural(numRules, "rule"))
		return err
	}
	return printRows(e, rows)
}

// recordedRules returns and prints the rules that a compactor last recorded for a tenant.
func (e *bucketEnv) recordedRules(name string) (retention.Rules, error) {
	if err := tenant.Validate(name); err != nil {
		return nil, err
	}
	v, err := e.catalog.Read(e.Ctx, name)
	if err != nil {
		return nil, err
	}
	rules, err := retention.Parse(v.Retention())
	if err != nil {
		return nil, fmt.Errorf("read recorded retention rules of tenant %s: %w", name, err)
	}
	if len(rules) > 0 {
		e.notef("tenant %s: using the rules recorded in the bucket: %s", name, strings.Join(rules.Strings(), "; "))
	}
	return rules, nil
}

// expired returns a tenant's expired data. If no server has used these rules yet, they are assumed to take effect now.
func (e *bucketEnv) expired(name string, rules retention.Rules) ([]inventory.Expiry, error) {
	if len(rules) == 0 {
		return nil, nil
	}
	inv, err := e.load(name)
	// A tenant that is gone has no blocks, which load reports as an error.
	if e.catalog.LastSeen(name).Gone() {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	for _, u := range rules.Unevaluable(inv.LiveBlocks()) {
		e.notef("warning: tenant %s: %s; series that it might match do not expire there", name, u)
	}
	rows, keptDays, err := inv.Expired(e.Ctx, e.reader, rules, e.flags.ReplicaLabelsOf(name), e.flags.UndoWindow, e.Now())
	if keptDays > 0 {
		e.notef("tenant %s: raw samples of %s stay until the downsampled period ends, because aggregates "+
			"would be larger; a rule without \"downsampled\" deletes them on time", name, cliutil.Plural(keptDays, "day"))
	}
	return rows, err
}
