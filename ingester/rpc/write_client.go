package rpc

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"google.golang.org/grpc"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// WriteClient appends to a remote ingester. It is safe for concurrent use.
type WriteClient struct {
	name  string
	rpc   ingesterpb.IngesterClient
	calls sync.Pool // of *Call
}

// NewWriteClient returns a client for the ingester on conn. name identifies the ingester in errors.
func NewWriteClient(name string, conn grpc.ClientConnInterface) *WriteClient {
	return &WriteClient{name: name, rpc: ingesterpb.NewIngesterClient(conn)}
}

// Call is a single append RPC. It does not retain the batch that it was created from. Its methods identify series by
// their index in that batch's Entries.
type Call struct {
	client     *WriteClient
	in         ingesterpb.AppendRequest
	out        *ingesterpb.AppendResponse
	entries    []int                // batch index of each request entry; nil if the full batch is sent
	numEntries int                  // entries in the request
	encoder    *remotewrite.Encoder // for the entries sent with labels
	body       []byte               // backs in.Labeled
	unknown    []int                // see Unknown

	// Previous values for delta encoding.
	lastRef  uint64
	lastTime int64
}

// NewCall encodes b as a call, without sending it. If resend is not nil, it encodes only those entries, with labels
// instead of references.
func (c *WriteClient) NewCall(tenant string, b *series.Batch, resend []int) *Call {
	call, _ := c.calls.Get().(*Call)
	if call == nil {
		call = &Call{client: c, encoder: remotewrite.NewEncoder(remotewrite.Protocol2)}
	}
	call.in.Tenant = tenant
	call.in.HasGpus = b.HasGPUs
	call.entries = slices.Clone(resend)
	if resend == nil {
		call.addBatch(b)
	} else {
		for _, i := range resend {
			call.addLabeled(b, i)
		}
	}
	if len(call.in.LabeledIndexes) > 0 {
		call.body = call.encoder.AppendBody(call.body[:0])
		call.in.Labeled = call.body
	}
	return call
}

func (call *Call) addBatch(b *series.Batch) {
	for i := range b.Entries {
		call.add(b, i)
	}
	for _, m := range b.Metadata {
		call.in.Metadata = append(call.in.Metadata, &ingesterpb.MetricMetadata{
			MetricFamilyName: m.Family, Type: string(m.Type), Unit: m.Unit, Help: m.Help,
		})
	}
}

// add encodes entry i by series reference, the ID that the ingester returned earlier, or else with labels. Only floats
// can be sent by reference, and a request has only one series.Ref.Epoch, which changes when the head is reopened.
func (call *Call) add(b *series.Batch, i int) {
	e := &b.Entries[i]
	in := &call.in
	samples := b.SamplesOf(e)
	validRef := e.Ref.ID != 0 && (in.Epoch == 0 || in.Epoch == e.Ref.Epoch)
	onlyFloats := len(samples) > 0 && e.Histograms.Len() == 0 && e.Exemplars.Len() == 0
	if !validRef || !onlyFloats || slices.ContainsFunc(samples, startEqualsTime) {
		call.addLabeled(b, i)
		return
	}

	in.Epoch = e.Ref.Epoch
	in.Refs = append(in.Refs, int64(e.Ref.ID-call.lastRef))
	call.lastRef = e.Ref.ID
	if len(in.Counts) > 0 || len(samples) != 1 {
		in.Counts = pad(in.Counts, len(in.Refs)-1, 1)
		in.Counts = append(in.Counts, uint32(len(samples)))
	}
	for _, s := range samples {
		switch {
		case s.ST != 0:
			in.StartOffsets = pad(in.StartOffsets, len(in.Values), 0)
			in.StartOffsets = append(in.StartOffsets, s.T-s.ST)
		case len(in.StartOffsets) > 0:
			in.StartOffsets = append(in.StartOffsets, 0)
		}
		in.Timestamps = append(in.Timestamps, s.T-call.lastTime)
		call.lastTime = s.T
		in.Values = append(in.Values, s.V)
	}
	call.endEntry(e)
}

// endEntry counts the entry, and adds its Origin: a hash of its labels before relabeling, or 0 if they are unchanged.
func (call *Call) endEntry(e *series.Entry) {
	// Unlike Counts and StartOffsets, Origins may end early: the server assumes 0 for the remaining entries.
	if e.Origin != 0 {
		call.in.Origins = pad(call.in.Origins, call.numEntries, 0)
		call.in.Origins = append(call.in.Origins, e.Origin)
	}
	call.numEntries++
}

// startEqualsTime reports whether the start timestamp of s equals its timestamp. Such a sample cannot be sent by
// reference, because that encoding stores their difference and uses 0 for no start timestamp.
func startEqualsTime(s series.Sample) bool { return s.ST != 0 && s.ST == s.T }

// pad extends s to length n with v. Optional fields stay empty until their first non-default value. For example,
// Counts is empty after two entries of one sample each, and becomes [1 1 3] with an entry of three.
func pad[T any](s []T, n int, v T) []T {
	for len(s) < n {
		s = append(s, v)
	}
	return s
}

func (call *Call) addLabeled(b *series.Batch, i int) {
	e := &b.Entries[i]
	call.encoder.Series(b.Labels(i))
	for _, s := range b.SamplesOf(e) {
		call.encoder.Sample(s.ST, s.T, s.V)
	}
	for _, h := range b.HistogramsOf(e) {
		call.encoder.Histogram(h)
	}
	for _, x := range b.ExemplarsOf(e) {
		call.encoder.Exemplar(x)
	}
	call.in.LabeledIndexes = append(call.in.LabeledIndexes, uint32(call.numEntries))
	call.endEntry(e)
}

// Size returns the request's in-memory size in bytes.
func (call *Call) Size() int {
	in := &call.in
	num64 := len(in.Refs) + len(in.Timestamps) + len(in.Values) + len(in.StartOffsets) + len(in.Origins)
	num32 := len(in.Counts) + len(in.LabeledIndexes)
	return 8*num64 + 4*num32 + call.encoder.Len() + len(in.Labeled)
}

// Do sends the request and waits for the response.
func (call *Call) Do(ctx context.Context) error {
	out, err := call.client.rpc.Append(ctx, &call.in, grpc.UseCompressor(transport.Compressor))
	if err != nil {
		return transport.FromStatus("ingester "+call.client.name, err)
	}
	if err := call.validate(out); err != nil {
		return series.Errorf(series.Internal, "invalid response from ingester %s: %w", call.client.name, err)
	}
	call.out = out
	for _, i := range out.GetUnknown() {
		call.unknown = append(call.unknown, call.batchIndex(i))
	}
	return nil
}

func (call *Call) validate(out *ingesterpb.AppendResponse) error {
	if len(out.GetRefs()) != len(call.in.LabeledIndexes) {
		return fmt.Errorf("got %d references for %d series sent with labels", len(out.GetRefs()), len(call.in.LabeledIndexes))
	}
	for _, i := range out.GetUnknown() {
		if int(i) >= call.numEntries {
			return fmt.Errorf("unknown references: series index %d out of range (%d sent)", i, call.numEntries)
		}
	}
	for _, n := range out.GetNotStored() {
		if int(n.GetEntry()) >= call.numEntries {
			return fmt.Errorf("series index %d out of range (%d sent)", n.GetEntry(), call.numEntries)
		}
	}
	return nil
}

// batchIndex converts an entry's index in the request to its index in the batch. They differ only for a resend.
func (call *Call) batchIndex(i uint32) int {
	if call.entries == nil {
		return int(i)
	}
	return call.entries[i]
}

// Unknown returns the entries whose references the ingester did not recognize. Their samples were neither appended nor
// rejected.
func (call *Call) Unknown() []int { return call.unknown }

// AddTo adds the call's result to res.
func (call *Call) AddTo(res *series.AppendResult) {
	out := call.out
	res.Samples += int(out.GetSamples())
	res.Histograms += int(out.GetHistograms())
	res.Exemplars += int(out.GetExemplars())
	for _, r := range out.GetRejected() {
		res.Rejected.Add(series.Reason(r.GetReason()), int(r.GetCount()), out.GetRejectedMessage)
	}
	for _, d := range out.GetDropped() {
		res.Dropped.Add(series.Reason(d.GetReason()), int(d.GetCount()), out.GetDroppedMessage)
	}
	for _, n := range out.GetNotStored() {
		if series.Reason(n.GetReason()) == series.NotRejected { // The samples were shed, and should be retried.
			res.Shed += len(n.GetPositions())
			if res.ShedErr == nil {
				res.ShedErr = series.Errorf(series.Unavailable, "ingester %s: %s", call.client.name, out.GetShedMessage())
			}
		}
		for _, pos := range n.GetPositions() {
			res.NotStored(call.batchIndex(n.GetEntry()), int(pos), series.Reason(n.GetReason()))
		}
	}
}

// EachRef calls f for each entry whose reference may have changed. A zero Ref means that the entry has no valid
// reference.
func (call *Call) EachRef(f func(entry int, ref series.Ref)) {
	for k, idx := range call.in.LabeledIndexes {
		ref := series.Ref{Epoch: call.out.GetEpoch(), ID: call.out.GetRefs()[k]}
		if ref.ID == 0 {
			ref = series.Ref{}
		}
		f(call.batchIndex(idx), ref)
	}
	for _, i := range call.unknown {
		f(i, series.Ref{})
	}
}

// Release returns the call's buffers to the pool. The call must not be used afterward.
func (call *Call) Release() {
	const maxPooled = 1 << 20
	if cap(call.in.Values) > maxPooled || cap(call.body) > 4*maxPooled {
		return
	}
	in := &call.in
	*in = ingesterpb.AppendRequest{
		Refs:           in.Refs[:0],
		Counts:         in.Counts[:0],
		Timestamps:     in.Timestamps[:0],
		Values:         in.Values[:0],
		StartOffsets:   in.StartOffsets[:0],
		LabeledIndexes: in.LabeledIndexes[:0],
		Origins:        in.Origins[:0],
	}
	call.encoder.Reset()
	call.out = nil
	call.entries = nil
	call.unknown = call.unknown[:0]
	call.numEntries = 0
	call.lastRef = 0
	call.lastTime = 0
	call.client.calls.Put(call)
}
