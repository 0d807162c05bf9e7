// Package late keeps a queue in the bucket of the time ranges in which the results of rules may be out of date.
// Distributors, imports and rulers add to it, and one ruler for each tenant works it off. See docs/design/ruler.md.
package late

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// Range is an entry of the queue. Times are in Unix milliseconds.
type Range struct {
	// Metric has received samples in the range. If Group is empty too, any metric may have.
	Metric string `json:"metric,omitempty"`
	// Group identifies a rule group whose steps in the range must be computed again.
	Group string `json:"group,omitempty"`
	From  int64  `json:"from"`
	To    int64  `json:"to"` // Inclusive.
	// Seen is the time from which evaluations have seen the change.
	Seen int64 `json:"seen"`
	// Depth counts the recomputations that have led to this one.
	Depth int `json:"depth,omitempty"`
	// Tail is set if the range only follows a recomputation of its own group, and so needs no tail of its own.
	Tail bool `json:"tail,omitempty"`
	// Shared is set if a client has written a metric that the group records.
	Shared bool `json:"shared,omitempty"`
}

// MaxDistance is how far apart ranges may be and still be merged. Covering too much only costs time.
const MaxDistance = 10 * time.Minute

// Merge sorts the ranges, and joins those of a metric or group that are close to each other. It modifies its argument.
func Merge(ranges []Range) []Range {
	slices.SortFunc(ranges, func(a, b Range) int {
		return cmp.Or(cmp.Compare(a.Metric, b.Metric), cmp.Compare(a.Group, b.Group), cmp.Compare(a.From, b.From))
	})
	merged := ranges[:0]
	for _, r := range ranges {
		i := len(merged) - 1
		if i < 0 || merged[i].Metric != r.Metric || merged[i].Group != r.Group ||
			r.From-merged[i].To > MaxDistance.Milliseconds() {
			merged = append(merged, r)
			continue
		}
		last := &merged[i]
		last.To, last.Seen = max(last.To, r.To), max(last.Seen, r.Seen)
		last.Depth, last.Shared = min(last.Depth, r.Depth), last.Shared || r.Shared
		last.Tail = last.Tail && r.Tail
	}
	return merged
}

// OfBlock returns the ranges for a block that has been added at the given time.
func OfBlock(m *block.Manifest, now time.Time) (ranges []Range) {
	for _, metric := range m.MetricNames() {
		ranges = append(ranges, Range{Metric: metric, From: m.From, To: m.To - 1, Seen: now.UnixMilli()})
	}
	return ranges
}

const (
	prefix         = "__varve__/late/"
	maxObjectBytes = 256 << 20
)

// Add writes the ranges, if there are any, as a new object.
func Add(ctx context.Context, bkt objstore.Bucket, tenant string, ranges ...Range) error {
	if len(ranges) == 0 {
		return nil
	}
	data, err := json.Marshal(ranges)
	if err != nil {
		return err
	}
	return bucket.WriteObject(ctx, bkt, path.Join(prefix, tenant, ulid.Make().String()+".json"), data)
}

// List returns the names of the objects of all tenants, by tenant.
func List(ctx context.Context, bkt objstore.BucketReader) (map[string][]string, error) {
	names, err := bucket.List(ctx, bkt, prefix, objstore.WithRecursiveIter())
	byTenant := map[string][]string{}
	for _, name := range names {
		if tenant := path.Base(path.Dir(name)); path.Ext(name) == ".json" {
			byTenant[tenant] = append(byTenant[tenant], name)
		}
	}
	return byTenant, err
}

// ErrCorrupt marks an object that cannot be decoded.
var ErrCorrupt = errors.New("corrupt object")

// Read returns the ranges of an object, or none if it has been deleted.
func Read(ctx context.Context, bkt objstore.BucketReader, name string) (ranges []Range, _ error) {
	data, err := bucket.ReadObject(ctx, bkt, name, maxObjectBytes)
	if err != nil && bkt.IsObjNotFoundErr(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(data, &ranges); err != nil {
		return nil, fmt.Errorf("%w %s: %w", ErrCorrupt, name, err)
	}
	return ranges, nil
}
