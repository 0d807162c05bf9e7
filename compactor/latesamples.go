package compactor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// holdBackLateSamples returns the merges that add no samples to a series whose raw samples have expired. Ingesters and
// the importer reject such samples, but an ingester that was down for a week can still upload some that it has
// acknowledged. After a merge, the series' aggregates would be rebuilt from those few samples alone. The day therefore
// stays as it is until the aggregates expire or an operator intervenes.
func (c *Compactor) holdBackLateSamples(ctx context.Context, t *tenantView, merges []mergeJob) ([]mergeJob, error) {
	var errs []error
	known := t.state.lateSamples
	t.state.lateSamples = map[string]bool{}
	t.state.heldDays = nil

	var allowed []mergeJob
	for _, j := range merges {
		hasExpiredData := slices.ContainsFunc(j.inputs, func(m *block.Manifest) bool { return !m.FullyRetained() })
		if !hasExpiredData {
			allowed = append(allowed, j)
			continue
		}

		// The search reads the inputs, so its result is cached for as long as the blocks stay the same.
		downsampled := j.period.Downsampled()
		key := fmt.Sprint(j.From, t.replicaLabels)
		for _, m := range slices.Concat(j.inputs, downsampled) {
			key += fmt.Sprint(m.Name(), len(m.Tombstones()))
		}
		late, ok := known[key]
		if !ok {
			var err error
			if late, err = c.findLateSamples(ctx, t, j, downsampled); err != nil {
				errs = append(errs, fmt.Errorf("%s: look for expired series: %w", j.describe(), err))
				continue
			}
		}
		t.state.lateSamples[key] = late
		if late {
			t.state.heldDays = append(t.state.heldDays, j.TimeRange)
			continue
		}
		allowed = append(allowed, j)
	}
	return allowed, errors.Join(errs...)
}

// isHeldByLateSamples reports whether the last call of holdBackLateSamples has left a day as it is.
func (t *tenantView) isHeldByLateSamples(day *catalog.Period) bool {
	return slices.ContainsFunc(t.state.heldDays, day.Overlaps)
}

// findLateSamples logs each input of j that has samples of an expired series, and reports whether there is any.
func (c *Compactor) findLateSamples(
	ctx context.Context, t *tenantView, j mergeJob, downsampled []*block.Manifest,
) (found bool, err error) {
	if err := os.MkdirAll(c.cfg.Dir, 0o777); err != nil {
		return false, err
	}
	space := mapped.NewSpace(c.cfg.Dir)
	defer space.Close(&err)

	reader := c.newReader()
	for i, m := range j.inputs {
		// m is late if it has a series that retention has removed from another input, but whose aggregates remain.
		// Given no other inputs, ClosedSeries would assume that the raw block was deleted by hand, and report m's own
		// series.
		others := slices.Delete(slices.Clone(j.inputs), i, i+1)
		if len(others) == 0 {
			continue
		}
		closed, err := reader.ClosedSeries(ctx, space, t.name, j.TimeRange, others, downsampled, t.replicaLabels)
		if err != nil {
			return false, err
		}
		if closed.IsEmpty() {
			continue
		}
		example := labels.EmptyLabels()
		err = reader.EachSeries(ctx, t.name, nil, scan.FullRanges(j.inputs[i:i+1]), m.From, m.MaxTime(),
			func(ls labels.Labels, _ *scan.Cursor, _ source.Ref) error {
				if example.IsEmpty() && closed.Has(ls) {
					example = ls
				}
				return nil
			})
		if err != nil {
			return false, err
		}
		if !example.IsEmpty() {
			found = true
			c.opts.Logger.Warn("not compacting day, samples arrived for a series whose raw samples have expired",
				"tenant", t.name, "day", time.UnixMilli(j.From).UTC().Format(time.DateOnly),
				"block", m.Name(), "series", example.String())
		}
	}
	return found, nil
}
