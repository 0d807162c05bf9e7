package series

import (
	"fmt"
	"slices"
	"strings"
)

// Reason identifies why data was rejected. Reasons appear in metric labels and HTTP responses, so the set is fixed and
// the values must remain stable.
type Reason string

// NotRejected takes the place of a reason for a sample that was shed; see [AppendResult.Shed].
const NotRejected = Reason("")

// Rejection reasons.
const (
	// Invalid label sets.
	ReasonMissingName    Reason = "missing_metric_name"
	ReasonEmptyLabelName Reason = "empty_label_name"
	ReasonDuplicateLabel Reason = "duplicate_label_name"
	ReasonInvalidUTF8    Reason = "invalid_utf8"
	ReasonTooManyLabels  Reason = "too_many_labels"
	ReasonLabelTooLong   Reason = "label_too_long"
	ReasonReservedName   Reason = "reserved_name"

	// Invalid samples.
	ReasonTooFarInFuture   Reason = "too_far_in_future"
	ReasonTimestampInvalid Reason = "timestamp_invalid"
	ReasonTooOld           Reason = "too_old"
	ReasonConflict         Reason = "conflicting_value"
	ReasonDeleted          Reason = "deleted"
	ReasonInvalidHistogram Reason = "invalid_histogram"
	ReasonMixedSamples     Reason = "floats_and_histograms"

	// Unsupported OTLP data points.
	ReasonDeltaTemporality Reason = "delta_temporality"
	ReasonUntranslatable   Reason = "untranslatable"

	// The tenant's relabeling has dropped the series, or given it another metric name. It is no error for a sender.
	ReasonRelabeled Reason = "dropped_by_relabeling"
	// Relabeling has given the series the same labels as another one that is receiving samples.
	ReasonRelabelCollision Reason = "relabel_collision"
	// The tenant has reached its series limit.
	ReasonSeriesLimit Reason = "series_limit"
	// The ingester has lacked memory for new series for so long that it rejects them instead of asking for a retry,
	// because a sender that keeps retrying one request also holds back the samples of its existing series.
	ReasonMemoryFull Reason = "memory_full"
	// Ingesters rejected the request as a whole, for example because they have reached their maximum number of tenants.
	ReasonRequestRejected Reason = "request_rejected"

	// Refusals that ask for a retry. An AppendResult has neither.
	ReasonRetryLater  Reason = "retry_later"  // Of single samples; see AppendResult.Shed.
	ReasonRateLimited Reason = "rate_limited" // Of a whole request, before it is read.

	// Dropped exemplars and metadata. These never fail the request.
	ReasonExemplarInvalid   Reason = "exemplar_invalid"
	ReasonExemplarTooLong   Reason = "exemplar_too_long"
	ReasonExemplarNoSeries  Reason = "exemplar_without_series"
	ReasonExemplarsDisabled Reason = "exemplars_disabled"
	ReasonMetadataLimit     Reason = "metadata_limit"
	ReasonMetadataInvalid   Reason = "metadata_invalid"
)

// Rejections counts rejected items by reason and keeps the message of the first one.
type Rejections struct {
	// First describes the first rejection. It is valid UTF-8 of bounded length.
	First  string
	counts []reasonCount // A request has few distinct reasons, so a slice is faster than a map.
}

type reasonCount struct {
	reason Reason
	n      int
}

// Add records n rejections. It calls message, which may be nil, only if these are the first.
func (r *Rejections) Add(reason Reason, n int, message func() string) {
	if n <= 0 {
		return
	}
	if len(r.counts) == 0 && message != nil {
		r.First = message()
	}
	for i := range r.counts {
		if r.counts[i].reason == reason {
			r.counts[i].n += n
			return
		}
	}
	r.counts = append(r.counts, reasonCount{reason: reason, n: n})
}

// Merge adds the counts of other to r. If r is not empty, it keeps its first message.
func (r *Rejections) Merge(other *Rejections) {
	for _, c := range other.counts {
		r.Add(c.reason, c.n, func() string { return other.First })
	}
}

// Total returns the number of rejected items.
func (r *Rejections) Total() int {
	n := 0
	for _, c := range r.counts {
		n += c.n
	}
	return n
}

// Count returns the number of items that were rejected for any of the given reasons.
func (r *Rejections) Count(reasons ...Reason) (n int) {
	for _, c := range r.counts {
		if slices.Contains(reasons, c.reason) {
			n += c.n
		}
	}
	return n
}

// Each calls f for every reason, in order of first occurrence.
func (r *Rejections) Each(f func(reason Reason, n int)) {
	for _, c := range r.counts {
		f(c.reason, c.n)
	}
}

func (r *Rejections) reset() {
	r.First = ""
	r.counts = r.counts[:0]
}

// Error returns the first message followed by the counts, sorted by reason so that the text is deterministic.
func (r *Rejections) Error() string {
	parts := make([]string, 0, len(r.counts))
	for _, c := range r.counts {
		parts = append(parts, fmt.Sprintf("%s: %d", c.reason, c.n))
	}
	slices.Sort(parts)
	return fmt.Sprintf("%s; rejected %d in total (%s)", r.First, r.Total(), strings.Join(parts, ", "))
}

// AppendResult is the outcome of appending a Batch.
type AppendResult struct {
	// Samples, Histograms and Exemplars count the stored items, including exact duplicates of existing samples.
	Samples    int
	Histograms int
	Exemplars  int
	// Rejected counts permanently rejected samples and histograms, which cause a 400 response.
	Rejected Rejections
	// Dropped counts discarded exemplars and metadata, which do not fail the request.
	Dropped Rejections
	// Shed counts samples and histograms that were refused only for now, for example for lack of memory. The request
	// then fails with ShedErr so that the sender retries it, even though its other samples were stored.
	Shed    int
	ShedErr error
	// Unknown lists the indexes of batch entries that have no labels and an unrecognized Ref. Their samples are neither
	// stored nor rejected, and must be resent with labels.
	Unknown []int

	// OnNotStored, which is optional, is called for each sample in Rejected or Shed and for each exemplar in Dropped.
	// reason is [NotRejected] for a shed sample. Reset does not clear it.
	//
	// entry is an index into Batch.Entries. pos is the item's index within that entry, counting floats, then
	// histograms, then exemplars, each stably sorted by timestamp. All ingesters therefore report the same pos for the
	// same item.
	OnNotStored func(entry, pos int, reason Reason)
}

// NotStored calls OnNotStored if it is set.
func (a *AppendResult) NotStored(entry, pos int, reason Reason) {
	if a.OnNotStored != nil {
		a.OnNotStored(entry, pos, reason)
	}
}

// Reset empties a.
func (a *AppendResult) Reset() {
	a.Samples = 0
	a.Histograms = 0
	a.Exemplars = 0
	a.Rejected.reset()
	a.Dropped.reset()
	a.Shed = 0
	a.ShedErr = nil
	a.Unknown = a.Unknown[:0]
}
