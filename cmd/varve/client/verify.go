package client

import (
	"errors"
	"fmt"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/series"
)

type bucketVerifyCmd struct {
	Backup string `arg:"" optional:"" help:"Verify the newest backup in this directory, or in the bucket that this file configures."`
	Tenant string `placeholder:"NAME" help:"Verify only this tenant."`
}

func (c *bucketVerifyCmd) Run(e cli.Env, parent *bucketCmd) error {
	if c.Backup == "" {
		return parent.run(e, c.verify)
	}
	bkt, _, err := openBackups(e, c.Backup, mustExist)
	if err != nil {
		return err
	}
	return parent.runOn(e, bkt, func(e *bucketEnv) error {
		e.catalog.Dir = "" // The local copy of the catalog describes the live bucket, not the backup.
		return errors.Join(c.verify(e), backup.CheckNewest(e.Ctx, bkt))
	})
}

func (c *bucketVerifyCmd) verify(e *bucketEnv) error {
	tenants, err := e.existingTenants(c.Tenant)
	if err != nil {
		return err
	}

	verifier := inventory.Verifier{Catalog: e.catalog, Progress: e.progress}
	var rows []inventory.Corruption
	// A rollback of the whole bucket shows only in comparison with the catalog that a server has last seen.
	mayMissRollback := c.Backup == ""
	for _, name := range tenants {
		// Ask before verifyTenant reads the catalog. After that, LastSeen no longer returns the server's copy.
		seenByServer := e.catalog.LastSeen(name).Number > 0
		if seenByServer {
			mayMissRollback = false
		}
		corrupt, err := c.verifyTenant(e, &verifier, name)
		rows = append(rows, corrupt...)
		if errors.Is(err, catalog.ErrDamaged) {
			rows = append(rows, inventory.Corruption{Tenant: name, Object: catalog.LogPrefix(name), Error: err.Error()})
		} else if err != nil {
			return fmt.Errorf("verify tenant %s: %w", name, err)
		}
		if err := e.catalog.LastSeen(name).CheckFullyRestored(); err != nil {
			rows = append(rows, inventory.Corruption{Tenant: name, Object: catalog.LogPrefix(name), Error: err.Error()})
		}
	}

	e.notef("checked %s, %s", cliutil.Plural(verifier.Blocks, "block"), cliutil.Bytes(verifier.Bytes))
	if mayMissRollback {
		e.notef("to also detect a rollback of the whole bucket, pass the --storage.path of a server")
	}
	if len(rows) > 0 || e.flags.wantsJSON() {
		if err := printRows(e, rows); err != nil {
			return err
		}
	}
	if len(rows) == 0 {
		return nil
	}

	advice := `see "varve bucket restore --checksums" and "varve bucket rebuild"`
	if c.Backup != "" {
		advice = `"varve bucket backup --checksums" makes a complete backup again`
	}
	return series.Errorf(series.Corrupt, "found %s; %s", cliutil.Plural(len(rows), "problem"), advice)
}

// verifyTenant returns the problems of one tenant. If it fails, it also returns those that it has found so far.
func (c *bucketVerifyCmd) verifyTenant(
	e *bucketEnv, verifier *inventory.Verifier, name string,
) ([]inventory.Corruption, error) {
	corrupt, err := verifier.Verify(e.Ctx, name)
	if err != nil {
		return corrupt, err
	}
	record, err := installation.Read(e.Ctx, e.bucket)
	if err != nil {
		return corrupt, err
	}
	if c.Backup != "" || record.Backup {
		return corrupt, nil // A backup also has the manifests of earlier ones, so unknown blocks are normal there.
	}
	unknown, err := e.unknownBlocks(name)
	return append(corrupt, unknown...), err
}

// unknownBlocks returns the blocks with samples that the catalog lacks, and mentions other manifests without a commit.
func (e *bucketEnv) unknownBlocks(name string) (rows []inventory.Corruption, _ error) {
	u, err := backup.FindAbandoned(e.Ctx, e.catalog, name)
	for _, manifest := range u.Manifests {
		e.notef("warning: %s is not in the catalog, so queries ignore it", manifest)
	}
	for _, m := range u.Adoptable { // Complete blocks whose manifests list data that the live blocks lack.
		isDerived := !m.IsRaw() || m.OnlyReplacements // Aggregates, or only recomputed results of rules.
		if isDerived {
			continue
		}
		missing, err := u.HasMissingSamples(e.Ctx, e.reader, name, m)
		if err != nil { // Damage to one block must not end the verification.
			rows = append(rows, inventory.Corruption{Tenant: name, From: cliutil.Time(m.From), Object: m.Name(),
				Error: "cannot tell whether the catalog lacks this block's samples: " + err.Error()})
		} else if missing {
			rows = append(rows, inventory.Corruption{Tenant: name, From: cliutil.Time(m.From), Object: m.Name(),
				Error: "the catalog lacks this block's samples: a commit was lost, or an upload has not finished"})
		}
	}
	return rows, err
}
