package catalog

import (
	"encoding/json"
	"errors"
	"slices"
	"sync"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// A compiled regular expression is about 300 times as large as its text, and every process reads every tenant's
// catalog. A version therefore holds selectors as text, and keeps them compiled only while their operation is active.

// selectorCache compiles the selectors of each active tombstone on first use. Successive versions share the results.
type selectorCache map[ulid.ULID]func() ([]block.Selector, error)

// next returns the cache of a later version, which has the given operations.
func (c selectorCache) next(ops []Operation) selectorCache {
	next := selectorCache{}
	for _, op := range ops {
		if !op.State.Active() {
			continue
		}
		for _, t := range op.Tombstones {
			compile, ok := c[t.ID]
			// The selectors of an ID change in only one way: recompute.joinFence empties them when it merges two adjacent
			// tombstones of a rule backfill. The cached ones are then stale.
			if !ok || len(t.Series) == 0 {
				compile = sync.OnceValues(t.ParseSeries)
			}
			next[t.ID] = compile
		}
	}
	return next
}

// Compile returns the tombstones of an operation of v, ready for matching. For an operation that is no longer active,
// each call compiles them again. It returns a series.Corrupt error for a selector that Varve cannot have written.
func (v *Version) Compile(op Operation) ([]*block.Tombstone, error) {
	var tombstones []*block.Tombstone
	for _, t := range op.Tombstones {
		compile, ok := v.selectors[t.ID]
		if !ok {
			compile = t.ParseSeries
		}
		selectors, err := compile()
		if err != nil { // The error quotes the selector, which readers must not see.
			return nil, series.Errorf(series.Corrupt, `%s has an invalid selector; see "varve bucket log"`, op)
		}
		tombstones = append(tombstones, &block.Tombstone{
			ID: t.ID, From: t.From, To: t.To, Series: selectors, Metrics: t.Metrics, State: op.State,
		})
	}
	return tombstones, nil
}

// Deletions returns the deletions of series and of the tenant in any state, oldest first. Each has one tombstone.
func (v *Version) Deletions() []Operation {
	return slices.DeleteFunc(slices.Clone(v.Operations), func(op Operation) bool { return !op.Kind.isDeletion() })
}

func (k Kind) isDeletion() bool { return k == KindDeletion || k == KindTenantDeletion }

// Tombstones returns the tombstones of the active deletions, oldest first. If Compile fails for some, it returns the
// others along with the error.
func (v *Version) Tombstones() ([]*block.Tombstone, error) {
	var active []*block.Tombstone
	var errs []error
	for _, op := range v.Operations {
		if op.Kind.isDeletion() && op.State.Active() {
			tombstones, err := v.Compile(op)
			active = append(active, tombstones...)
			errs = append(errs, err)
		}
	}
	return active, errors.Join(errs...)
}

// Limits on a tenant's deletions. They apply only to new requests, so a catalog that exceeds them stays readable.
const (
	// maxActiveDeletions bounds the work that tombstones add to each query and late sample.
	maxActiveDeletions = 1000
	// maxCompiledBytes bounds the memory of the active deletions in each process. It allows for about 55 kB of regular
	// expressions, or 40,000 UUIDs in sets such as a|b.
	maxCompiledBytes = 16 << 20
	// maxHistoryBytes bounds the JSON of the deletions and rule backfills in any state, which every catalog checkpoint
	// repeats. It allows for about 40,000 short ones.
	maxHistoryBytes = 16 << 20
	// maxMetricNames bounds the names in the Metrics of all tombstones, to about a quarter of maxHistoryBytes.
	maxMetricNames = 100_000
)

// hasRoomForMetrics reports whether the history can keep t.Metrics. The deletion itself does not need them.
func (v *Version) hasRoomForMetrics(t block.StoredTombstone) bool {
	names := len(t.Metrics)
	for _, op := range v.Deletions() {
		names += len(op.Tombstones[0].Metrics)
	}
	return names <= maxMetricNames
}

// checkRoomForDeletion returns a series.Invalid error if t would take the active deletions beyond their limits.
func (v *Version) checkRoomForDeletion(t block.StoredTombstone) error {
	const advice = "cancel some, or wait until they have completed"
	active := v.Active(KindDeletion)
	if len(active) >= maxActiveDeletions {
		return series.Errorf(series.Invalid, "delete series: %d deletions are in progress, limit is %d; %s",
			len(active), maxActiveDeletions, advice)
	}

	// The limiter adds up all that it checks. The new selectors go first, to tell whether they alone are too large.
	limiter := promparser.Limiter{MaxBytes: maxCompiledBytes}
	for _, selector := range t.Series {
		if err := limiter.Check(selector); err != nil {
			return series.Errorf(series.Invalid, "delete series: the selectors exceed a limit: %w; split the request, or "+
				"use lists such as a|b without dots or other special characters", err)
		}
	}
	for _, op := range active {
		for _, selector := range op.Tombstones[0].Series {
			if err := limiter.Check(selector); err != nil {
				return series.Errorf(series.Invalid, "delete series: together with those of the %s in progress, the "+
					"selectors exceed a limit: %w; %s", cliutil.Plural(len(active), "deletion"), err, advice)
			}
		}
	}
	return nil
}

// CheckRoomInHistory returns a series.Invalid error once the deletions and rule backfills that the tenant has ever made
// have reached their limit. None is ever forgotten, so callers exempt operators, who could otherwise never delete
// again.
func (v *Version) CheckRoomInHistory() error {
	data, err := json.Marshal(v.withTombstones())
	if err != nil {
		return err
	}
	if len(data) >= maxHistoryBytes {
		return series.Errorf(series.Invalid, "the record of the tenant's past deletions and backfills has reached its "+
			"limit of %s; further ones need a credential for all tenants", cliutil.Bytes(maxHistoryBytes))
	}
	return nil
}

// withTombstones returns the deletions and the replacing backfills.
func (v *Version) withTombstones() []Operation {
	return slices.DeleteFunc(slices.Clone(v.Operations), func(op Operation) bool { return len(op.Tombstones) == 0 })
}
