package distributor

import (
	"slices"

	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
)

// appendOutOfRange adds a batch entry for req.outOfRange, the readings that filterSamples took from the series source.
// These are values that no GPU can have measured. They go to a separate series; see package outofrange.
func (req *request) appendOutOfRange(t *tenantState, source *cacheEntry) error {
	samples := req.outOfRange
	req.outOfRange = samples[:0]

	// The scratch buffer holds the source's labels, followed by the labels that are derived from them.
	sourceLabels := source.appendLabels(req.scratch[:0])
	req.scratch = outofrange.AppendLabels(sourceLabels, sourceLabels)
	raw := req.scratch[len(sourceLabels):]

	// Unlike lookup, this does not update the cache's prediction of which series comes next, because the next request
	// will probably not have this series.
	// It also skips validation: the source is valid, and the added label must not count against the sender's limit.
	e, err := req.entryWithLabels(t, raw)
	if err != nil {
		return err
	}
	if t.cache.find(e) == noRecord {
		_, unshared := t.cache.insert(e, raw, nil) // nil declares the labels valid and canonical.
		if err := req.hold(unshared); err != nil {
			return err
		}
	}
	if e.nonCanonical == droppedByRule { // A client has sent this very series, and a rule drops it.
		req.relabelDrops.Samples += len(samples)
		req.received -= len(samples) // It excludes what relabeling drops.
		return nil
	}
	if v := e.validationError(req.privilege); v != nil { // A client has sent this very series, with too many labels.
		req.local.Rejected.Add(v.reason, len(samples), func() string { return v.message })
		return nil
	}

	samples = slices.DeleteFunc(samples, func(s series.Sample) bool { return !req.checkNotDeleted(s.T, e) })
	if len(samples) == 0 {
		return nil
	}

	// filterSamples has already truncated the batch after the source's samples, so these can follow them.
	b := &req.batch
	at := rangeAt(len(b.Samples))
	b.Samples = append(b.Samples, samples...)
	at.To = uint32(len(b.Samples))
	b.Entries = append(b.Entries, series.Entry{Ref: e.ref, Samples: at})
	req.entries = append(req.entries, e) // Parallel to b.Entries.
	req.diverted += len(samples)
	return nil
}
