// Package late keeps a queue in the bucket of late samples, and of the steps that rules have yet to record.
// Distributors, imports and rulers add to it, and one ruler for each tenant processes it. See docs/design/ruler.md.
package late

import (
	"context"
	"errors"
	"fmt"
	"path"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
)

// Entries are the content of one object of the queue. All ranges are inclusive, and in Unix milliseconds.
type Entries struct {
	Samples []Samples `json:"samples,omitempty"`
	Gaps    []Gap     `json:"gaps,omitempty"`
	// Claim is set if Samples describes what a distributor may acknowledge within ClaimLife, rather than what it has
	// stored. The distributor deletes the object when it has reported the actual samples. One that remains after that
	// time takes the place of a report that a kill has lost.
	Claim bool `json:"claim,omitempty"`
}

// ClaimLife is how long a distributor relies on a claim. Each process measures it by its own clock.
const ClaimLife = 30 * time.Second

// Samples describes samples that were stored after rules had been evaluated at their time.
type Samples struct {
	Metrics []string `json:"metrics,omitempty"` // Empty means any metric.
	Cluster string   `json:"cluster,omitempty"` // Empty means any cluster.
	MinTime int64    `json:"from"`
	MaxTime int64    `json:"to"`
	Stored  int64    `json:"stored"` // When the last of the samples was stored.
	// Example holds the labels of one of the series, by which an operator can find the sender. Imports have none.
	Example string `json:"example,omitempty"`
}

// Unknown stands in for a record of work that was found damaged at the time now. Any step until then may need it.
func Unknown(now time.Time) Entries {
	return Entries{Samples: []Samples{{MaxTime: now.UnixMilli(), Stored: now.UnixMilli()}}}
}

// IsUnknown reports whether s rules out no metric, no cluster and no earlier time, as those of Unknown do.
func (s Samples) IsUnknown() bool { return len(s.Metrics) == 0 && s.Cluster == "" && s.MinTime == 0 }

// Gap is an evaluation gap: a range of a rule group's steps that must be computed after live evaluation has passed
// them, because they were missed or their inputs were incomplete.
type Gap struct {
	Group   string `json:"group"`
	MinTime int64  `json:"from"`
	MaxTime int64  `json:"to"`

	// For a tenant's own group, Version is its fingerprint, and Rules are the indexes of the rules that have not
	// recorded the steps from MinTime to the timestamp Missed. These rules have been evaluated at the steps from there
	// to MaxTime, but possibly before their inputs were available again.
	Version string `json:"version,omitempty"`
	Rules   []int  `json:"rules,omitempty"`
	Missed  int64  `json:"missed,omitempty"`

	// Check, instead of those, names the metric of some of the group's rules. They have been evaluated at the steps, but
	// inputs have arrived since, so their results are to be compared with new ones.
	Check string `json:"check,omitempty"`

	// For the GPU model, Cluster is the one to correct, or empty for all. Lagging is set if the gap is due to a sender
	// that does not catch up.
	Cluster string `json:"cluster,omitempty"`
	Lagging bool   `json:"lagging,omitempty"`
	// Verdicts has the numbers of the verdicts that have made a gap of the GPU model, and Causes names what else has.
	Verdicts []int    `json:"verdicts,omitempty"`
	Causes   []string `json:"causes,omitempty"`
}

const (
	prefix         = "__varve__/late/"
	maxObjectBytes = 256 << 20
)

// Add writes the entries as a new object, and returns its name. It returns "" if there are none.
func Add(ctx context.Context, bkt objstore.Bucket, tenant string, e Entries) (name string, _ error) {
	if len(e.Samples)+len(e.Gaps) == 0 {
		return "", nil
	}
	name = path.Join(prefix, tenant, ulid.Make().String()+".json")
	return name, format.WriteObject(ctx, bkt, name, e)
}

// List returns the names of the objects of a tenant, or of all tenants if it is empty, by tenant.
func List(ctx context.Context, bkt objstore.BucketReader, tenant string) (map[string][]string, error) {
	names, err := bucket.List(ctx, bkt, path.Join(prefix, tenant)+"/", objstore.WithRecursiveIter())
	byTenant := map[string][]string{}
	for _, name := range names {
		if bucket.IsJSON(name) {
			owner := path.Base(path.Dir(name))
			byTenant[owner] = append(byTenant[owner], name)
		}
	}
	return byTenant, err
}

// ErrCorrupt marks an object that cannot be decoded. Its reader must go on with Unknown.
var ErrCorrupt = errors.New("corrupt object")

// Read returns the entries of an object. The ruler that processes the queue writes the remaining gaps to a new object
// before it deletes the old ones, so no work is lost with an object that has vanished since List.
func Read(ctx context.Context, bkt objstore.BucketReader, name string) (e Entries, _ error) {
	data, err := bucket.ReadObject(ctx, bkt, name, maxObjectBytes)
	if err != nil {
		return e, err
	}
	err = format.Unmarshal(data, &e)
	if errors.Is(err, format.ErrNewer) {
		return Entries{}, fmt.Errorf("%s: %w", name, err)
	}
	if err != nil {
		return Entries{}, fmt.Errorf("%w %s: %w", ErrCorrupt, name, err)
	}
	return e, nil
}
