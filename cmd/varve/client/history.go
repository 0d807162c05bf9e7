package client

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// OneTenantFlag selects the tenant of a command on the catalog.
type OneTenantFlag struct {
	Tenant string `placeholder:"NAME" help:"Tenant. It may be omitted if the bucket has only one."`
}

// resolveTenant defaults c.Tenant to the bucket's only tenant, and fails unless the bucket has that tenant.
func (c *OneTenantFlag) resolveTenant(ctx context.Context, cat *catalog.Catalog) error {
	tenants, err := cat.Tenants(ctx)
	if err != nil {
		return err
	}
	if c.Tenant == "" && len(tenants) == 1 {
		c.Tenant = tenants[0]
	}
	if !slices.Contains(tenants, c.Tenant) {
		return series.Errorf(series.Invalid, "--tenant must be one of the bucket's tenants %q, got %q", tenants, c.Tenant)
	}
	return nil
}

// run opens the bucket, makes sure that c.Tenant is one of its tenants, and calls f.
func (c *OneTenantFlag) run(e cli.Env, parent *bucketCmd, f func(*bucketEnv) error) error {
	return parent.run(e, func(e *bucketEnv) error {
		if err := c.resolveTenant(e.Ctx, e.catalog); err != nil {
			return err
		}
		return f(e)
	})
}

// change is like run for the commands that write to the catalog.
// It refuses a bucket that is a backup, and an OS user whose files the server could not change.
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

// changeNamedTenant is like change for destructive commands, where an empty name must not stand for the only tenant.
func changeNamedTenant(e cli.Env, parent *bucketCmd, name string, f func(*bucketEnv) error) error {
	if err := tenant.Validate(name); err != nil {
		return err
	}
	flag := OneTenantFlag{Tenant: name}
	return flag.change(e, parent, f)
}

// printOutcome prints the result of a change to the catalog, unless that has failed.
func (e *bucketEnv) printOutcome(outcome string, err error) error {
	if err != nil {
		return err
	}
	defer fmt.Fprintln(e.Stderr, "running servers apply changes within two minutes")
	if e.flags.wantsJSON() {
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
	// Known is not nil, because History has read the catalog.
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
	ID      string `arg:"" help:"ID of the operation in the log."`
	Tenant  string `required:"" placeholder:"NAME" help:"Tenant whose data to erase."`
	Confirm bool   `help:"Erase the data for good. Without this flag, the command only describes the operation."`
}

func (c *bucketEraseCmd) Run(e cli.Env, parent *bucketCmd) error {
	return changeNamedTenant(e, parent, c.Tenant, c.erase)
}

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
	return changeNamedTenant(e, parent, c.Tenant, func(e *bucketEnv) error {
		op, err := e.catalog.DeleteTenant(e.Ctx, c.Tenant)
		return e.printOutcome(fmt.Sprintf("deleted tenant %s: operation %d is %s", c.Tenant, op.ID, op.State), err)
	})
}
