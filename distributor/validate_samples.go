package distributor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// minTimestamp is the lowest valid timestamp, 2000-01-01 UTC. Earlier timestamps are almost certainly unset or in the
// wrong unit.
const minTimestamp = 946_684_800_000

// filterSamples removes the invalid samples of s. If divert is set, it moves out-of-range readings to req.outOfRange.
// Those are values that a GPU metric cannot have. They are stored in a separate series; see package outofrange.
func (req *request) filterSamples(s *remotewrite.Series, e *cacheEntry, divert bool) {
	samples := req.batch.Samples[s.Samples.From:s.Samples.To]
	kept := 0
	for i := range samples {
		sample := samples[i]
		if !req.checkTimestamp(sample.T, e) {
			continue
		}
		if sample.ST != 0 {
			sample.ST = req.checkStartTimestamp(sample.ST, sample.T)
		}
		if r := e.class.valueRange; r != nil && r.Excludes(sample.V) && divert {
			req.outOfRange = append(req.outOfRange, sample)
			continue
		}
		samples[kept] = sample
		kept++
	}
	s.Samples.To = s.Samples.From + uint32(kept)
	req.batch.Samples = req.batch.Samples[:s.Samples.To]
}

func (req *request) filterHistograms(s *remotewrite.Series, e *cacheEntry) {
	histograms := req.batch.Histograms[s.Histograms.From:s.Histograms.To]
	kept := histograms[:0]
	for _, h := range histograms {
		if !req.checkTimestamp(h.T, e) {
			continue
		}
		if err := cmp.Or(normalizeHistogram(&h), checkBuckets(h)); err != nil {
			req.local.Rejected.Add(series.ReasonInvalidHistogram, 1, func() string {
				return fmt.Sprintf("series %s: native histogram at timestamp %d: %s", e, h.T, err)
			})
			continue
		}
		if h.ST != 0 {
			h.ST = req.checkStartTimestamp(h.ST, h.T)
		}
		kept = append(kept, h)
	}
	clear(histograms[len(kept):])
	s.Histograms.To = s.Histograms.From + uint32(len(kept))
	req.batch.Histograms = req.batch.Histograms[:s.Histograms.To]
}

// checkTimestamp reports whether t is valid. If not, it records the rejection of one sample of e.
func (req *request) checkTimestamp(t int64, e *cacheEntry) bool {
	// Most samples are newer than every deletion. minUndeleted is never below minTimestamp; see setTombstones.
	if t >= req.minUndeleted && t <= req.maxTime {
		return true
	}
	if t >= minTimestamp && t <= req.maxTime {
		return req.checkNotDeleted(t, e)
	}
	reason := series.ReasonTimestampInvalid
	if t > req.maxTime {
		reason = series.ReasonTooFarInFuture
	}
	req.noteLoss(e, reason)
	req.local.Rejected.Add(reason, 1, func() string {
		return fmt.Sprintf("series %s: %s", e, describeBadTimestamp(t, req.now, req.maxTime))
	})
	return false
}

// checkStartTimestamp returns st if it is valid for a sample at t, and otherwise 0. Start timestamps are optional, so
// an invalid one does not cause the sample to be rejected.
func (req *request) checkStartTimestamp(st, t int64) int64 {
	if st >= minTimestamp && st <= t {
		return st
	}
	req.droppedStarts++
	return 0
}

// describeBadTimestamp explains why t is invalid, with a hint if it appears to be in the wrong unit.
func describeBadTimestamp(t, now, maxTime int64) string {
	msg := fmt.Sprintf("timestamp %d is before 2000-01-01", t)
	if t > maxTime {
		msg = fmt.Sprintf("timestamp %d is too far in the future (more than %s after %s)", t,
			time.Duration(maxTime-now)*time.Millisecond, time.UnixMilli(now).UTC().Format(time.RFC3339))
	}
	// A unit is plausible if it puts the timestamp within the last 20 years.
	const twentyYears = 20 * 365 * 86_400_000
	plausible := func(ms int64) bool { return ms > now-twentyYears && ms <= maxTime }
	unit := ""
	switch {
	case t > 0 && t < minTimestamp && plausible(t*1000):
		unit = "seconds"
	case plausible(t / 1_000):
		unit = "microseconds"
	case plausible(t / 1_000_000):
		unit = "nanoseconds"
	default:
		return msg
	}
	return msg + "; it appears to be in " + unit + " instead of milliseconds"
}

// normalizeHistogram validates h. If its resolution is higher than Prometheus supports, it is reduced first.
func normalizeHistogram(h *series.Histogram) error {
	if fh := h.FH; fh != nil {
		if fh.Schema > histogram.ExponentialSchemaMax && histogram.IsExponentialSchemaReserved(fh.Schema) {
			if err := fh.ReduceResolution(histogram.ExponentialSchemaMax); err != nil {
				return err
			}
		}
		return fh.Validate()
	}
	if h.H.Schema > histogram.ExponentialSchemaMax && histogram.IsExponentialSchemaReserved(h.H.Schema) {
		if err := h.H.ReduceResolution(histogram.ExponentialSchemaMax); err != nil {
			return err
		}
	}
	return h.H.Validate()
}

// maxHistogramBuckets limits a native histogram. A bucket can take one bit on disk, but takes eight bytes in each copy
// that is decoded, and any tiny sample with the same timestamp causes that. Client libraries usually stop at 160, and
// the limit suffices for values from 1 to 2^64 at the highest resolution.
const maxHistogramBuckets = 1 << 14

// checkBuckets rejects a histogram with too many buckets, spans or custom bounds.
func checkBuckets(h series.Histogram) error {
	var n int
	if fh := h.FH; fh != nil {
		n = max(len(fh.PositiveBuckets)+len(fh.NegativeBuckets), len(fh.PositiveSpans)+len(fh.NegativeSpans),
			len(fh.CustomValues))
	} else {
		n = max(len(h.H.PositiveBuckets)+len(h.H.NegativeBuckets), len(h.H.PositiveSpans)+len(h.H.NegativeSpans),
			len(h.H.CustomValues))
	}
	if n > maxHistogramBuckets {
		return fmt.Errorf("has %d buckets or spans, limit is %d; lower its resolution", n, maxHistogramBuckets)
	}
	return nil
}

// filterExemplars drops and counts the invalid exemplars of s, canonicalizes the labels of the rest and sorts them by
// timestamp. It fails only on malformed protobuf.
func (req *request) filterExemplars(s *remotewrite.Series, enabled bool) error {
	exemplars := req.batch.Exemplars[s.Exemplars.From:s.Exemplars.To]
	kept := exemplars[:0]
	for _, x := range exemplars {
		labels, reason, err := req.validator.validateExemplar(x.Labels)
		if err != nil {
			return fmt.Errorf("parse exemplar labels: %w", err)
		}
		badTimestamp := x.T > req.maxTime || (x.T != 0 && x.T < minTimestamp) // 0 means unknown.
		switch {
		case !enabled:
			reason = series.ReasonExemplarsDisabled
		case reason == "" && badTimestamp:
			reason = series.ReasonExemplarInvalid
		}
		if reason != "" {
			req.local.Dropped.Add(reason, 1, nil)
			continue
		}
		// The validator reuses its buffer for the next exemplar, so copy the labels.
		start := len(req.arena)
		req.arena = append(req.arena, labels...)
		x.Labels = req.arena[start:len(req.arena):len(req.arena)]
		kept = append(kept, x)
	}
	slices.SortStableFunc(kept, func(a, b series.Exemplar) int { return cmp.Compare(a.T, b.T) })
	clear(exemplars[len(kept):])
	s.Exemplars.To = s.Exemplars.From + uint32(len(kept))
	req.batch.Exemplars = req.batch.Exemplars[:s.Exemplars.To]
	return nil
}
