package client

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/series"
)

type bucketFilesCmd struct {
	OneTenantFlag
	Resolution string `enum:"raw,5m,1h" default:"raw" help:"Resolution to list. One of: ${enum}."`
	Table      string `enum:"samples,series,aggregates,distributions,boundary_samples,histograms" default:"samples" help:"Table to list. One of: ${enum}."`
	Prefix     string `placeholder:"URL" help:"Location of the bucket to print before each name, such as s3://metrics/varve. Defaults to the directory of a local bucket."`
}

func (c *bucketFilesCmd) Run(e cli.Env, parent *bucketCmd) error { return c.run(e, parent, c.list) }

func (c *bucketFilesCmd) list(e *bucketEnv) error {
	inv, err := e.load(c.Tenant)
	if err != nil {
		return err
	}
	files, warnings := inv.Files(c.Resolution, c.Table, e.flags.ReplicaLabelsOf(c.Tenant))
	// LastSeen is the version that load has just read. After an unfinished restore, the list may lack files.
	if err := e.catalog.LastSeen(c.Tenant).CheckFullyRestored(); err != nil {
		warnings = append(warnings, err.Error())
	}
	for _, warning := range warnings {
		fmt.Fprintln(e.Stderr, "warning:", warning)
	}
	if len(files) == 0 {
		return series.Errorf(series.Invalid, "no compacted day has --table=%s at --resolution=%s", c.Table, c.Resolution)
	}

	if prefix := cmp.Or(c.Prefix, e.bucket.LocalDir); prefix != "" {
		for i, file := range files {
			files[i] = strings.TrimSuffix(prefix, "/") + "/" + file
		}
	}
	if e.flags.wantsJSON() {
		return printRows(e, files)
	}
	_, err = fmt.Fprintln(e.Stdout, strings.Join(files, "\n"))
	return err
}
