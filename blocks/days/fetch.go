package days

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/series"
)

// Fetch copies the files of a day into a folder, where a Reader of Folder finds them, and compares them with their
// hashes. Without a folder it only reads and compares them. A file that is damaged, or not there, is a corrupt error.
func Fetch(ctx context.Context, bkt objstore.BucketReader, tenant, dir string, m *Manifest) error {
	if m.damage != nil {
		return m.damage
	}
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(4)
	for _, o := range m.files() {
		group.Go(func() error {
			err := fetch(groupCtx, bkt, path.Join(FolderOf(tenant), o.Name), dir, o)
			if bkt.IsObjNotFoundErr(err) {
				err = series.Errorf(series.Corrupt, "%w", err)
			}
			return err
		})
	}
	return group.Wait()
}

func fetch(ctx context.Context, bkt objstore.BucketReader, object, dir string, o Object) (err error) {
	r, err := bkt.Get(ctx, object)
	if err != nil {
		return fmt.Errorf("read %s: %w", object, err)
	}
	defer r.Close()
	hash := sha256.New()
	var to io.Writer = hash
	if dir != "" {
		f, err := os.Create(filepath.Join(dir, path.Base(o.Name)))
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, f.Close()) }()
		to = io.MultiWriter(hash, f)
	}
	n, err := io.Copy(to, r)
	if err != nil {
		return fmt.Errorf("read %s: %w", object, err)
	}
	if !strings.HasPrefix(path.Base(o.Name), hex.EncodeToString(hash.Sum(nil)[:16])+".") {
		return series.Errorf(series.Corrupt, "read %s: its %d bytes have another hash than the %d that were written",
			object, n, o.Bytes)
	}
	return nil
}

// Missing returns those of a tenant's blocks of which the bucket has not all samples, as far as the sizes of files
// tell. Whoever lets another copy go asks here before: that a block was uploaded does not mean that it is still there.
func Missing(
	ctx context.Context, bkt objstore.BucketReader, tenant string, blocks []tsdb.BlockMeta,
) (series.BlockSet, error) {
	if len(blocks) == 0 {
		return nil, nil
	}
	near := spanOf(blocks[0])
	for _, b := range blocks {
		of := spanOf(b)
		near = Span{min(near.From, of.From), max(near.To, of.To)}
	}
	near.From -= 24 * time.Hour.Milliseconds() // a day may begin so long before a block of it
	all, err := listAround(ctx, bkt, tenant, manifests, nil, near)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return nil, err
	}
	whole, err := allWhole(ctx, bkt, tenant, Needed(all))
	if err != nil {
		return nil, err
	}
	missing := series.BlockSet{}
	for _, b := range blocks {
		if !Have(whole, b) {
			missing[b.ULID] = struct{}{}
		}
	}
	return missing, nil
}

// allWhole returns the days of which the bucket has all files, as far as their sizes tell.
func allWhole(
	ctx context.Context, bkt objstore.BucketReader, tenant string, all []*Manifest,
) (whole []*Manifest, err error) {
	there := make([]bool, len(all))
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(mostReads)
	for i, m := range all {
		group.Go(func() (err error) {
			there[i], err = m.isThere(groupCtx, bkt, tenant)
			return err
		})
	}
	err = group.Wait()
	for i, m := range all {
		if there[i] {
			whole = append(whole, m)
		}
	}
	return whole, err
}

// isThere tells whether the bucket has all files of a day, as far as their sizes tell.
func (m *Manifest) isThere(ctx context.Context, bkt objstore.BucketReader, tenant string) (bool, error) {
	if m.damage != nil {
		return false, nil
	}
	for _, o := range m.files() {
		attributes, err := bkt.Attributes(ctx, path.Join(FolderOf(tenant), o.Name))
		switch {
		case bkt.IsObjNotFoundErr(err):
			return false, nil
		case err != nil:
			return false, fmt.Errorf("look at %s: %w", o.Name, err)
		case attributes.Size != o.Bytes:
			return false, nil
		}
	}
	return true, nil
}
