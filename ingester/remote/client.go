package remote

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"google.golang.org/grpc"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	wire "github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// Client is an ingester in another process. It is safe for concurrent use.
type Client struct {
	name  string
	wire  ingesterpb.IngesterClient
	calls sync.Pool // of *Call
}

// NewClient returns the ingester called name, which answers on conn.
func NewClient(name string, conn grpc.ClientConnInterface) *Client {
	return &Client{name: name, wire: ingesterpb.NewIngesterClient(conn)}
}

// Append stores b like the ingester's own method.
func (c *Client) Append(ctx context.Context, tenant string, b *series.Batch, res *series.Appended) error {
	call := c.Begin(tenant, b)
	defer call.End()
	if err := call.Do(ctx); err != nil {
		return err
	}
	setRef := func(i int, ref series.Ref) { b.Entries[i].Ref = ref }
	call.AddTo(res)
	call.EachRef(setRef)
	if len(call.Unknown()) == 0 {
		return nil
	}
	// What the ingester has forgotten goes again, with labels.
	again := c.Again(tenant, b, call.Unknown())
	defer again.End()
	if err := again.Do(ctx); err != nil {
		return err
	}
	again.AddTo(res)
	again.EachRef(setRef)
	return nil
}

// Call is a request on its way. It holds nothing of the batch that it was made of, and counts
// entries as that batch does.
type Call struct {
	client  *Client
	in      ingesterpb.AppendRequest
	out     *ingesterpb.AppendResponse
	entries []int // numbers of entries of the batch, as they stand in the request; nil if all do
	n       int   // entries in the request
	encoder remotewrite.EncoderV2
	body    []byte
	unknown []int

	// The last of each column, of which the next is told by the difference.
	lastRef  uint64
	lastTime int64
}

// Begin puts b into a message.
func (c *Client) Begin(tenant string, b *series.Batch) *Call {
	call := c.call(tenant)
	for i := range b.Entries {
		call.add(b, i)
	}
	for _, m := range b.Metadata {
		call.in.Metadata = append(call.in.Metadata, &ingesterpb.Metadata{Family: m.Family, Type: string(m.Type), Unit: m.Unit, Help: m.Help})
	}
	return call.finish()
}

// Again puts some entries of b into a message, with their labels.
func (c *Client) Again(tenant string, b *series.Batch, entries []int) *Call {
	call := c.call(tenant)
	call.entries = append([]int{}, entries...)
	for _, i := range entries {
		call.addRest(b, i)
	}
	return call.finish()
}

// call returns an empty call.
func (c *Client) call(tenant string) *Call {
	call, _ := c.calls.Get().(*Call)
	if call == nil {
		call = &Call{client: c}
		call.encoder.Reset()
	}
	call.in.Tenant = tenant
	return call
}

func (call *Call) finish() *Call {
	if len(call.in.Places) > 0 {
		call.body = call.encoder.AppendBody(call.body[:0])
		call.in.Rest = call.body
	}
	return call
}

// add puts entry i where it belongs: floats of a series with a reference go by that, and all
// references of a request are of one epoch.
func (call *Call) add(b *series.Batch, i int) {
	e, in := &b.Entries[i], &call.in
	samples := b.SamplesOf(e)
	if e.Ref.ID == 0 || in.Epoch != 0 && in.Epoch != e.Ref.Epoch || e.Histograms.Len() > 0 || e.Exemplars.Len() > 0 || len(samples) == 0 || slices.ContainsFunc(samples, startsWithItself) {
		call.addRest(b, i)
		return
	}
	in.Epoch = e.Ref.Epoch
	in.Refs = append(in.Refs, int64(e.Ref.ID-call.lastRef))
	call.lastRef = e.Ref.ID
	if len(in.Counts) > 0 || len(samples) != 1 {
		in.Counts = append(pad(in.Counts, len(in.Refs)-1, 1), uint32(len(samples)))
	}
	for _, s := range samples {
		switch {
		case s.ST != 0:
			in.Starts = append(pad(in.Starts, len(in.Values), 0), s.T-s.ST)
		case len(in.Starts) > 0:
			in.Starts = append(in.Starts, 0)
		}
		in.Times = append(in.Times, s.T-call.lastTime)
		call.lastTime = s.T
		in.Values = append(in.Values, s.V)
	}
	call.n++
}

// startsWithItself tells whether a sample's start is its time: the column of starts has no number for that.
func startsWithItself(s series.Sample) bool { return s.ST != 0 && s.ST == s.T }

// pad appends v until s has n elements: a column begins when its first element is needed.
func pad[T any](s []T, n int, v T) []T {
	for len(s) < n {
		s = append(s, v)
	}
	return s
}

// addRest puts entry i among those that go with labels.
func (call *Call) addRest(b *series.Batch, i int) {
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
	call.in.Places = append(call.in.Places, uint32(call.n))
	call.n++
}

// Size returns how many bytes the request takes, as it lies in memory.
func (call *Call) Size() int {
	in := &call.in
	return 8*(len(in.Refs)+len(in.Times)+len(in.Values)+len(in.Starts)) + 4*(len(in.Counts)+len(in.Places)) + call.encoder.Len() + len(in.Rest)
}

// Do sends the request and waits for the answer.
func (call *Call) Do(ctx context.Context) error {
	out, err := call.client.wire.Append(ctx, &call.in)
	if err != nil {
		return wire.FromStatus("ingester "+call.client.name, err)
	}
	if err := call.check(out); err != nil {
		return series.Errorf(series.Internal, "answer of ingester %s: %w", call.client.name, err)
	}
	call.out = out
	for _, i := range out.GetUnknown() {
		call.unknown = append(call.unknown, call.entry(i))
	}
	return nil
}

func (call *Call) check(out *ingesterpb.AppendResponse) error {
	if len(out.GetRefs()) != len(call.in.Places) {
		return fmt.Errorf("%d references for %d series", len(out.GetRefs()), len(call.in.Places))
	}
	for _, i := range out.GetUnknown() {
		if int(i) >= call.n {
			return fmt.Errorf("entry %d of %d is unknown", i, call.n)
		}
	}
	for _, r := range out.GetRefused() {
		if int(r.GetEntry()) >= call.n {
			return fmt.Errorf("entry %d of %d is refused", r.GetEntry(), call.n)
		}
		if n := len(r.GetWhich()); n > 0 && n != int(r.GetCount()) {
			return fmt.Errorf("%d samples of entry %d are refused, %d are named", r.GetCount(), r.GetEntry(), n)
		}
	}
	for _, s := range out.GetShed() {
		if int(s.GetEntry()) >= call.n {
			return fmt.Errorf("entry %d of %d is refused for now", s.GetEntry(), call.n)
		}
		if n := len(s.GetWhich()); n > 0 && n != int(s.GetCount()) {
			return fmt.Errorf("%d samples of entry %d are refused for now, %d are named", s.GetCount(), s.GetEntry(), n)
		}
	}
	for _, d := range out.GetDropped() {
		if len(d.GetWhich()) > 0 && int(d.GetEntry()) >= call.n {
			return fmt.Errorf("exemplars of entry %d of %d are dropped", d.GetEntry(), call.n)
		}
	}
	return nil
}

// entry returns the number in the batch of entry i of the request.
func (call *Call) entry(i uint32) int {
	if call.entries == nil {
		return int(i)
	}
	return call.entries[i]
}

// Unknown returns the entries that the ingester does not know by their references any more:
// nothing of them is stored or refused.
func (call *Call) Unknown() []int { return call.unknown }

// AddTo adds to res what became of the batch.
func (call *Call) AddTo(res *series.Appended) {
	out := call.out
	res.Samples += int(out.GetSamples())
	res.Histograms += int(out.GetHistograms())
	res.Exemplars += int(out.GetExemplars())
	for _, r := range out.GetRefused() {
		reason := series.Reason(r.GetReason())
		res.Refused.Add(reason, int(r.GetCount()), r.GetMessage)
		if res.EachRefused != nil {
			eachPlace(r.GetWhich(), r.GetCount(), func(place int) { res.EachRefused(call.entry(r.GetEntry()), place, reason) })
		}
	}
	for _, s := range out.GetShed() {
		res.Shed += int(s.GetCount())
		if res.ShedBy == nil {
			res.ShedBy = series.Errorf(series.Unavailable, "ingester %s: %s", call.client.name, s.GetMessage())
		}
		if res.EachShed != nil {
			eachPlace(s.GetWhich(), s.GetCount(), func(place int) { res.EachShed(call.entry(s.GetEntry()), place) })
		}
	}
	for _, d := range out.GetDropped() {
		reason := series.Reason(d.GetReason())
		res.Dropped.Add(reason, int(d.GetCount()), d.GetMessage)
		if res.EachDropped != nil {
			eachPlace(d.GetWhich(), 0, func(place int) { res.EachDropped(call.entry(d.GetEntry()), place, reason) })
		}
	}
}

// eachPlace calls f with the places in an entry that a message is about: the first n where it names none.
func eachPlace(which []uint32, n uint32, f func(place int)) {
	for _, place := range which {
		f(int(place))
	}
	if len(which) == 0 {
		for place := range n {
			f(int(place))
		}
	}
}

// EachRef calls f with the references that are other than those that were sent; the zero Ref
// where there is none any more.
func (call *Call) EachRef(f func(entry int, ref series.Ref)) {
	for k, place := range call.in.Places {
		ref := series.Ref{Epoch: call.out.GetEpoch(), ID: call.out.GetRefs()[k]}
		if ref.ID == 0 {
			ref = series.Ref{}
		}
		f(call.entry(place), ref)
	}
	for _, i := range call.unknown {
		f(i, series.Ref{})
	}
}

// End gives the call's memory back.
func (call *Call) End() {
	const most = 1 << 20
	if cap(call.in.Values) > most || cap(call.body) > 4*most {
		return
	}
	in := &call.in
	refs, counts, times, values, starts, places := in.Refs[:0], in.Counts[:0], in.Times[:0], in.Values[:0], in.Starts[:0], in.Places[:0]
	in.Reset()
	in.Refs, in.Counts, in.Times, in.Values, in.Starts, in.Places = refs, counts, times, values, starts, places
	call.encoder.Reset()
	call.out, call.entries, call.n, call.unknown, call.lastRef, call.lastTime = nil, nil, 0, call.unknown[:0], 0, 0
	call.client.calls.Put(call)
}
