package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/series"
)

// Destination is a bucket that may hold backups. Besides a catalog for each tenant, it has a numbered Record for each
// backup, and an installation.Record that names the process or cluster (the installation) whose backups these are. If
// either kind of record is lost, the catalogs stand in for it.
type Destination struct {
	bucket  objstore.Bucket
	record  installation.Record
	tenants []string
	heads   map[string]*catalog.Commit // The last commit of each tenant, if it is readable.
}

// OpenDestination reads the state of bkt. It changes nothing.
func OpenDestination(ctx context.Context, bkt objstore.Bucket) (*Destination, error) {
	record, err := installation.Read(ctx, bkt)
	if err != nil {
		return nil, err
	}
	tenants, err := catalog.New(bkt).Tenants(ctx)
	if err != nil {
		return nil, err
	}
	d := &Destination{bucket: bkt, record: record, tenants: tenants, heads: map[string]*catalog.Commit{}}
	for _, tenant := range tenants {
		last, err := catalog.LastCommit(ctx, bkt, tenant)
		if err != nil {
			return nil, err
		}
		head, err := catalog.ReadCommit(ctx, bkt, tenant, last)
		if errors.Is(err, catalog.ErrDamaged) || errors.Is(err, block.ErrUnsupportedVersion) {
			continue // The other tenants remain usable.
		}
		if err != nil {
			return nil, err
		}
		d.heads[tenant] = head
	}
	return d, nil
}

// isBackupCommit reports whether copyTenant wrote c, so that c.Base is a whole saved version.
func isBackupCommit(c *catalog.Commit) bool { return c.Kind == KindBackup && c.Base != nil }

// IsBackup reports whether d holds backups, rather than a live bucket or a plain copy of one.
func (d *Destination) IsBackup() bool { return d.record.Backup || d.LacksInstallation() }

// LacksInstallation reports whether d holds backups, but has lost installation.Object.
func (d *Destination) LacksInstallation() bool {
	for _, head := range d.heads {
		if !isBackupCommit(head) { // If it ever was a backup, a server has taken it over.
			return false
		}
	}
	return d.record.ID == "" && len(d.heads) > 0
}

// Newest returns the newest backup. If its Record is lost, or was never written, Newest reconstructs it from the
// previous Record and the tenants' last commits, and the result has no Number.
func (d *Destination) Newest(ctx context.Context) (Record, error) {
	s, err := d.lastRecord(ctx)
	if err != nil {
		return Record{}, err
	}

	// A backup commit that is newer than the one in the last Record belongs to a backup without a Record.
	tenants := map[string]Saved{}
	maps.Copy(tenants, s.Tenants)
	for tenant, head := range d.heads {
		if isBackupCommit(head) && head.Number > tenants[tenant].Commit {
			source := head.Base.CopyOf
			tenants[tenant] = Saved{
				Commit: head.Number, SourceEpoch: source.Epoch, SourceCommit: source.Number, SourceID: source.ID,
			}
		}
	}
	if s.Number > 0 && maps.Equal(tenants, s.Tenants) {
		return s, nil
	}

	for _, tenant := range d.tenants {
		if _, ok := tenants[tenant]; !ok {
			tenants[tenant] = Saved{} // The restore reports that its catalog is unreadable.
		}
	}
	rules, err := readRules(ctx, d.bucket)
	return Record{Tenants: tenants, Rules: rules}, err
}

// lastRecord returns the newest record, or the zero value if there is none.
func (d *Destination) lastRecord(ctx context.Context) (Record, error) {
	numbers, err := List(ctx, d.bucket)
	if err != nil {
		return Record{}, err
	}
	if len(numbers) == 0 {
		return Record{}, nil
	}
	return Read(ctx, d.bucket, slices.Max(numbers))
}

// originObject holds the origin of a live bucket that has been restored.
const originObject = "__varve__/restored-from.json"

// origin identifies a destination as it was at some time. Any further backup changes it.
type origin struct {
	Commits map[string]ulid.ULID `json:"commits"` // The ID of each tenant's last commit.
	Nonce   string               `json:"nonce"`   // Changes with every write of the installation.Record.
}

func (d *Destination) origin() origin {
	o := origin{Commits: map[string]ulid.ULID{}, Nonce: d.record.Nonce}
	for tenant, head := range d.heads {
		o.Commits[tenant] = head.ID
	}
	return o
}

// RecordRestore notes in live that it is restored from d, so that it may continue these backups; see Claim.
func (d *Destination) RecordRestore(ctx context.Context, live objstore.Bucket) error {
	return format.WriteObject(ctx, live, originObject, d.origin())
}

// Claim makes d the destination of the backups of live, or refuses. Call it before Backup.
//
// A bucket that is restored on new disks belongs to a new installation, which inherits the destination unless another
// backup has been made there since the restore. In that case the original is alive, and live is only a copy, as in a
// drill. MarkBackup then refuses, because the destination names another installation.
func (d *Destination) Claim(ctx context.Context, live objstore.Bucket) error {
	if !d.IsBackup() {
		if len(d.tenants) > 0 {
			return series.Errorf(series.Invalid,
				"the destination is not a backup, but a bucket with data of its own; choose an empty one")
		}
		return installation.MarkBackup(ctx, live, d.bucket)
	}
	inherits, err := d.isOriginOf(ctx, live)
	if err != nil {
		return err
	}
	if inherits {
		return installation.TransferBackup(ctx, live, d.bucket)
	}
	if d.LacksInstallation() {
		if err := d.checkCopyOf(ctx, live); err != nil {
			return err
		}
	}
	return installation.MarkBackup(ctx, live, d.bucket)
}

// isOriginOf reports whether live was restored from d, and d has not changed since.
func (d *Destination) isOriginOf(ctx context.Context, live objstore.Bucket) (bool, error) {
	data, err := bucket.ReadObject(ctx, live, originObject, bucket.MaxMetadataBytes)
	if live.IsObjNotFoundErr(err) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	var then origin
	if err := format.Unmarshal(data, &then); err != nil {
		return false, fmt.Errorf("read %s: %w; delete it from the live bucket", originObject, err)
	}
	now := d.origin()
	return then.Nonce == now.Nonce && maps.Equal(then.Commits, now.Commits), nil
}

// checkCopyOf fails unless live has one of the commits that d has copied. Their IDs are random, so one is proof.
// It requires LacksInstallation, which ensures that each of d.heads has a Base.
func (d *Destination) checkCopyOf(ctx context.Context, live objstore.Bucket) error {
	for tenant, head := range d.heads {
		commit, err := catalog.ReadCommit(ctx, live, tenant, head.Base.CopyOf.Number)
		// ErrDamaged includes a missing commit. Another tenant may still supply the proof.
		if errors.Is(err, catalog.ErrDamaged) {
			continue
		}
		if err != nil {
			return err
		}
		if commit.ID == head.Base.CopyOf.ID {
			return nil
		}
	}
	return series.Errorf(series.Invalid, "the destination has lost %s, and its backups share no commit with this bucket; "+
		"choose a new destination, and keep this one for restores", installation.Object)
}
