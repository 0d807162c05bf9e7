package main

import (
	"context"
	"errors"
	"io"
	"path/filepath"
	"runtime"
	"time"

	"github.com/alecthomas/kong"

	"github.com/varvedb/varve/blocks/importer"
)

// importFlags are those of varve import. The bucket is given as for a server.
type importFlags struct {
	Source     string            `arg:"" name:"source" type:"path" help:"A folder with blocks, such as Prometheus' data folder, or objstore's YAML file of a bucket, as Thanos has it."`
	Tenant     string            `name:"tenant" required:"" placeholder:"NAME" help:"Tenant who gets the history."`
	FromTenant string            `name:"from-tenant" placeholder:"NAME" help:"Tenant whose history it is, if the source is a bucket of Mimir or Cortex."`
	Label      map[string]string `name:"label" mapsep:"none" placeholder:"NAME=VALUE" help:"Label for all series that have none of this name. Blocks of Prometheus lack its external labels: give them here as in its configuration, so that the past has the same series as what it sends now. May be given several times."`
	DryRun     bool              `name:"dry-run" help:"Only list what would be done."`

	places
}

const aboutImport = `Makes the history of a Prometheus, Thanos, Mimir or Cortex history of a tenant of Varve.

The bucket is that of the server with the same flags or --config.file, which may run meanwhile. Days that are there
already are passed over, so an import may be stopped at any moment and started again.`

// runImport is varve import.
func runImport(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	var f importFlags
	_, _, err := parseInto(&f, args, stdout, stderr, kong.Name("varve import"), kong.Description(aboutImport))
	if errors.Is(err, errHelp) {
		return nil
	}
	if err != nil {
		return err
	}
	source, err := importer.OpenSource(ctx, f.Source, f.FromTenant)
	if err != nil {
		return err
	}
	bucket, err := openBucket(ctx, &f.places)
	if err != nil {
		return err
	}
	return importer.Run(ctx, importer.Config{
		Source: source, Bucket: bucket, Tenant: f.Tenant, Labels: f.Label,
		Dir: filepath.Join(f.Storage.Path, "import"), Concurrency: runtime.GOMAXPROCS(0), DryRun: f.DryRun,
		Now: time.Now, Out: stdout, Progress: stderr,
	})
}
