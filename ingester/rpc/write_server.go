package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// Appender is the ingester's write interface.
type Appender interface {
	// Append stores b and adds the result to res. Entries with an unknown reference and no labels are listed in
	// res.Unknown.
	Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error
}

// WriteServer exposes an Appender over gRPC. It is safe for concurrent use.
type WriteServer struct {
	ingesterpb.UnimplementedIngesterServer

	appender Appender
	requests sync.Pool // of *request
	inflight inflightLimiter
}

// NewWriteServer returns a server for appender. maxInflightBytes is a soft limit on the memory used by concurrent
// requests.
func NewWriteServer(appender Appender, maxInflightBytes int64, reg prometheus.Registerer) *WriteServer {
	s := &WriteServer{appender: appender}
	s.inflight.limit = maxInflightBytes
	s.inflight.register(reg)
	return s
}

// request holds the pooled buffers for one RPC.
type request struct {
	batch     series.Batch
	res       series.AppendResult
	cursor    remotewrite.Cursor
	arena     []byte // Backs the labels of the last entries in labeled.
	labeled   []series.Entry
	notStored []*ingesterpb.NotStored // Not pooled, because gRPC marshals the response after Append has returned.
}

// Append implements ingesterpb.IngesterServer.
func (s *WriteServer) Append(ctx context.Context, in *ingesterpb.AppendRequest) (*ingesterpb.AppendResponse, error) {
	req, _ := s.requests.Get().(*request)
	if req == nil {
		req = &request{}
		req.res.OnNotStored = req.record
	}
	defer s.recycle(req)

	account := s.inflight.quota.Open(fair.Client{Tenant: in.GetTenant()})
	defer account.Close()
	memory, err := s.inflight.admit(account, in)
	if err != nil {
		return nil, transport.ToStatus(err)
	}
	defer memory.release()

	err = req.decode(in, &memory)
	if errors.Is(err, errOverloaded) {
		return nil, transport.ToStatus(err)
	}
	if err != nil {
		// Report Internal, not Invalid: the fault lies with the distributor, which may run a different version, and a
		// 4xx response would make the remote write sender drop its samples.
		err = series.Errorf(series.Internal, "decode append request for tenant %s: %w", in.GetTenant(), err)
		return nil, transport.ToStatus(err)
	}

	if err := s.appender.Append(ctx, in.GetTenant(), &req.batch, &req.res); err != nil {
		return nil, transport.ToStatus(err)
	}
	return req.response(in.GetLabeledIndexes()), nil
}

func (s *WriteServer) recycle(req *request) {
	req.cursor.Release()
	req.batch.Reset()
	req.res.Reset()
	clear(req.labeled)
	req.labeled = req.labeled[:0]
	req.notStored = nil
	const maxPooled = 1 << 20
	// The arena limit allows for a typical request of 2,000 new series, which has about 1.2 MB of labels.
	if cap(req.arena) > 4*maxPooled || cap(req.batch.Samples) > maxPooled/8 || cap(req.batch.Entries) > maxPooled/32 {
		return // Do not pool oversized buffers.
	}
	s.requests.Put(req)
}

func (req *request) decode(in *ingesterpb.AppendRequest, memory *reservation) error {
	req.arena = req.arena[:0]
	req.batch.LabelsOf = noLabels
	req.batch.HasGPUs = in.GetHasGpus()
	if err := req.decodeByRef(in); err != nil {
		return err
	}
	if err := req.decodeLabeled(in.GetLabeled(), memory); err != nil {
		return fmt.Errorf("series with labels: %w", err)
	}
	if err := req.restoreOrder(in.GetLabeledIndexes()); err != nil {
		return err
	}
	if len(in.GetOrigins()) > len(req.batch.Entries) {
		return fmt.Errorf("got %d origins for %d series", len(in.GetOrigins()), len(req.batch.Entries))
	}
	// An origin is a hash of a series' labels before relabeling. Entries beyond the list keep 0, which means unchanged.
	for i, origin := range in.GetOrigins() {
		req.batch.Entries[i].Origin = origin
	}
	for _, m := range in.GetMetadata() {
		req.batch.Metadata = append(req.batch.Metadata, series.Metadata{
			Family:   m.GetMetricFamilyName(),
			Metadata: metadata.Metadata{Type: model.MetricType(m.GetType()), Unit: m.GetUnit(), Help: m.GetHelp()},
		})
	}
	return nil
}

// noLabels is the label lookup for entries sent by reference.
// It returns nil, which makes the ingester report an outdated reference as unknown, so that the distributor resends
// with labels.
func noLabels(int) series.LabelBytes { return nil }

// decodeByRef decodes the delta-encoded entries (series) that were sent by reference: without labels, under the series
// ID that this ingester returned for an earlier request.
func (req *request) decodeByRef(in *ingesterpb.AppendRequest) error {
	refs := in.GetRefs()
	counts := in.GetCounts() // Empty if every entry has one sample.
	times := in.GetTimestamps()
	values := in.GetValues()
	starts := in.GetStartOffsets() // Empty if no sample has a start timestamp.
	hasCounts := len(counts) > 0
	hasStarts := len(starts) > 0
	if len(times) != len(values) || (hasStarts && len(starts) != len(values)) {
		return fmt.Errorf("got %d timestamps and %d start offsets for %d values", len(times), len(starts), len(values))
	}
	numEntries := len(values)
	if hasCounts {
		numEntries = len(counts)
	}
	if len(refs) != numEntries {
		return fmt.Errorf("mismatched lengths: %d references, %d counts, %d values", len(refs), len(counts), len(values))
	}

	b := &req.batch
	var ref uint64
	var from uint32 // The index of the entry's first sample.
	for i, delta := range refs {
		ref += uint64(delta)
		n := uint32(1)
		if hasCounts {
			n = counts[i]
		}
		if uint64(from)+uint64(n) > uint64(len(values)) {
			return fmt.Errorf("%d series declare more samples than the %d values in the request", len(refs), len(values))
		}
		b.Entries = append(b.Entries, series.Entry{
			Ref: series.Ref{Epoch: in.GetEpoch(), ID: ref}, Samples: series.Range{From: from, To: from + n},
		})
		from += n
	}
	if int(from) != len(values) {
		return fmt.Errorf("%d series declare %d samples, but the request has %d values", len(refs), from, len(values))
	}

	var ts int64
	for i, delta := range times {
		ts += delta
		s := series.Sample{T: ts, V: values[i]}
		if hasStarts && starts[i] != 0 {
			s.ST = ts - starts[i]
		}
		b.Samples = append(b.Samples, s)
	}
	return nil
}

const (
	// maxLabelBytes limits the size of a request's labels after symbols are resolved.
	maxLabelBytes = 256 << 20
	// maxArenaBytes is the size at which a request starts another arena. Growing an arena further would retain all its
	// copies.
	maxArenaBytes = 2 << 20
)

// decodeLabeled decodes the entries sent with labels, which use the remote write 2.0 format. Shared strings are sent
// only once, so it reserves memory as it resolves them.
func (req *request) decodeLabeled(body []byte, memory *reservation) error {
	if len(body) == 0 {
		return nil
	}
	limits := remotewrite.Limits{SeriesLabels: maxLabelBytes, Memory: maxLabelBytes, Resolved: maxLabelBytes}
	req.cursor.Reset(remotewrite.Protocol2, body, &req.batch, limits)
	for req.cursor.Next() {
		lbls, ok := req.cursor.Labels()
		if !ok {
			break // cursor.Err has the reason.
		}
		if err := series.LabelBytes(lbls).Validate(); err != nil {
			return err
		}
		if len(req.arena)+len(lbls) > maxArenaBytes {
			memory.grow(len(req.arena))
			if err := memory.checkRoomForLabels(); err != nil {
				return err
			}
			req.arena = make([]byte, 0, maxArenaBytes)
		}
		// If the arena grows, earlier entries keep pointing into its old array, which stays valid.
		start := len(req.arena)
		req.arena = append(req.arena, lbls...)
		s := req.cursor.Series()
		if s.BadHistograms > 0 {
			return fmt.Errorf("series %s: %s", series.LabelBytes(lbls), s.HistogramError)
		}
		req.labeled = append(req.labeled, series.Entry{
			Labels:     req.arena[start:len(req.arena):len(req.arena)],
			Samples:    s.Samples,
			Histograms: s.Histograms,
			Exemplars:  s.Exemplars,
		})
	}
	memory.grow(len(req.arena))
	return req.cursor.Err()
}

// restoreOrder merges the entries sent with labels into the batch, which so far has only those sent by reference.
// indexes holds the position that each labeled entry had in the distributor's batch. For example, [A B] by reference
// and [x y] with indexes [0 2] give [x A y B].
func (req *request) restoreOrder(indexes []uint32) error {
	if len(indexes) != len(req.labeled) {
		return fmt.Errorf("got %d indexes for %d series with labels", len(indexes), len(req.labeled))
	}

	// Merge backward to avoid overwriting unread entries. Once all labeled entries are placed, the other entries are in
	// place too.
	nextByRef := len(req.batch.Entries) - 1
	nextLabeled := len(req.labeled) - 1
	entries := append(req.batch.Entries, req.labeled...)
	for i := len(entries) - 1; nextLabeled >= 0; i-- {
		index := indexes[nextLabeled]
		switch {
		case int(index) == i:
			entries[i] = req.labeled[nextLabeled]
			nextLabeled--
		case int(index) > i || nextByRef < 0:
			return fmt.Errorf("invalid series index %d: must be increasing and less than %d", index, len(entries))
		default:
			entries[i] = entries[nextByRef]
			nextByRef--
		}
	}
	req.batch.Entries = entries
	return nil
}

// record notes an item that was not stored, grouped by entry and reason.
func (req *request) record(entry, pos int, reason series.Reason) {
	// The items of an entry are reported together, so its groups are at the end.
	for i := len(req.notStored) - 1; i >= 0 && req.notStored[i].Entry == uint32(entry); i-- {
		if n := req.notStored[i]; n.Reason == string(reason) {
			n.Positions = append(n.Positions, uint32(pos))
			return
		}
	}
	req.notStored = append(req.notStored, &ingesterpb.NotStored{
		Entry: uint32(entry), Reason: string(reason), Positions: []uint32{uint32(pos)},
	})
}

func (req *request) response(labeledIndexes []uint32) *ingesterpb.AppendResponse {
	out := &ingesterpb.AppendResponse{
		Samples:         uint64(req.res.Samples),
		Histograms:      uint64(req.res.Histograms),
		Exemplars:       uint64(req.res.Exemplars),
		NotStored:       req.notStored,
		RejectedMessage: req.res.Rejected.First,
		DroppedMessage:  req.res.Dropped.First,
		Rejected:        toCounts(&req.res.Rejected),
		Dropped:         toCounts(&req.res.Dropped),
	}
	for _, i := range labeledIndexes {
		ref := req.batch.Entries[i].Ref
		// One head serves the whole request, so all references have its epoch. An entry without a series has a zero Ref.
		if ref.Epoch != 0 {
			out.Epoch = ref.Epoch
		}
		out.Refs = append(out.Refs, ref.ID)
	}
	for _, i := range req.res.Unknown {
		out.Unknown = append(out.Unknown, uint32(i))
	}
	if req.res.ShedErr != nil {
		out.ShedMessage = req.res.ShedErr.Error()
	}
	return out
}

func toCounts(r *series.Rejections) (counts []*ingesterpb.Count) {
	r.Each(func(reason series.Reason, n int) {
		counts = append(counts, &ingesterpb.Count{Reason: string(reason), Count: uint64(n)})
	})
	return counts
}
