package client

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/backup"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// OneTenantFlag selects the tenant of a command on the catalog.
type OneTenantFlag struct {
	Tenant string `placeholder:"NAME" help:"Tenant. It may be omitted if the bucket has only one."`
}

// run opens the bucket, makes sure that c.Tenant is one of its tenants, and calls f.
func (c *OneTenantFlag) run(e cli.Env, parent *bucketCmd, f func(*bucketEnv) error) error {
	return parent.run(e, func(e *bucketEnv) error {
		tenants, err := e.catalog.Tenants(e.Ctx)
		if err != nil {
			return err
		}
		if c.Tenant == "" && len(tenants) == 1 {
			c.Tenant = tenants[0]
		}
		if !slices.Contains(tenants, c.Tenant) {
			return series.Errorf(series.Invalid, "--tenant must be one of the bucket's tenants %q, got %q", tenants, c.Tenant)
		}
		return f(e)
	})
}

// change is like run for the commands that write to the catalog.
func (c *OneTenantFlag) change(e cli.Env, parent *bucketCmd, f func(*bucketEnv) error) error {
	if err := parent.CheckUser(); err != nil {
		return err
	}
	return c.run(e, parent, func(e *bucketEnv) error {
		if err := e.requireLive(); err != nil {
			return err
		}
		return f(e)
	})
}

// printOutcome prints the result of a change to the catalog, unless that has failed.
func (e *bucketEnv) printOutcome(outcome string, err error) error {
	if err != nil {
		return err
	}
	defer fmt.Fprintln(e.Stderr, "running servers apply changes within two minutes")
	if e.flags.JSON {
		return json.NewEncoder(e.Stdout).Encode(map[string]string{"outcome": outcome})
	}
	_, err = fmt.Fprintln(e.Stdout, outcome)
	return err
}

type bucketLogCmd struct {
	OneTenantFlag
	All     bool  `help:"Also show uploads, compactions, cleanups, the results of rules, and retention and deduplication that can no longer be undone."`
	Commits int64 `default:"1000" help:"Number of recent commits to read. Operations that can be undone are shown however old they are."`
}

func (c *bucketLogCmd) Run(e cli.Env, parent *bucketCmd) error { return c.run(e, parent, c.list) }

func (c *bucketLogCmd) list(e *bucketEnv) error {
	entries, err := e.catalog.History(e.Ctx, c.Tenant, c.Commits, c.All)
	if err != nil {
		return err
	}
	if total := e.catalog.Known(c.Tenant).Number; total > c.Commits {
		fmt.Fprintf(e.Stderr, "read the last %d of %d commits; see --commits\n", c.Commits, total)
	}
	return printRows(e, entries)
}

type bucketUndoCmd struct {
	ID string `arg:"" help:"ID of the operation in the log."`
	OneTenantFlag
}

func (c *bucketUndoCmd) Run(e cli.Env, parent *bucketCmd) error { return c.change(e, parent, c.undo) }

func (c *bucketUndoCmd) undo(e *bucketEnv) error {
	return e.printOutcome(backup.Undo(e.Ctx, e.catalog, c.Tenant, c.ID))
}

type bucketEraseCmd struct {
	ID string `arg:"" help:"ID of the operation in the log."`
	OneTenantFlag
	Confirm bool `help:"Erase the data for good. Without this flag, the command only describes the operation."`
}

func (c *bucketEraseCmd) Run(e cli.Env, parent *bucketCmd) error { return c.change(e, parent, c.erase) }

func (c *bucketEraseCmd) erase(e *bucketEnv) error {
	if c.Confirm {
		return e.printOutcome(e.catalog.Erase(e.Ctx, c.Tenant, c.ID))
	}
	v, err := e.catalog.Read(e.Ctx, c.Tenant)
	if err != nil {
		return err
	}
	op, err := v.Find(c.ID)
	if err != nil {
		return err
	}
	return series.Errorf(series.Invalid, "pass --confirm to make %s of tenant %s irreversible: %s",
		op, c.Tenant, op.Reason)
}

type bucketDeleteTenantCmd struct {
	Tenant string `required:"" placeholder:"NAME" help:"Tenant to delete. If it has no blocks yet, use the HTTP API."`
}

func (c *bucketDeleteTenantCmd) Run(e cli.Env, parent *bucketCmd) error {
	if err := tenant.Validate(c.Tenant); err != nil { // An empty name must not stand for the only tenant.
		return err
	}
	return (&OneTenantFlag{c.Tenant}).change(e, parent, func(e *bucketEnv) error {
		op, err := e.catalog.DeleteTenant(e.Ctx, c.Tenant)
		return e.printOutcome(fmt.Sprintf("deleted tenant %s: operation %d is %s", c.Tenant, op.ID, op.State), err)
	})
}
