// Package registry remembers in the bucket which ingesters there are: what one of them may
// hold when nobody alive remembers it, because all who knew it have been restarted since.
// An entry is written when an ingester joins, kept up to date while it lives, and removed
// when it leaves with all its samples in the bucket, or by an operator who says so.
//
// Each writing makes an object of its own, and the latest counts. So one that comes through late, when nobody waits for it any more, as the process that sent it was killed
// or has given it up, changes nothing.
package registry

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/slots"
)

// dir is where the entries lie in the bucket, beside the tenants: no tenant has that name.
const dir = "__varve__/ingesters"

// Entry is an ingester as it is remembered.
type Entry struct {
	Name string
	Zone string
	Host string
	// Cluster is the one that the ingester belongs to; "" if an earlier version wrote the entry. A bucket has one.
	Cluster string
	// Held are the slots of which it may have samples that are not in the bucket: those it held
	// and those it owned when the entry was written.
	Held    slots.Set
	Written time.Time
	// Lost are the slots of which it had samples that are gone with its disk, though others may have them. It does not count as a
	// copy of what is older than LostAt, until what others have of that is in the bucket.
	Lost   slots.Set
	LostAt time.Time
	// Joining: it was written before the ingester took its first sample, and Held is all that it could get.
	Joining bool
	// Edition is counted up at each start of the ingester and every hour, on its disk first: a disk that has a lower number is an older copy.
	Edition uint64
	// Floor (Unix ms) is a promise: all older samples that the ingester has are in the bucket for all to see, and before it takes another one it writes a lower
	// floor here. 0: there is none.
	Floor int64
	// LostFloor is the same for what is lost: all of it that is older was in the bucket then.
	LostFloor int64
	// Scarce: this is no ingester. It notes that since Written there may be one copy only of samples in Held, which are not in the bucket yet.
	Scarce bool
	// Answered are the losses after which the ingester has brought all that it had into the bucket: by the name of
	// the entry that tells of the loss, the time (Unix ms) of the latest one.
	Answered map[string]int64
}

// InBucketBefore returns the time (Unix ms) before which all that the ingester ever acknowledged is in the bucket for all to see; 0 if it says nothing
// about that. It is true of what was acknowledged when the entry was read, and may go back later.
func (e *Entry) InBucketBefore() int64 {
	if !e.Lost.Empty() {
		return min(e.Floor, e.LostFloor)
	}
	return e.Floor
}

// Had returns the slots of which the ingester may have samples that are not in the bucket, or has lost some.
func (e *Entry) Had() slots.Set { return e.Held.Union(e.Lost) }

// document is an Entry in the bucket.
type document struct {
	Version int        `json:"version"` // 1
	Name    string     `json:"name"`
	Zone    string     `json:"zone,omitempty"`
	Host    string     `json:"host,omitempty"`
	Cluster string     `json:"cluster,omitempty"`
	Held    *slots.Set `json:"held"`
	Written time.Time  `json:"written"`

	Lost    slots.Set  `json:"lost,omitzero"`
	LostAt  *time.Time `json:"lostAt,omitempty"`
	Joining bool       `json:"joining,omitempty"`
	Edition uint64     `json:"edition,omitempty"`

	Floor     int64 `json:"floor,omitempty"`
	LostFloor int64 `json:"lostFloor,omitempty"`
	Scarce    bool  `json:"scarce,omitempty"`

	Answered map[string]int64 `json:"answered,omitempty"`
}

// folder is where the objects of an entry lie, each with the time of its writing (Unix ms) as its name.
func folder(name string) string { return path.Join(dir, url.PathEscape(name)+".d") }

func object(name string, written time.Time) string {
	return path.Join(folder(name), fmt.Sprintf("%020d.json", max(0, written.UnixMilli())))
}

// single is where earlier versions have the entry, written over again and again.
func single(name string) string { return path.Join(dir, url.PathEscape(name)+".json") }

// Writer writes one ingester's entry. It is not safe for concurrent use.
type Writer struct {
	last time.Time // of the latest attempt
}

// Write puts an entry into the bucket in place of all that were written before, also by clocks that are ahead of now. After an error it may be there, or come
// yet, and counts until the next one is written.
func (w *Writer) Write(ctx context.Context, bkt objstore.Bucket, e Entry, now time.Time) error {
	before, err := objects(ctx, bkt, e.Name)
	if err != nil {
		return fmt.Errorf("write ingester %s into the registry: %w", e.Name, err)
	}
	w.last = later(now, w.last.Add(time.Millisecond))
	if n := len(before); n > 0 {
		w.last = later(w.last, writtenAt(before[n-1]).Add(time.Millisecond))
	}
	d := document{Version: 1, Name: e.Name, Zone: e.Zone, Host: e.Host, Cluster: e.Cluster, Held: &e.Held, Written: e.Written.UTC(), Joining: e.Joining, Edition: e.Edition, Floor: e.Floor, Scarce: e.Scarce, Answered: e.Answered}
	if !e.Lost.Empty() {
		at := e.LostAt.UTC()
		d.Lost, d.LostAt, d.LostFloor = e.Lost, &at, e.LostFloor
	}
	content, err := json.Marshal(d)
	if err != nil {
		return err
	}
	if err := bkt.Upload(ctx, object(e.Name, w.last), bytes.NewReader(content)); err != nil {
		return fmt.Errorf("write ingester %s into the registry: %w", e.Name, err)
	}
	// The one before stays, so that whoever lists them at this moment finds one. What cannot be deleted now goes with the next.
	for _, old := range append(before[:max(0, len(before)-1)], single(e.Name)) {
		_ = bkt.Delete(ctx, old)
	}
	return nil
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// objects returns those of an entry, the latest last.
func objects(ctx context.Context, bkt objstore.Bucket, name string) (all []string, err error) {
	err = bkt.Iter(ctx, folder(name)+"/", func(object string) error {
		if !writtenAt(object).IsZero() {
			all = append(all, object)
		}
		return nil
	})
	slices.Sort(all)
	return all, err
}

// writtenAt returns when an object was written, zero if it is none of ours.
func writtenAt(object string) time.Time {
	digits, ok := strings.CutSuffix(path.Base(object), ".json")
	ms, err := strconv.ParseInt(digits, 10, 64)
	if !ok || err != nil {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}

// Read returns the entry called name, nil if there is none. One that cannot be understood may hold anything.
func Read(ctx context.Context, bkt objstore.Bucket, name string) (*Entry, error) {
	e, err := latest(ctx, bkt, name)
	if err != nil {
		return nil, fmt.Errorf("read ingester %s in the registry: %w", name, err)
	}
	return e, nil
}

func latest(ctx context.Context, bkt objstore.Bucket, name string) (*Entry, error) {
	old, err := read(ctx, bkt, single(name), name) // first, as it goes when there is another one
	if err != nil {
		return nil, err
	}
	for {
		all, err := objects(ctx, bkt, name)
		if err != nil || len(all) == 0 {
			return old, err
		}
		e, err := read(ctx, bkt, all[len(all)-1], name)
		switch {
		case err != nil:
			return nil, err
		case e == nil: // it is gone since, for there are later ones, or none
		case old != nil && old.Written.After(e.Written):
			return old, nil
		default:
			return e, nil
		}
	}
}

// Remove drops an entry: whatever that ingester holds is not waited for any more. It is no
// error that there is none.
func Remove(ctx context.Context, bkt objstore.Bucket, name string) error {
	all, err := objects(ctx, bkt, name)
	if err != nil {
		return fmt.Errorf("remove ingester %s from the registry: %w", name, err)
	}
	return remove(ctx, bkt, name, all)
}

// RemoveIf is Remove for an entry that may go as it is now. One that is written meanwhile stays.
func RemoveIf(ctx context.Context, bkt objstore.Bucket, name string, mayGo func(*Entry) bool) (removed bool, err error) {
	all, err := objects(ctx, bkt, name) // before the entry is read: what comes later is not among them
	if err != nil {
		return false, fmt.Errorf("remove ingester %s from the registry: %w", name, err)
	}
	e, err := Read(ctx, bkt, name)
	if err != nil || e == nil || !mayGo(e) {
		return false, err
	}
	return true, remove(ctx, bkt, name, all)
}

func remove(ctx context.Context, bkt objstore.Bucket, name string, objects []string) error {
	for _, object := range append([]string{single(name)}, objects...) { // the latest last, as it counts until then
		if err := bkt.Delete(ctx, object); err != nil && !bkt.IsObjNotFoundErr(err) {
			return fmt.Errorf("remove ingester %s from the registry: %w", name, err)
		}
	}
	return nil
}

// Reader reads all entries again and again, and those only that have changed. It is not safe for concurrent use.
type Reader struct {
	bkt  objstore.Bucket
	have map[string]Entry // by the latest object of each
}

// NewReader returns a reader that has read nothing yet.
func NewReader(bkt objstore.Bucket) *Reader {
	return &Reader{bkt: bkt, have: map[string]Entry{}}
}

// List returns all entries, by name. One that cannot be understood counts as an ingester that may
// hold anything.
func (r *Reader) List(ctx context.Context) ([]Entry, error) {
	last := map[string]string{} // the latest object of each ingester; "": its entry may be where earlier versions have it
	err := r.bkt.Iter(ctx, dir+"/", func(object string) error {
		in, file := path.Split(strings.TrimPrefix(object, dir+"/"))
		escaped, ours := strings.CutSuffix(in, ".d/")
		if in == "" {
			escaped, ours = strings.CutSuffix(file, ".json")
		}
		name, err := url.PathUnescape(escaped)
		if err != nil || !ours || in != "" && writtenAt(object).IsZero() {
			return nil // nobody wrote that
		}
		if before, ok := last[name]; in == "" || ok && before == "" {
			last[name] = ""
		} else {
			last[name] = max(before, object)
		}
		return nil
	}, objstore.WithRecursiveIter())
	if err != nil {
		return nil, fmt.Errorf("list ingesters in the registry: %w", err)
	}
	found := map[string]Entry{}
	var entries []Entry
	for _, name := range slices.Sorted(maps.Keys(last)) {
		e, known := r.have[last[name]]
		if !known {
			now, err := Read(ctx, r.bkt, name)
			if err != nil {
				return nil, fmt.Errorf("list ingesters in the registry: %w", err)
			}
			if now == nil {
				continue // removed meanwhile
			}
			e = *now
		}
		if last[name] != "" {
			found[last[name]] = e
		}
		entries = append(entries, e)
	}
	r.have = found
	return entries, nil
}

// read returns what an object says of the ingester called name, nil if it is not there.
func read(ctx context.Context, bkt objstore.Bucket, object, name string) (*Entry, error) {
	r, err := bkt.Get(ctx, object)
	if bkt.IsObjNotFoundErr(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer r.Close()
	content, err := io.ReadAll(io.LimitReader(r, 1<<20))
	if err != nil {
		return nil, err
	}
	e := understand(content)
	if e == nil || e.Name != name {
		e = &Entry{Name: name, Held: slots.All(), Written: writtenAt(object)}
	}
	return e, nil
}

// understand returns the entry that a document is, nil if it is none.
func understand(content []byte) *Entry {
	var d document
	if json.Unmarshal(content, &d) != nil || d.Held == nil || d.LostAt != nil && d.Lost.Empty() {
		return nil
	}
	e := &Entry{Name: d.Name, Zone: d.Zone, Host: d.Host, Cluster: d.Cluster, Held: *d.Held, Written: d.Written, Joining: d.Joining, Edition: d.Edition, Floor: d.Floor, LostFloor: d.LostFloor, Scarce: d.Scarce, Answered: d.Answered}
	if d.LostAt != nil {
		e.Lost, e.LostAt = d.Lost, *d.LostAt
	}
	return e
}
