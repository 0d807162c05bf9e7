package catalog

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

const (
	from = int64(1_749_945_600_000) // Midnight UTC.
	hour = int64(3_600_000)
)

// failingBucket fails reads of objects whose name contains failName, if it is set.
type failingBucket struct {
	objstore.Bucket
	failName string
}

func (f *failingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if f.failName != "" && strings.Contains(name, f.failName) {
		return nil, errors.New("injected network error")
	}
	return f.Bucket.Get(ctx, name)
}

// A transient error must not be reported as corruption. After a Corrupt error, the compactor treats the list as
// complete and would delete the files of the unlisted blocks as orphans.
func TestListTransientError(t *testing.T) {
	inner := objstore.NewInMemBucket()
	upload := func(name, data string) {
		t.Helper()
		hash := sha256.Sum256([]byte(data))
		object := path.Join(block.TenantPrefix("t"), block.RawDir, fmt.Sprintf("%s-%x.json", name, hash[:8]))
		if err := inner.Upload(t.Context(), object, strings.NewReader(data)); err != nil {
			t.Fatal(err)
		}
	}
	// Upload 40 valid manifests, with time ranges in the reverse order of their names, and a corrupt one.
	for day := range 40 {
		date := time.UnixMilli(from + int64(day)*24*hour).UTC().Format(time.DateOnly)
		upload(date, fmt.Sprintf(`{"version": 1, "from": %d, "to": %d}`, 40-day, 41-day))
	}
	upload("2026-01-01", `{"version`)
	// Reading one of the valid manifests fails, which leaves 39 valid ones and a placeholder for the corrupt one.
	bkt := &failingBucket{Bucket: inner, failName: "/2025-06-20-"}
	all, err := List(t.Context(), bkt, "t", nil)
	if len(all) != 40 || err == nil || series.KindOf(err) == series.Corrupt {
		t.Fatalf("during the failure: got %d blocks and error %v, want 40 and a transient error", len(all), err)
	}
	bkt.failName = ""
	all, err = List(t.Context(), bkt, "t", all)
	if len(all) != 41 || series.KindOf(err) != series.Corrupt {
		t.Fatalf("after recovery: got %d blocks and error %v, want 41 and corruption", len(all), err)
	}
	if !slices.IsSortedFunc(all, func(a, b *block.Manifest) int { return int(a.From - b.From) }) {
		t.Error("blocks are not sorted by start time")
	}
}

// replacingBucket calls replace before the first read.
type replacingBucket struct {
	objstore.Bucket
	replace func()
}

func (r *replacingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if r.replace != nil {
		r.replace()
		r.replace = nil
	}
	return r.Bucket.Get(ctx, name)
}

// If a compactor replaces a manifest after List has seen its name but before List reads it, List must start over.
func TestListConcurrentReplacement(t *testing.T) {
	inner := objstore.NewInMemBucket()
	old := &block.Manifest{Version: 1, To: 24 * hour}
	next := &block.Manifest{Version: 1, To: 24 * hour, Shard: block.Shard{Samples: 1}}
	if err := Publish(t.Context(), inner, "t", old); err != nil {
		t.Fatal(err)
	}
	bkt := &replacingBucket{inner, func() {
		if err := errors.Join(Publish(t.Context(), inner, "t", next), Unpublish(t.Context(), inner, old.Name())); err != nil {
			t.Error(err)
		}
	}}
	all, err := List(t.Context(), bkt, "t", nil)
	if err != nil || len(all) != 1 || all[0].Name() != next.Name() {
		t.Errorf("got %v, %v, want only the replacement", all, err)
	}
}

// cleaningBucket calls clean before each listing of raw manifests, which follows the listing of their backups.
type cleaningBucket struct {
	objstore.Bucket
	clean func() error
}

func (c cleaningBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	if dir == path.Join(block.TenantPrefix("t"), block.RawDir)+"/" {
		if err := c.clean(); err != nil {
			return err
		}
	}
	return c.Bucket.Iter(ctx, dir, f, o...)
}

// A listing succeeds even if cleanup keeps deleting blocks whose backups it has already seen.
func TestListDuringCleanup(t *testing.T) {
	inner := objstore.NewInMemBucket()
	var names []string
	for i := range int64(10) {
		m := &block.Manifest{Version: 1, To: 24 * hour, Shard: block.Shard{Samples: i}}
		if err := Publish(t.Context(), inner, "t", m); err != nil {
			t.Fatal(err)
		}
		names = append(names, m.Name())
	}
	all, err := List(t.Context(), cleaningBucket{inner, func() error {
		name := names[0]
		names = names[1:]
		return Unpublish(t.Context(), inner, name)
	}}, "t", nil)
	if err != nil || len(all) != len(names) {
		t.Errorf("got %d blocks and error %v, want %d blocks", len(all), err, len(names))
	}
}

// A bit flip in any byte of a manifest must be detected.
func TestListCorruptManifest(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	m := &block.Manifest{
		Version: 1, From: from, To: from + 24*hour, Sources: []ulid.ULID{{1}}, ReplicaLabels: []string{"replica"},
		Shard: block.Shard{SeriesTable: block.File{Name: "a", Bytes: 7}},
		Data:  []block.File{{Name: "b", Bytes: 9, Metrics: []string{"util"}}},
	}
	if err := Publish(t.Context(), bkt, "t", m); err != nil {
		t.Fatal(err)
	}
	if all, err := List(t.Context(), bkt, "t", nil); err != nil || len(all) != 1 || !reflect.DeepEqual(all[0], m) {
		t.Fatalf("got %v, %v, want %v", all, err, m)
	}
	r, err := bkt.Get(t.Context(), m.Name())
	if err != nil {
		t.Fatal(err)
	}
	data, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}
	if err := Unpublish(t.Context(), bkt, m.Name()); err != nil { // Deletes the backup.
		t.Fatal(err)
	}
	for i := range data {
		corrupt := bytes.Clone(data)
		corrupt[i] ^= 1
		if err := bkt.Upload(t.Context(), m.Name(), bytes.NewReader(corrupt)); err != nil {
			t.Fatal(err)
		}
		if all, err := List(t.Context(), bkt, "t", nil); err == nil || len(all) != 1 || all[0].Err() == nil {
			t.Fatalf("byte %d changed to %q: got %+v, want one corrupt manifest", i, corrupt[i], all)
		}
	}
}
