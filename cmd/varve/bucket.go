package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/alecthomas/kong"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/inventory"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// bucketFlags are those of varve bucket. Each of its commands is a struct with its flags and a method Run.
type bucketFlags struct {
	List    bucketList    `cmd:"" name:"ls" help:"List tenants, or what a tenant has by time."`
	Inspect bucketInspect `cmd:"" name:"inspect" help:"What the metrics of a tenant take: all of a day, or one on each day."`
	Verify  bucketVerify  `cmd:"" name:"verify" help:"Read back all files that queries need, and compare them with what was written."`

	Expired   bucketRetention `cmd:"" name:"retention" help:"What retention rules no longer keep, when it is deleted, and how much space that frees. Nothing is changed: try rules with --retention before the server has them."`
	Deletions bucketDeletions `cmd:"" name:"deletions" help:"Deletions of series, and whether files still have these."`

	JSON bool `name:"json" help:"Print JSON instead of a table."`
	twinFlags
	ruleFlags
	places
}

// bucketCommand is what the commands of varve bucket get.
type bucketCommand struct {
	ctx            context.Context
	flags          *bucketFlags
	bucket         *bucket.Client
	reader         *scan.Reader
	stdout, stderr io.Writer
}

// runBucket is varve bucket.
func runBucket(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	var f bucketFlags
	parsed, _, err := parseInto(&f, args, stdout, stderr, kong.Name("varve bucket"),
		kong.Description("Looks at the bucket of the server with the same flags or --config.file, which may run meanwhile."))
	if errors.Is(err, errHelp) {
		return nil
	}
	if err != nil {
		return err
	}
	// A server would make the folder. Here that would hide a typing error: an empty bucket has no damage.
	if _, err := os.Stat(filepath.Join(f.Storage.Path, "bucket")); err != nil && f.Bucket.ConfigFile == "" {
		return fmt.Errorf("find the bucket by --storage.path: %w", err)
	}
	opened, err := openBucket(ctx, &f.places)
	if err != nil {
		return err
	}
	objects, err := rangecache.New(rangecache.Config{}, opened, nil, nil)
	if err != nil {
		return err
	}
	defer objects.Close() // which keeps nothing
	return parsed.Run(&bucketCommand{ctx, &f, opened, scan.NewReader(objects, 64<<20, nil), stdout, stderr})
}

// stock looks at what a tenant has, which must be something.
func (c *bucketCommand) stock(name string) (*inventory.Inventory, error) {
	if err := tenant.Validate(name); err != nil {
		return nil, err
	}
	s, err := inventory.Load(c.ctx, c.bucket, name, nil)
	if err == nil && len(s.Manifests) == 0 {
		err = series.Errorf(series.Invalid,
			"tenant %s has nothing in the bucket; \"varve bucket ls\" lists those who have", name)
	}
	return s, err
}

func (c *bucketCommand) progress() *cliutil.Progress { return cliutil.NewProgress(c.stderr, time.Now) }

type bucketList struct {
	Tenant string `name:"tenant" placeholder:"NAME" help:"List what this one has: days, and parts of days."`
}

// Run lists tenants, or the manifests of one.
func (l *bucketList) Run(c *bucketCommand) error {
	if l.Tenant == "" {
		progress := c.progress()
		rows, err := inventory.Summaries(c.ctx, c.bucket, progress)
		progress.End()
		if err != nil {
			return err
		}
		return cliutil.List(c.stdout, c.flags.JSON, inventory.TenantHeaders, rows)
	}
	s, err := c.stock(l.Tenant)
	if err != nil {
		return err
	}
	rows := s.Blocks(c.flags.replicaLabelsOf(l.Tenant))
	return cliutil.List(c.stdout, c.flags.JSON, inventory.BlockHeaders, rows)
}

type bucketInspect struct {
	Tenant string `name:"tenant" required:"" placeholder:"NAME" help:"Whose metrics."`
	Day    string `name:"day" placeholder:"DATE" help:"Day in UTC, such as 2026-12-20. By default the last one that is there, or with --metric all."`
	Level  string `name:"level" enum:"raw,5m,1h" default:"raw" help:"Samples, or windows: ${enum}."`
	Metric string `name:"metric" placeholder:"NAME" help:"Only this metric."`
	Top    int    `name:"top" default:"30" help:"How many metrics are listed, the largest first. 0 for all."`
}

// Run lists what metrics take.
func (i *bucketInspect) Run(c *bucketCommand) error {
	s, err := c.stock(i.Tenant)
	if err != nil {
		return err
	}
	of, err := i.days(s)
	if err != nil {
		return err
	}
	progress := c.progress()
	defer progress.End()
	var rows []inventory.Usage
	for n, day := range of {
		progress.Show(fmt.Sprintf("%d of %d days%s", n, len(of), progress.ETA(int64(n), int64(len(of)))))
		more, err := s.Usage(c.ctx, c.reader, i.Level, day, i.Metric)
		if err != nil {
			return err
		}
		rows = append(rows, more...)
	}
	if i.Metric == "" && i.Top > 0 {
		rows = rows[:min(i.Top, len(rows))]
	}
	progress.End()
	if len(rows) == 0 {
		fmt.Fprintf(c.stderr, "level %s has nothing of that; \"varve bucket ls\" lists all levels\n", i.Level)
	}
	return cliutil.List(c.stdout, c.flags.JSON, inventory.UsageHeaders, rows)
}

// days returns those that are listed.
func (i *bucketInspect) days(s *inventory.Inventory) ([]string, error) {
	all := s.Periods(i.Level)
	switch {
	case i.Day != "":
		if _, err := time.Parse(time.DateOnly, i.Day); err != nil && !slices.Contains(all, i.Day) { // a month
			return nil, series.Errorf(series.Invalid, "--day=%s: want a date such as 2026-12-20", i.Day)
		}
		return slices.DeleteFunc(all, func(period string) bool { return !strings.HasPrefix(i.Day, period) }), nil
	case i.Metric == "" && len(all) > 0:
		return all[len(all)-1:], nil
	}
	return all, nil
}

type bucketDeletions struct {
	Tenant string `name:"tenant" required:"" placeholder:"NAME" help:"Whose deletions."`
}

// Run lists the deletions that compactors have not forgotten yet.
func (b *bucketDeletions) Run(c *bucketCommand) error {
	if err := tenant.Validate(b.Tenant); err != nil {
		return err
	}
	all, err := catalog.ListTombstones(c.ctx, c.bucket, b.Tenant)
	if err != nil {
		return err
	}
	s, err := c.stock(b.Tenant)
	if err != nil && (s == nil || len(all) == 0) { // with a deletion, the tenant is no typing error
		return err
	}
	rows, progress := make([]inventory.Tombstone, len(all)), c.progress()
	defer progress.End()
	for i, d := range all {
		progress.Show(fmt.Sprintf("%d of %d deletions%s", i, len(all), progress.ETA(int64(i), int64(len(all)))))
		if rows[i], err = s.Tombstone(c.ctx, c.reader, d, c.flags.replicaLabelsOf(b.Tenant)); err != nil {
			return err
		}
	}
	progress.End()
	return cliutil.List(c.stdout, c.flags.JSON, inventory.TombstoneHeaders, rows)
}

type bucketVerify struct {
	Tenant string `name:"tenant" placeholder:"NAME" help:"Only what this one has."`
}

// Run reads everything, and returns an error if something is damaged.
func (v *bucketVerify) Run(c *bucketCommand) (err error) {
	tenants := []string{v.Tenant}
	if v.Tenant == "" {
		if tenants, err = catalog.Tenants(c.ctx, c.bucket); err != nil {
			return err
		}
	} else if _, err := c.stock(v.Tenant); err != nil {
		return err
	}
	verifier := inventory.Verifier{
		Bucket: c.bucket, ReplicaLabels: c.flags.replicaLabelsOf, Progress: c.progress(),
	}
	defer verifier.Progress.End()
	var damage []inventory.Corruption
	for _, name := range tenants {
		more, err := verifier.Verify(c.ctx, name)
		damage = append(damage, more...)
		if err != nil {
			return fmt.Errorf("verify what tenant %s has: %w", name, err)
		}
	}
	verifier.Progress.End()
	fmt.Fprintf(c.stderr, "read %s, %s\n",
		cliutil.Plural(verifier.Blocks, "manifest"), cliutil.Bytes(verifier.Bytes))
	if len(damage) > 0 || c.flags.JSON {
		err = cliutil.List(c.stdout, c.flags.JSON, inventory.CorruptionHeaders, damage)
	}
	if err == nil && len(damage) > 0 {
		err = series.Errorf(series.Corrupt, "%s cannot be read back as written", cliutil.Plural(len(damage), "object"))
	}
	return err
}
