package inventory

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/bucket"
	tell "github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// DamageHeads are those of a list of Damage.
var DamageHeads = []string{"TENANT", "FROM", "OBJECT", "DAMAGE"}

// Damage is a manifest or a TSDB block that cannot be read.
type Damage struct {
	Tenant string `json:"tenant"`
	From   string `json:"from,omitempty"`
	Object string `json:"object"`
	Fault  string `json:"damage"`
}

// Cells returns the row for people.
func (d Damage) Cells() []string { return []string{d.Tenant, d.From, d.Object, d.Fault} }

// Verifier reads back what queries need.
type Verifier struct {
	Bucket        objstore.BucketReader
	ReplicaLabels func(tenant string) []string // that tell HA twins apart
	Dir           string                       // for copies of TSDB blocks; it is there
	Progress      *tell.Progress

	Manifests, Blocks int   // that were read
	Bytes             int64 // of manifests that were read
}

// Tenant reads all files that queries of a tenant need, and the TSDB blocks that wait to be written as columns. It
// returns those that are not as they were written. The error is one of reading.
func (v *Verifier) Tenant(ctx context.Context, tenant string) (damage []Damage, err error) {
	s, err := Look(ctx, v.Bucket, tenant, nil)
	if err != nil {
		return nil, err
	}
	for id, fault := range s.Unreadable {
		damage = append(damage, damageOf(tenant, int64(id.Time()), bucket.BlockDir(tenant, id), fault))
	}
	states := s.states(v.ReplicaLabels(tenant))
	for i, m := range s.Written {
		v.Progress.Show(fmt.Sprintf("%s: %d of %d manifests, %s; reads %s", tenant, i, len(s.Written),
			tell.Bytes(v.Bytes), tell.Day(m.From)))
		if states[m] == Replaced {
			continue
		}
		fault, err := v.check(ctx, m.Name(), func() error { return days.Fetch(ctx, v.Bucket, tenant, "", m) })
		if err != nil {
			return damage, err
		}
		if fault != nil {
			damage = append(damage, damageOf(tenant, m.From, m.Name(), fault))
		}
		v.Manifests++
		v.Bytes += m.Bytes()
	}
	for _, b := range s.Waiting() {
		v.Progress.Show(fmt.Sprintf("%s: reads block %s", tenant, b.ULID))
		name := path.Join(bucket.BlockDir(tenant, b.ULID), bucket.MetaFile)
		fault, err := v.check(ctx, name, func() error { return v.block(ctx, tenant, b) })
		if err != nil {
			return damage, err
		}
		if fault != nil {
			damage = append(damage, damageOf(tenant, b.MinTime, bucket.BlockDir(tenant, b.ULID), fault))
		}
		v.Blocks++
	}
	return damage, nil
}

func damageOf(tenant string, from int64, object string, fault error) Damage {
	return Damage{Tenant: tenant, From: tell.Time(from), Object: object, Fault: fault.Error()}
}

// check reads what an object names, and once more if that looks damaged: the network may have flipped a bit. It tells
// damage from an error of reading. If the object is gone a compactor has replaced it, and has read back what it wrote.
func (v *Verifier) check(ctx context.Context, object string, read func() error) (fault, err error) {
	if err = read(); bucket.Judge(err) != bucket.Passing {
		err = read()
	}
	if bucket.Judge(err) == bucket.Passing {
		return nil, err
	}
	there, existsErr := v.Bucket.Exists(ctx, object)
	if existsErr != nil || !there {
		return nil, existsErr
	}
	return err, nil
}

// block reads a copy of a TSDB block to its end.
func (v *Verifier) block(ctx context.Context, tenant string, m *bucket.Meta) (err error) {
	dir := filepath.Join(v.Dir, m.ULID.String())
	if err := os.Mkdir(dir, 0o777); err != nil {
		return series.Errorf(series.Unavailable, "%w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if err := bucket.Fetch(ctx, v.Bucket, tenant, m, dir); err != nil {
		return err
	}
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	if err != nil {
		return err
	}
	return errors.Join(bucket.Verify(ctx, b), b.Close())
}
