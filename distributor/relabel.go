package distributor

import (
	"bytes"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// Relabeling runs only when a label set is first seen. The labelCache keeps the outcome, and is replaced when the
// tenant's rules change.

// resolve relabels and validates raw labels. It returns nil if any writer may store them as they are, and an error for
// malformed protobuf. Validation comes last, so that a rule can remove a label that is too long.
//
// A relabeled series gets an origin, a hash of its labels as sent, which tells apart series that relabeling has made
// equal.
func (lv *labelValidator) resolve(raw []byte, rules []*relabel.Config) (*nonCanonical, error) {
	relabeled := raw
	var origin uint64
	renamed := false
	// The rules are written for senders. One that keeps only some scrape jobs would drop all results of the GPU model.
	if len(rules) > 0 && lv.load(raw) && !series.IsModelMetric(lv.builder.Get(model.MetricNameLabel)) {
		before := lv.encodeBuilder()
		name := lv.builder.Get(model.MetricNameLabel)
		if !relabel.ProcessBuilder(&lv.builder, rules...) {
			return droppedByRule, nil
		}
		if after := lv.encodeBuilder(); !bytes.Equal(before, after) {
			relabeled = after
			renamed = lv.builder.Get(model.MetricNameLabel) != name
			origin = xxhash.Sum64(before) | 1 // Never 0, which means that the labels are unchanged.
		}
	}

	canonical, invalid, err := lv.validate(relabeled)
	if err != nil {
		return nil, err
	}
	if invalid != nil {
		if origin != 0 {
			invalid.message += " after relabeling"
		}
		return &nonCanonical{invalid: invalid}, nil
	}

	// Canonical labels are sorted and have no empty values. Some metric names are reserved for the ruler or for admins.
	switch needs := neededPrivilege(canonical); {
	case !bytes.Equal(canonical, raw):
		return &nonCanonical{labels: bytes.Clone(canonical), origin: origin, renamed: renamed, needs: needs}, nil
	case needs == privilegeRuler:
		return onlyForRuler, nil
	case needs != privilegeClient:
		return &nonCanonical{needs: needs}, nil
	}
	return nil, nil
}

// droppedByRule marks the label sets that relabeling drops. It is recognized by its address.
var droppedByRule = &nonCanonical{}

// onlyForRuler is shared by the series of the GPU model, of which a large fleet has millions.
var onlyForRuler = &nonCanonical{needs: privilegeRuler}

// load fills lv.builder with raw. It returns false for labels that are malformed, repeated or far too many, all of
// which validate rejects. The number of labels is limited because the builder takes quadratic time.
func (lv *labelValidator) load(raw []byte) bool {
	lv.builder.Reset(labels.EmptyLabels())
	count := 0
	for len(raw) > 0 {
		name, value, rest, err := remotewrite.NextLabel(raw)
		if err != nil {
			return false
		}
		raw = rest
		if len(value) == 0 {
			continue
		}

		count++
		tooMany := count > 2*lv.maxLabels // Rules may still bring a smaller excess within the limit.
		repeated := lv.builder.Get(string(name)) != ""
		if tooMany || repeated {
			return false
		}
		lv.builder.Set(string(name), string(value))
	}
	return true
}

// encodeBuilder returns the labels of lv.builder in canonical form.
func (lv *labelValidator) encodeBuilder() []byte {
	lv.pairs = lv.pairs[:0]
	lv.builder.Range(func(l labels.Label) {
		lv.pairs = append(lv.pairs, labelPair{name: bytesOf(l.Name), value: bytesOf(l.Value)})
	})
	slices.SortFunc(lv.pairs, compareNames)
	return bytes.Clone(lv.encode())
}

// dropSeries removes a series that relabeling drops. It is neither an error nor charged to the rate limit.
func (req *request) dropSeries(s *remotewrite.Series) {
	req.relabelDrops.Samples += s.Samples.Len()
	req.relabelDrops.Histograms += s.Histograms.Len() + s.BadHistograms
	req.relabelDrops.Exemplars += s.Exemplars.Len()
	req.removeFromBatch(s)
}

// advanceStaleMarkers moves the stale markers of a relabeled series 1 ms earlier. When a dropped label changes its
// value, the marker of the old series and the first sample of the new one have the same timestamp, and would conflict.
func (req *request) advanceStaleMarkers(s *remotewrite.Series) {
	for i := s.Samples.From; i < s.Samples.To; i++ {
		if x := &req.batch.Samples[i]; value.IsStaleNaN(x.V) {
			x.T--
		}
	}
	for i := s.Histograms.From; i < s.Histograms.To; i++ {
		if x := &req.batch.Histograms[i]; series.IsStale(0, x.H, x.FH) {
			x.T--
		}
	}
}
