package retention

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/bucket"
)

// Grace is how long something stays in the bucket after it has expired, and after the rules have changed: a wrong rule
// can be taken back.
const Grace = 7 * 24 * time.Hour

// notice says since when a tenant has some rules. Its name is that time, so that it need not be overwritten.
type notice struct {
	Rules []string `json:"rules"`
}

// FolderOf is where a tenant's notices are in the bucket.
func FolderOf(tenant string) string { return path.Join(days.FolderOf(tenant), "retention") }

// Since returns since when the rules of a tenant have been these. It is false if they are new.
func Since(
	ctx context.Context, bkt objstore.BucketReader, tenant string, rules Rules,
) (since time.Time, ok bool, err error) {
	latest := ""
	err = bkt.Iter(ctx, FolderOf(tenant)+"/", func(name string) error {
		latest = max(latest, name)
		return nil
	})
	if err != nil || latest == "" {
		return since, false, err
	}
	r, err := bkt.Get(ctx, latest)
	if err != nil {
		return since, false, fmt.Errorf("read %s: %w", latest, err)
	}
	defer r.Close()
	document, err := bucket.ReadBounded(r, bucket.MostDocument)
	if err != nil {
		return since, false, fmt.Errorf("read %s: %w", latest, err)
	}
	var n notice
	ms, numberErr := strconv.ParseInt(strings.TrimSuffix(path.Base(latest), ".json"), 10, 64)
	if json.Unmarshal(document, &n) != nil || numberErr != nil {
		return since, false, nil // it is written anew, and the time begins anew
	}
	return time.UnixMilli(ms), slices.Equal(n.Rules, rules.Texts()), nil
}

// Announce writes that the rules of a tenant are these from now on, and deletes what was said of others.
func Announce(ctx context.Context, bkt objstore.Bucket, tenant string, rules Rules, now time.Time) error {
	var before []string
	err := bkt.Iter(ctx, FolderOf(tenant)+"/", func(name string) error {
		before = append(before, name)
		return nil
	})
	if err != nil {
		return err
	}
	document, err := json.Marshal(notice{rules.Texts()})
	if err != nil {
		return err
	}
	name := path.Join(FolderOf(tenant), fmt.Sprintf("%020d.json", now.UnixMilli()))
	if err := bkt.Upload(ctx, name, bytes.NewReader(document)); err != nil {
		return fmt.Errorf("upload %s: %w", name, err)
	}
	for _, old := range before {
		if old != name {
			if err := bkt.Delete(ctx, old); err != nil && !bkt.IsObjNotFoundErr(err) {
				return fmt.Errorf("delete %s: %w", old, err)
			}
		}
	}
	return nil
}

// Gone returns what of a manifest may be deleted at a time, if a tenant has had these rules since another one. The days
// of a month go together, as all its files are written anew for that.
func (rules Rules) Gone(m *days.Manifest, summed []*days.Manifest, since, now time.Time) days.Filter {
	if now.Sub(since) < Grace {
		return nil
	}
	return rules.Expired(m.Stored(), summed, now.Add(-Grace))
}
