package rpc

import (
	"fmt"
	"math"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/storepb"
)

// This file converts requests and summaries to and from their protobuf messages.

// toRequest omits Within and SkipShardKeys, which the server derives from a ReadRequest.
func toRequest(req source.Request) *storepb.ScanRequest {
	out := &storepb.ScanRequest{
		Tenant:        req.Tenant,
		Selectors:     toSelectors(req.Selectors),
		Start:         req.Start,
		End:           req.End,
		ShardIndex:    req.Shard.Index,
		ShardCount:    req.Shard.Count,
		ReplicaLabels: req.ReplicaLabels,
		IgnoreMetric:  req.IgnoreMetric,
		LabelsOnly:    req.LabelsOnly,
		Limit:         uint64(req.Limit),
		Probe:         convert(req.Probe, toTimeRange),
	}
	if o := req.Output; o != nil {
		out.Output = &storepb.Output{Start: o.Start, End: o.End, Deduplicate: o.Deduplicate, Now: o.Now}
	}
	if b := req.Bound; b != nil {
		out.Bound = &storepb.Bound{Subjects: b.Subjects, Start: b.Start, End: b.End}
	}
	for _, pair := range req.Renames {
		out.Renames = append(out.Renames, pair[:]...)
	}
	if req.SkipUploaded {
		for id := range req.Uploaded {
			out.SkipBlocks = append(out.SkipBlocks, id[:])
		}
	}
	return out
}

// fromRequest always sets SkipUploaded, because toRequest lists blocks only if they are to be skipped. SkipAbove is not
// transferred; package quorum clears it.
func fromRequest(in *storepb.ScanRequest) (req source.Request, err error) {
	req = source.Request{
		Tenant:       in.GetTenant(),
		Start:        in.GetStart(),
		End:          in.GetEnd(),
		Shard:        encoding.Shard{Index: in.GetShardIndex(), Count: in.GetShardCount()},
		Identity:     source.Identity{ReplicaLabels: in.GetReplicaLabels(), IgnoreMetric: in.GetIgnoreMetric()},
		LabelsOnly:   in.GetLabelsOnly(),
		Limit:        int(min(in.GetLimit(), math.MaxInt32)),
		Probe:        convert(in.GetProbe(), fromTimeRange),
		Uploaded:     series.BlockSet{},
		SkipUploaded: true,
	}
	if o := in.GetOutput(); o != nil {
		req.Output = &source.Output{Start: o.GetStart(), End: o.GetEnd(), Deduplicate: o.GetDeduplicate(), Now: o.GetNow()}
	}
	if b := in.GetBound(); b != nil {
		req.Bound = &source.Bound{Subjects: b.GetSubjects(), Start: b.GetStart(), End: b.GetEnd()}
	}
	if err := req.Shard.Validate(); err != nil {
		return req, err
	}
	for pair := range slices.Chunk(in.GetRenames(), 2) {
		if len(pair) != 2 {
			return req, fmt.Errorf("label %q is renamed to nothing", pair[0])
		}
		req.Renames = append(req.Renames, [2]string(pair))
	}
	for i, b := range in.GetSkipBlocks() {
		var id ulid.ULID
		if err := id.UnmarshalBinary(b); err != nil {
			return req, fmt.Errorf("block %d: %w", i, err)
		}
		req.Uploaded[id] = struct{}{}
	}
	req.Selectors, err = fromSelectors(in.GetSelectors())
	return req, err
}

func toSelectors(selectors [][]*labels.Matcher) []*storepb.LabelMatchers {
	toMatcher := func(m *labels.Matcher) *storepb.LabelMatcher {
		return &storepb.LabelMatcher{Type: uint32(m.Type), Name: []byte(m.Name), Value: []byte(m.Value)}
	}
	return convert(selectors, func(matchers []*labels.Matcher) *storepb.LabelMatchers {
		return &storepb.LabelMatchers{Matchers: convert(matchers, toMatcher)}
	})
}

func fromSelectors(in []*storepb.LabelMatchers) ([][]*labels.Matcher, error) {
	selectors := make([][]*labels.Matcher, len(in))
	for i, selector := range in {
		for k, m := range selector.GetMatchers() {
			if m.GetType() > uint32(labels.MatchNotRegexp) {
				return nil, fmt.Errorf("selector %d, matcher %d: unknown type %d", i, k, m.GetType())
			}
			matcher, err := labels.NewMatcher(labels.MatchType(m.GetType()), string(m.GetName()), string(m.GetValue()))
			if err != nil {
				return nil, fmt.Errorf("selector %d, matcher %d of label %q: %w", i, k, m.GetName(), err)
			}
			selectors[i] = append(selectors[i], matcher)
		}
	}
	return selectors, nil
}

func toSummary(sel source.Selection) *storepb.Summary {
	s := sel.Summary()
	return &storepb.Summary{
		Series:     uint64(s.Series),
		Rows:       s.Rows,
		Metrics:    convert(s.Metrics, toBytes),
		Labels:     convert(s.Labels, toBytes),
		Histograms: s.Histograms,
		Truncated:  s.Truncated,
		Epoch:      s.Epoch,
		Occupied:   convert(s.Occupied, toTimeRange),
		Quantiles:  convert(s.Quantiles, func(id encoding.ID) *storepb.SeriesID { return toID(&id) }),
		HaReplicas: convert(sel.HAReplicas(), toBytes),
		Opened:     convert(s.Opened, ulid.ULID.Bytes),
	}
}

// fromSummary returns a selection without series. It omits Opened, which the client reads from the message itself.
func fromSummary(in *storepb.Summary) source.List {
	info := source.Summary{
		Series:     int(in.GetSeries()),
		Rows:       in.GetRows(),
		Metrics:    convert(in.GetMetrics(), toString),
		Labels:     convert(in.GetLabels(), toString),
		Histograms: in.GetHistograms(),
		Truncated:  in.GetTruncated(),
		Epoch:      in.GetEpoch(),
		Occupied:   convert(in.GetOccupied(), fromTimeRange),
		Quantiles:  convert(in.GetQuantiles(), func(id *storepb.SeriesID) encoding.ID { return *fromID(id) }),
	}
	return source.List{Info: info, Replicas: convert(in.GetHaReplicas(), toString)}
}

func toDigests(digests []source.Digest) *storepb.Digests {
	out := &storepb.Digests{}
	for _, d := range digests {
		out.Groups = append(out.Groups, uint64(d.Group))
		out.Series = append(out.Series, d.Series)
		out.Known = append(out.Known, d.Known)
		out.Checksums = append(out.Checksums, d.Checksum)
	}
	return out
}

func fromDigests(in *storepb.Digests) ([]source.Digest, error) {
	n := len(in.Groups)
	if len(in.Series) != n || len(in.Known) != n || len(in.Checksums) != n {
		return nil, fmt.Errorf("column lengths differ in the digests of %d groups", n)
	}
	digests := make([]source.Digest, n)
	for i, group := range in.Groups {
		digests[i] = source.Digest{
			Group: source.Group(group), Series: in.Series[i], Known: in.Known[i], Checksum: in.Checksums[i],
		}
	}
	return digests, nil
}

// toGroups returns those of the groups that may have series in a range of IDs.
func toGroups(groups []source.Group, ids source.IDRange) (out []uint64) {
	for _, g := range groups {
		if ids.MayHave(g.ShardKey()) {
			out = append(out, uint64(g))
		}
	}
	return out
}

func toID(id *encoding.ID) *storepb.SeriesID {
	if id == nil {
		return nil
	}
	return &storepb.SeriesID{Locality: id.Locality, Hash: id.Hash}
}

func fromID(id *storepb.SeriesID) *encoding.ID {
	if id == nil {
		return nil
	}
	return &encoding.ID{Locality: id.GetLocality(), Hash: id.GetHash()}
}

func toTimeRange(r block.TimeRange) *storepb.TimeRange {
	return &storepb.TimeRange{From: r.From, To: r.To}
}

func fromTimeRange(r *storepb.TimeRange) block.TimeRange {
	return block.TimeRange{From: r.GetFrom(), To: r.GetTo()}
}

func toBytes(s string) []byte  { return []byte(s) }
func toString(b []byte) string { return string(b) }

func convert[From, To any](in []From, f func(From) To) (out []To) {
	for _, v := range in {
		out = append(out, f(v))
	}
	return out
}
