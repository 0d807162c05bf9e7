package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket"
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
		{"write, read and delete an object", func() error { return checkRoundTrip(e.Ctx, bkt) }},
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
	fmt.Fprintf(e.Stderr, "%s has passed all checks\n", cmp.Or(bkt.LocalDir, bkt.Location))
	return nil
}

// checkRoundTrip writes an object, checks that it is visible at once, and deletes it.
func checkRoundTrip(ctx context.Context, bkt *bucket.Client) error {
	name := bucket.ProbePrefix + rand.Text()
	content := []byte(name)
	if err := bucket.WriteObject(ctx, bkt, name, content); err != nil {
		return bkt.ProbeError("write", err)
	}
	visibleErr := checkVisible(ctx, bkt, name, content)
	if err := bucket.Delete(context.WithoutCancel(ctx), bkt, name); err != nil {
		return errors.Join(visibleErr, bkt.ProbeError("clean up", err))
	}
	return visibleErr
}

func checkVisible(ctx context.Context, bkt *bucket.Client, name string, want []byte) error {
	got, err := bucket.ReadObject(ctx, bkt, name, bucket.MaxMetadataBytes)
	if err != nil && !bkt.IsObjNotFoundErr(err) {
		return bkt.ProbeError("read", err)
	}
	names, err := bucket.List(ctx, bkt, bucket.ProbePrefix)
	if err != nil {
		return bkt.ProbeError("list objects", err)
	}
	if !bytes.Equal(got, want) || !slices.Contains(names, name) {
		return errors.New("the object store is not strongly consistent: a read or a listing has missed a new object; " +
			"remove any caching proxy, or use another store")
	}
	return nil
}
