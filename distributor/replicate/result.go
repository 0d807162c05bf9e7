package replicate

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/varvedb/varve/pkg/series"
)

// fillResult reports the quorum decisions in res. It counts everything as stored, then subtracts what was not.
// An entry is one series of the batch. Its tallies count the ingesters' answers for each float, then for each
// histogram, and then for each exemplar.
func (req *request) fillResult(res *series.AppendResult) {
	b := req.batch
	res.Samples = len(b.Samples)
	res.Histograms = len(b.Histograms)
	res.Exemplars = len(b.Exemplars)
	// Every rejection or request to retry gives its entry sample tallies. An entry without them has been stored,
	// because it would otherwise have failed the whole request; see count.
	entries := slices.Sorted(maps.Keys(req.sampleTallies))
	for _, i := range entries {
		req.subtractSamples(i, res)
		req.subtractExemplars(i, res)
	}
	if res.Rejected.Total() > 0 {
		res.Rejected.First = req.firstRejectionMessage(entries)
	}
	res.Dropped.Add(series.ReasonMetadataLimit, req.droppedMetadata, nil)
}

// subtractSamples moves entry i's samples that no quorum accepted from stored to rejected or shed.
// A sample is rejected if too few ingesters are left that could accept it, and shed if a retry could still reach a
// quorum. With three replicas, the votes accept, reject and unreachable shed it; see tally.decide.
func (req *request) subtractSamples(i int, res *series.AppendResult) {
	samples, _ := req.sizes(i)
	for k := range req.sampleTallies[i][:samples] {
		s := &req.sampleTallies[i][k]
		switch s.decide(req.r.cfg.ReplicationFactor) {
		case rejected:
			res.Rejected.Add(s.reason, 1, nil)
			res.NotStored(i, k, s.reason)
		case retryLater:
			res.NotStored(i, k, series.NotRejected)
			res.Shed++
			if res.ShedErr == nil {
				res.ShedErr = req.retryError(i, s)
			}
		default:
			continue
		}
		isFloat := k < req.batch.Entries[i].Samples.Len() // Floats precede histograms.
		if isFloat {
			res.Samples--
		} else {
			res.Histograms--
		}
	}
}

// retryError explains why a sample of entry i must be retried.
func (req *request) retryError(i int, s *sampleTally) error {
	// retry counts the ingesters that have shed the sample. Without any, the ingesters that answered disagree,
	// and the deciding vote is missing.
	if s.retry > 0 {
		return req.shedErr
	}
	cause := errors.Join(req.errs...)
	if cause == nil {
		cause = errors.New("ingester is down")
	}
	return series.Errorf(series.Unavailable,
		"series %s: no quorum: %d ingesters accepted a sample, %d rejected it (%s), and another is unavailable: %w",
		req.batch.Labels(i), s.accepted, s.rejected, s.reason, cause)
}

// subtractExemplars subtracts the exemplars of entry i that no quorum has accepted. Requests do not wait for a quorum
// on exemplars, so this includes undecided ones.
func (req *request) subtractExemplars(i int, res *series.AppendResult) {
	samples, _ := req.sizes(i)
	for k := range req.sampleTallies[i][samples:] {
		s := &req.sampleTallies[i][samples+k]
		if s.decide(req.r.cfg.ReplicationFactor) != stored {
			res.Exemplars--
			if s.reason != "" { // Only count it as dropped if an owner rejected it.
				res.Dropped.Add(s.reason, 1, nil)
			}
		}
	}
}

// firstRejectionMessage describes a rejected sample. Each ingester only describes the first sample that it rejects,
// and a quorum of others may have stored that one. If no rejected sample has a message, a generic one is returned.
func (req *request) firstRejectionMessage(entries []int) string {
	msg := ""
	for _, i := range entries {
		samples, _ := req.sizes(i)
		for _, s := range req.sampleTallies[i][:samples] {
			if s.decide(req.r.cfg.ReplicationFactor) != rejected {
				continue
			}
			if s.msg != "" {
				return s.msg
			}
			if msg == "" {
				msg = fmt.Sprintf("series %s: sample rejected by ingesters", req.batch.Labels(i))
			}
		}
	}
	return msg
}
