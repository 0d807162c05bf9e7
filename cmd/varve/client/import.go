package client

import (
	"path/filepath"
	"runtime"

	"github.com/varvedb/varve/blocks/importer"
	"github.com/varvedb/varve/cmd/varve/cli"
)

type importCmd struct {
	Source     string            `arg:"" type:"path" help:"Directory of TSDB blocks, such as Prometheus' data directory, or the object store configuration file of a Thanos, Mimir or Cortex bucket."`
	Tenant     string            `required:"" placeholder:"NAME" help:"Tenant to import into."`
	FromTenant string            `placeholder:"NAME" help:"Tenant to import from, if the source is a Mimir or Cortex bucket."`
	Label      map[string]string `mapsep:"none" placeholder:"NAME=VALUE" help:"Label to add to series that lack it. Prometheus does not store its external labels in blocks, so pass them here to make imported series match remote-written ones. Can be repeated."`
	DryRun     bool              `help:"Print what would be imported without writing anything."`

	cli.OutOfRangeFlags
	cli.DedupFlags
	cli.RetentionFlags
	cli.StorageFlags
}

func (*importCmd) Help() string {
	return `Pass the server's --config.file or storage flags to select the destination. The server can keep running.
Days that were already imported with the same options are skipped, so running an interrupted import again resumes it.

Examples:

	varve import --tenant=anonymous --label=cluster=eu-1 /var/lib/prometheus/data
	varve import --tenant=anonymous thanos-bucket.yaml
	varve import --tenant=team-a --from-tenant=team-a mimir-bucket.yaml`
}

func (c *importCmd) Run(e cli.Env) error {
	tenants, err := c.RetentionLimits(&c.DedupFlags)
	if err != nil {
		return err
	}
	source, err := importer.OpenSource(e.Ctx, c.Source, c.FromTenant)
	if err != nil {
		return err
	}
	bkt, err := c.OpenBucket(e.Ctx)
	if err == nil {
		err = (&bucketEnv{Env: e, bucket: bkt}).requireLive()
	}
	if err != nil {
		return err
	}
	return importer.Run(e.Ctx, importer.Config{
		Source: source, Bucket: bkt, Tenant: c.Tenant, Labels: c.Label, ReplicaLabels: c.ReplicaLabelsOf(c.Tenant),
		Dir: filepath.Join(c.StoragePath, "import"), Concurrency: runtime.GOMAXPROCS(0), DryRun: c.DryRun,
		Now: e.Now, Out: e.Stdout, Progress: e.Stderr, KeepOutOfRange: c.KeepOutOfRange,
		Catalog: c.OpenCatalog(bkt, e.Now), Retention: tenants.Retention(c.Tenant),
	})
}
