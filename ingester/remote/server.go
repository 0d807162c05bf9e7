// Package remote is the wire between distributors and ingesters: a gRPC server before an
// ingester, and a client that offers the ingester's own methods. The messages are in
// proto/ingester.proto.
package remote

import (
	"context"
	"fmt"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	wire "github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// Appender is what the server stands before.
type Appender interface {
	// Append is as the distributor knows it. Entries without labels whose reference it does not
	// know are named in res.Unknown.
	Append(ctx context.Context, tenant string, b *series.Batch, res *series.Appended) error
}

// Server answers distributors. It is safe for concurrent use.
type Server struct {
	ingesterpb.UnimplementedIngesterServer

	appender Appender
	requests sync.Pool // of *request
	inflight inflight
}

// NewServer returns a server before appender, which has at most about inflight bytes of writes in hand.
func NewServer(appender Appender, inflight int64, reg prometheus.Registerer) *Server {
	s := &Server{appender: appender}
	s.inflight.most = inflight
	s.inflight.register(reg)
	return s
}

// request is the memory of one call, reused from one to the next.
type request struct {
	batch   series.Batch
	res     series.Appended
	cursor  remotewrite.Cursor
	arena   []byte // labels of rest
	rest    []series.Entry
	refused []*ingesterpb.Refusal
	shed    []*ingesterpb.Shed
	dropped []*ingesterpb.Dropped // exemplars
}

// Append implements ingesterpb.IngesterServer.
func (s *Server) Append(ctx context.Context, in *ingesterpb.AppendRequest) (*ingesterpb.AppendResponse, error) {
	q, _ := s.requests.Get().(*request)
	if q == nil {
		q = &request{}
		q.res.EachRefused, q.res.EachShed, q.res.EachDropped = q.eachRefused, q.eachShed, q.eachDropped
	}
	defer s.recycle(q)
	held, err := s.inflight.admit(in)
	if err != nil {
		return nil, wire.ToStatus(err)
	}
	defer func() { s.inflight.used.Add(-held) }()
	if err := q.read(in); err != nil {
		// The distributor wrote it, perhaps one of another version: no fault of the sender, who would drop its samples.
		return nil, wire.ToStatus(series.Errorf(series.Internal, "append request for tenant %s: %w", in.GetTenant(), err))
	}
	if n := int64(len(q.arena)); n > 0 { // how many there are is not known before
		held += n
		s.inflight.used.Add(n)
	}
	if err := s.appender.Append(ctx, in.GetTenant(), &q.batch, &q.res); err != nil {
		return nil, wire.ToStatus(err)
	}
	return q.response(in.GetPlaces()), nil
}

func (s *Server) recycle(q *request) {
	q.cursor.Release()
	q.batch.Reset()
	q.res.Reset()
	clear(q.refused)
	clear(q.shed)
	clear(q.dropped)
	clear(q.rest)
	q.refused, q.shed, q.dropped, q.rest = q.refused[:0], q.shed[:0], q.dropped[:0], q.rest[:0]
	const most = 1 << 20
	if cap(q.arena) > 4*most || cap(q.batch.Samples) > most/8 || cap(q.batch.Entries) > most/32 { // 2,000 new series have 1.2 MB of labels
		return // an outsized request's memory is not kept
	}
	s.requests.Put(q)
}

// read fills the batch with what the message carries.
func (q *request) read(in *ingesterpb.AppendRequest) error {
	q.arena = q.arena[:0]
	q.batch.LabelsOf = noLabels
	if err := q.readKnown(in); err != nil {
		return err
	}
	if err := q.readRest(in.GetRest()); err != nil {
		return fmt.Errorf("series with labels: %w", err)
	}
	if err := q.order(in.GetPlaces()); err != nil {
		return err
	}
	for _, m := range in.GetMetadata() {
		q.batch.Metadata = append(q.batch.Metadata, series.Metadata{
			Family:   m.GetFamily(),
			Metadata: metadata.Metadata{Type: model.MetricType(m.GetType()), Unit: m.GetUnit(), Help: m.GetHelp()},
		})
	}
	return nil
}

// noLabels stands for the labels of entries that came by reference: there are none.
func noLabels(int) series.LabelBytes { return nil }

// readKnown undoes the columns of known series.
func (q *request) readKnown(in *ingesterpb.AppendRequest) error {
	refs, counts, times, values, starts := in.GetRefs(), in.GetCounts(), in.GetTimes(), in.GetValues(), in.GetStarts()
	if len(times) != len(values) || len(starts) != 0 && len(starts) != len(values) {
		return fmt.Errorf("%d times and %d starts for %d values", len(times), len(starts), len(values))
	}
	if len(counts) != 0 && len(counts) != len(refs) || len(counts) == 0 && len(refs) != len(values) {
		return fmt.Errorf("%d references, %d counts, %d values", len(refs), len(counts), len(values))
	}
	b := &q.batch
	var ref uint64
	from := uint32(0)
	for i, d := range refs {
		ref += uint64(d)
		n := uint32(1)
		if len(counts) != 0 {
			n = counts[i]
		}
		if uint64(from)+uint64(n) > uint64(len(values)) {
			return fmt.Errorf("the counts of %d references add up to more than %d values", len(refs), len(values))
		}
		b.Entries = append(b.Entries, series.Entry{Ref: series.Ref{Epoch: in.GetEpoch(), ID: ref}, Samples: series.Range{From: from, To: from + n}})
		from += n
	}
	if int(from) != len(values) {
		return fmt.Errorf("the counts of %d references add up to %d, there are %d values", len(refs), from, len(values))
	}
	var at int64
	for i, d := range times {
		at += d
		s := series.Sample{T: at, V: values[i]}
		if len(starts) != 0 && starts[i] != 0 {
			s.ST = at - starts[i]
		}
		b.Samples = append(b.Samples, s)
	}
	return nil
}

// maxLabels bounds the label bytes of a request, whatever its symbols are used for.
const maxLabels = 256 << 20

// readRest scans the series that came with labels.
func (q *request) readRest(body []byte) error {
	if len(body) == 0 {
		return nil
	}
	q.cursor.Reset(remotewrite.Protocol2, body, &q.batch, remotewrite.Limits{Run: maxLabels, Memory: maxLabels, Resolved: maxLabels})
	for q.cursor.Next() {
		run, ok := q.cursor.Labels()
		if !ok {
			break
		}
		if err := series.LabelBytes(run).Check(); err != nil {
			return err
		}
		start := len(q.arena)
		q.arena = append(q.arena, run...)
		s := q.cursor.Series()
		if s.BadHistograms > 0 {
			return fmt.Errorf("series %s: %s", series.LabelBytes(run), s.HistogramFault)
		}
		q.rest = append(q.rest, series.Entry{
			Labels: q.arena[start:len(q.arena):len(q.arena)], Samples: s.Samples, Histograms: s.Histograms, Exemplars: s.Exemplars,
		})
	}
	return q.cursor.Err()
}

// order puts the series with labels at their places among the others.
func (q *request) order(places []uint32) error {
	if len(places) != len(q.rest) {
		return fmt.Errorf("%d places for %d series with labels", len(places), len(q.rest))
	}
	if len(q.rest) == 0 {
		return nil
	}
	known := len(q.batch.Entries)
	all := append(q.batch.Entries, q.rest...) // from the end on, so that nothing is overwritten that is still needed
	for i, r := len(all)-1, len(q.rest)-1; r >= 0; i-- {
		switch {
		case int(places[r]) == i:
			all[i] = q.rest[r]
			r--
		case int(places[r]) > i || known == 0:
			return fmt.Errorf("place %d of a series with labels is not after the one before, or not below %d", places[r], len(all))
		default:
			known--
			all[i] = all[known]
		}
	}
	q.batch.Entries = all
	return nil
}

// eachRefused notes a sample that is refused. Those of one entry and reason are one message.
func (q *request) eachRefused(entry, place int, reason series.Reason) {
	for i := len(q.refused) - 1; i >= 0 && q.refused[i].Entry == uint32(entry); i-- {
		if r := q.refused[i]; r.Reason == string(reason) {
			r.Which = alsoName(r.Which, r.Count, place)
			r.Count++
			return
		}
	}
	q.refused = append(q.refused, &ingesterpb.Refusal{Entry: uint32(entry), Reason: string(reason), Count: 1, Which: alsoName(nil, 0, place)})
}

// eachShed notes a sample that is refused for now.
func (q *request) eachShed(entry, place int) {
	if n := len(q.shed); n > 0 && q.shed[n-1].Entry == uint32(entry) {
		s := q.shed[n-1]
		s.Which = alsoName(s.Which, s.Count, place)
		s.Count++
		return
	}
	q.shed = append(q.shed, &ingesterpb.Shed{Entry: uint32(entry), Count: 1, Which: alsoName(nil, 0, place)})
}

// alsoName adds a place to the n that a message is about. They need no names while they are the first ones of their
// entry, as where all of it is refused.
func alsoName(which []uint32, n uint32, place int) []uint32 {
	if len(which) == 0 {
		if uint32(place) == n {
			return nil
		}
		for k := range n {
			which = append(which, k)
		}
	}
	return append(which, uint32(place))
}

// eachDropped notes an exemplar that is not kept.
func (q *request) eachDropped(entry, place int, reason series.Reason) {
	for i := len(q.dropped) - 1; i >= 0 && q.dropped[i].Entry == uint32(entry); i-- {
		if d := q.dropped[i]; d.Reason == string(reason) {
			d.Count, d.Which = d.Count+1, append(d.Which, uint32(place))
			return
		}
	}
	q.dropped = append(q.dropped, &ingesterpb.Dropped{Entry: uint32(entry), Reason: string(reason), Count: 1, Which: []uint32{uint32(place)}})
}

func (q *request) response(places []uint32) *ingesterpb.AppendResponse {
	out := &ingesterpb.AppendResponse{Samples: uint64(q.res.Samples), Histograms: uint64(q.res.Histograms), Exemplars: uint64(q.res.Exemplars)}
	for _, i := range places {
		ref := q.batch.Entries[i].Ref
		if ref.Epoch != 0 {
			out.Epoch = ref.Epoch
		}
		out.Refs = append(out.Refs, ref.ID)
	}
	for _, i := range q.res.Unknown {
		out.Unknown = append(out.Unknown, uint32(i))
	}
	out.Refused = append(out.Refused, q.refused...)
	if len(out.Refused) > 0 {
		out.Refused[0].Message = q.res.Refused.First
	}
	out.Shed = append(out.Shed, q.shed...)
	if len(out.Shed) > 0 && q.res.ShedBy != nil {
		out.Shed[0].Message = q.res.ShedBy.Error()
	}
	out.Dropped = append(out.Dropped, q.dropped...)
	q.res.Dropped.Each(func(reason series.Reason, n int) {
		for _, d := range q.dropped {
			if d.Reason == string(reason) {
				n -= int(d.Count)
			}
		}
		if n > 0 { // metadata
			out.Dropped = append(out.Dropped, &ingesterpb.Dropped{Reason: string(reason), Count: uint64(n)})
		}
	})
	if len(out.Dropped) > 0 {
		out.Dropped[0].Message = q.res.Dropped.First
	}
	return out
}
