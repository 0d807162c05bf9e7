package client

import (
	"errors"
	"fmt"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
)

type bucketCheckCmd struct{}

func (*bucketCheckCmd) Help() string {
	return `The bucket may be empty or in use, by Varve or by anything else. The command writes a few small objects under
__varve__/probes/ and deletes them again. It exits with status 0 only if all checks pass.

Example:

	varve bucket check --objstore.config-file=s3.yaml`
}

// checkResult is a row of the output.
type checkResult struct {
	Check  string `json:"check" column:"CHECK"`
	Result string `json:"result" column:"RESULT"` // "ok", "failed" or "skipped".
}

func (*bucketCheckCmd) Run(e cli.Env, parent *bucketCmd) error {
	bkt, err := parent.OpenBucketForCheck(e.Ctx)
	if err != nil {
		return err
	}
	defer bkt.Close()

	var rows []checkResult
	var failure error
	for _, check := range []struct {
		name string
		run  func() error
	}{
		{"list objects", func() error { return bkt.Probe(e.Ctx, false) }},
		{"write, read and delete an object", func() error { return bkt.CheckRoundTrip(e.Ctx) }},
		{"atomic conditional writes", func() error { return bkt.Probe(e.Ctx, true) }},
	} {
		row := checkResult{Check: check.name, Result: "ok"}
		if failure != nil {
			row.Result = "skipped"
		} else if failure = check.run(); failure != nil {
			row.Result = "failed"
		}
		rows = append(rows, row)
	}
	if err := errors.Join(failure, cliutil.List(e.Stdout, parent.wantsJSON(), rows)); err != nil {
		return err
	}
	fmt.Fprintf(e.Stderr, "%s has passed all checks\n", bkt.Where())
	if parent.ObjstoreConfigFile == "" {
		fmt.Fprintln(e.Stderr, "that is the file system of the default bucket; for another, set --objstore.config-file")
	}
	return nil
}
