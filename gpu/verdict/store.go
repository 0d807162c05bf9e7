package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/pkg/series"
)

const maxVerdictBytes = 1 << 20

func verdictObject(tenant string, number int) string {
	return fmt.Sprintf("__varve__/corrections/%s/%06d.json", tenant, number)
}

// storedVerdict identifies the content of an object. The name alone does not: a deleted tenant's names are used again,
// and an operator may replace a corrupt object.
type storedVerdict struct {
	name     string
	number   int
	modified int64 // Unix nanoseconds.
}

const (
	// bucketTimeout limits a call to the bucket, which a request or a correction waits for.
	bucketTimeout = 10 * time.Second
	// verdictCacheBytes holds about 15,000 verdicts.
	verdictCacheBytes         = 8 << 20
	maxConcurrentVerdictReads = 32
)

// Store keeps the verdicts of all tenants in a bucket. It is safe for concurrent use.
type Store struct {
	bucket objstore.Bucket
	cache  *lru.Cache[storedVerdict, Verdict]
}

// NewStore returns a Store.
func NewStore(bkt objstore.Bucket) *Store {
	return &Store{bucket: bkt, cache: lru.New[storedVerdict, Verdict](verdictCacheBytes)}
}

// Read lists a tenant's verdicts. It downloads only those that it has not seen, because every recomputation of
// the GPU model needs all of them.
func (s *Store) Read(ctx context.Context, tenant string) (Log, error) {
	objects, err := s.list(ctx, tenant)
	if err != nil {
		return nil, series.Errorf(series.Unavailable, "list the verdicts: %w", err)
	}
	if err := checkConsecutive(tenant, objects); err != nil {
		return nil, err
	}
	log := make(Log, len(objects))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentVerdictReads)
	for i, object := range objects {
		if v, ok := s.cache.Get(object); ok {
			log[i] = v
			continue
		}
		group.Go(func() (err error) {
			log[i], err = s.load(ctx, object)
			return err
		})
	}
	return log, group.Wait()
}

// checkConsecutive fails if a verdict is missing before the last one. Without it, bills would silently change.
func checkConsecutive(tenant string, objects []storedVerdict) error {
	for i, object := range objects {
		if object.number > i+1 {
			return series.Errorf(series.Corrupt, `%s is missing; restore a backup or, to do without that verdict, store `+
				`{"verdict": "withdrawn"} under its name`, verdictObject(tenant, i+1))
		}
	}
	return nil
}

// list returns the objects of a tenant's verdicts, oldest first.
func (s *Store) list(ctx context.Context, tenant string) (objects []storedVerdict, _ error) {
	ctx, cancel := context.WithTimeout(bucket.LimitWait(ctx), bucketTimeout)
	defer cancel()
	collect := func(o objstore.IterObjectAttributes) error {
		var number int
		if _, err := fmt.Sscanf(path.Base(o.Name), "%d.", &number); err == nil && o.Name == verdictObject(tenant, number) {
			modified, _ := o.LastModified() // All supported stores report it.
			objects = append(objects, storedVerdict{name: o.Name, number: number, modified: modified.UnixNano()})
		}
		return nil
	}
	dir := path.Dir(verdictObject(tenant, 0)) + "/"
	if err := s.bucket.IterWithAttributes(ctx, dir, collect, objstore.WithUpdatedAt()); err != nil {
		return nil, err
	}
	slices.SortFunc(objects, func(a, b storedVerdict) int { return cmp.Compare(a.number, b.number) })
	return objects, nil
}

// load downloads a verdict, and adds it to the cache.
func (s *Store) load(ctx context.Context, object storedVerdict) (v Verdict, _ error) {
	ctx, cancel := context.WithTimeout(bucket.LimitWait(ctx), bucketTimeout)
	defer cancel()
	data, err := bucket.ReadObject(ctx, s.bucket, object.name, maxVerdictBytes)
	if err != nil {
		return v, series.Errorf(series.Unavailable, "%w", err)
	}
	err = format.Unmarshal(data, &v)
	if errors.Is(err, format.ErrNewer) {
		return v, series.Errorf(series.Unavailable, "%s: %w", object.name, err)
	}
	if err != nil {
		return v, series.Errorf(series.Corrupt, "decode %s (if it is corrupt, move it away and restore a backup): %w",
			object.name, err)
	}
	v.Number = object.number // The field is optional.
	approximateBytes := int64(len(data) + 256)
	s.cache.Put(object, v, approximateBytes)
	return v, nil
}

// Append stores v, unless another verdict has been stored under its number.
func (s *Store) Append(ctx context.Context, tenant string, v Verdict) error {
	// It needs no nonce. Equal content is the same verdict by one author at one instant, and both requests may succeed.
	data, err := format.Marshal(v)
	if err != nil {
		return err
	}
	return bucket.CreateObject(ctx, s.bucket, verdictObject(tenant, v.Number), data)
}
