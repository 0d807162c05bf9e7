// Package replicate hands each series of a batch to the ingesters that own its slot, and
// answers when a majority of them has it. A slow owner costs its own queue, not the request.
package replicate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Ingester is one owner, here or in another process.
type Ingester interface {
	// Begin takes from b what it needs: b may change when it returns.
	NewCall(tenant string, b *series.Batch) Call
	// Again is Begin for some entries of b, with their labels.
	NewRetryCall(tenant string, b *series.Batch, entries []int) Call
}

// Call is a batch on its way to one ingester. Entries are counted as in that batch.
type Call interface {
	// Size is how many bytes the call holds on to, before Do.
	Size() int
	// Do sends the batch and waits for the answer. The methods below are for after it, when
	// it returned nil.
	Do(ctx context.Context) error
	// AddTo adds to res what became of the batch, and tells res.EachRefused, res.EachShed and res.EachDropped.
	AddTo(res *series.AppendResult)
	// EachRef calls f with the references that are other than those that were sent, the zero
	// Ref where there is none any more.
	EachRef(f func(entry int, ref series.Ref))
	// Unknown returns the entries that the ingester does not know by their references any more.
	Unknown() []int
	// End gives the call's memory back.
	Release()
}

// Config bounds what a Replicator takes.
type Config struct {
	Keys slots.Keys
	// ReplicationFactor is how many owners each slot has; a majority of them acknowledges.
	ReplicationFactor int
	// Timeout is how long an owner may take for one batch.
	Timeout time.Duration
	// Patience is how long an owner that does not answer is expected back. Meanwhile a sample that only its answer can decide
	// is to be sent again; after that the others decide without it.
	RestartTimeout time.Duration
	// Now is the clock.
	Now func() time.Time
	// Queue is how many batches may be on their way to one owner: more are not sent to it,
	// as if it had failed.
	Queue int
	// QueueBytes is how many bytes one owner may be behind with: of batches on their way to it whose
	// requests have been answered. While it is more, no more are sent to it. The others are the requests' own,
	// and bounded as those are.
	QueueBytes int64
	// MaxSeries is how many series of a tenant are known by reference, 40 bytes each. Where there are more,
	// all are learned anew: it is to be more than the caller remembers.
	MaxSeries int
}

// DefaultConfig returns the defaults.
func DefaultConfig() Config {
	return Config{Keys: slots.DefaultKeys(), ReplicationFactor: 3, Timeout: 15 * time.Second, RestartTimeout: 10 * time.Minute, Now: time.Now, Queue: 128, QueueBytes: 128 << 20, MaxSeries: 4 << 20}
}

// Validate returns what is wrong with c.
func (c *Config) Validate() error {
	if err := c.Keys.Validate(); err != nil {
		return err
	}
	switch {
	case c.ReplicationFactor < 1 || c.ReplicationFactor > 16:
		return fmt.Errorf("replicate: replication factor %d is not between 1 and 16", c.ReplicationFactor)
	case c.Now == nil:
		return errors.New("replicate: there is no clock")
	case c.Timeout <= 0 || c.Queue <= 0 || c.QueueBytes <= 0 || c.MaxSeries <= 0:
		return fmt.Errorf("replicate: bounds must be positive: timeout %s, queue %d of %d bytes, series %d", c.Timeout, c.Queue, c.QueueBytes, c.MaxSeries)
	}
	return nil
}

// View is who owns what, at one moment. It is never changed.
type View struct {
	Owners *slots.Owners
	// Ingesters are the members of Owners, in the same order.
	Ingesters []*Owner
}

// Owner is an ingester with its queue. It is kept from one view to the next.
type Owner struct {
	name     string
	ingester Ingester
	pending  atomic.Int64 // batches on their way to it
	behind   atomic.Int64 // bytes of those whose requests have been answered
}

// NewOwner returns the owner called name. A nil ingester is one that cannot be reached.
func NewOwner(name string, ingester Ingester) *Owner { return &Owner{name: name, ingester: ingester} }

// Replicator is a distributor's appender in a cluster. It is safe for concurrent use.
type Replicator struct {
	cfg      Config
	view     func() *View
	requests sync.Pool // of *request
	tables   sync.Map  // tenant -> *table
	metrics  *metrics
	sending  sync.WaitGroup
}

// New returns a Replicator that asks view who owns what, for each request.
func New(cfg Config, view func() *View, reg prometheus.Registerer) (*Replicator, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return &Replicator{cfg: cfg, view: view, metrics: newMetrics(reg)}, nil
}

// Close waits for batches on their way.
func (r *Replicator) Close() { r.sending.Wait() }

// Admit implements distributor.Admitter: it refuses what has no slot that could be written.
func (r *Replicator) Admit() error {
	v, majority, reachable := r.view(), r.cfg.ReplicationFactor/2+1, 0
	for i, m := range v.Owners.Members() {
		if !m.Down && v.Ingesters[i].ingester != nil {
			reachable++
		}
	}
	if reachable < majority {
		return series.Errorf(series.Unavailable, "%d of %d ingesters can be reached, %d must have each sample", reachable, len(v.Ingesters), majority)
	}
	return nil
}

// Append implements distributor.Appender.
func (r *Replicator) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	q := r.begin(tenant, b)
	defer r.end(q)
	if err := q.store(ctx, r.view()); err != nil {
		q.table.forget(q.added) // the caller keeps no reference of a request that failed
		return err
	}
	q.answer(res)
	return nil
}

// Forget implements distributor.Forgetter.
func (r *Replicator) Forget(tenant string, refs []series.Ref) {
	if t, ok := r.tables.Load(tenant); ok {
		t.(*table).forget(refs)
	}
}

// ForgetTenant implements distributor.Forgetter. Requests under way keep the table that they have.
func (r *Replicator) ForgetTenant(tenant string) { r.tables.Delete(tenant) }

// request is one Append.
type request struct {
	r      *Replicator
	tenant string
	table  *table
	b      *series.Batch
	began  time.Time
	number uint32 // in the table's flights

	numbers   []series.Ref     // of each entry, in the table
	added     []series.Ref     // of them, those of series that were not in the table
	tallies   []tally          // of each entry
	singles   map[int][]single // of entries of which some owner does not have all
	parts     []*part
	facts     tally       // of metadata that come alone
	open      int         // entries that are undecided, or 1 for metadata that come alone
	waiting   int         // parts on their way
	answers   chan answer // of parts; it has room for all
	faults    []error     // of owners that failed
	shedBy    error       // of an owner that wants something again
	forgotten int         // metadata that no owner has kept

	// The answer at hand.
	said       series.AppendResult
	exceptions []exception
}

// part is what goes to one owner. It outlives the request if its owner is late.
type part struct {
	owner   *Owner
	batch   series.Batch
	entries []int        // numbers in the request's batch
	numbers []series.Ref // of each entry, in the table
	again   []int        // of entries, those that went a second time, with labels

	waits []<-chan struct{} // for parts of earlier requests
	done  chan struct{}     // closed when it has arrived or failed
	end   sync.Once

	size int64        // bytes that are on their way
	way  atomic.Int32 // inHand, late or arrived
}

// answer is what became of a part.
type answer struct {
	part *part
	call Call // for the entries that went; nil if err is not
	err  error
}

func (r *Replicator) begin(tenant string, b *series.Batch) *request {
	q, _ := r.requests.Get().(*request)
	if q == nil {
		q = &request{r: r}
		q.said.OnRejected = func(entry, place int, reason series.Reason) { q.except(entry, place, refuses, reason) }
		q.said.OnShed = func(entry, place int) { q.except(entry, place, wants, "") }
		q.said.OnDropped = q.said.OnRejected
	}
	t, ok := r.tables.Load(tenant)
	if !ok {
		t, _ = r.tables.LoadOrStore(tenant, newTable(r.cfg.MaxSeries))
	}
	q.tenant, q.table, q.b, q.began, q.forgotten = tenant, t.(*table), b, r.cfg.Now(), len(b.Metadata)
	return q
}

func (r *Replicator) end(q *request) {
	for _, p := range q.parts {
		p.leave(q.table, q.number)
	}
	clear(q.parts)
	clear(q.exceptions)
	q.parts, q.numbers, q.added, q.tallies, q.exceptions = q.parts[:0], q.numbers[:0], q.added[:0], q.tallies[:0], q.exceptions[:0]
	q.open, q.waiting, q.answers, q.table, q.b, q.faults, q.singles, q.shedBy, q.facts = 0, 0, nil, nil, nil, nil, nil, nil, tally{}
	q.said.Reset()
	r.requests.Put(q)
}

// store sends the batch to its owners and waits until a majority has it.
func (q *request) store(ctx context.Context, v *View) error {
	if err := q.route(v); err != nil {
		return err
	}
	for _, p := range q.parts {
		q.send(p, func() Call { return p.owner.ingester.NewCall(q.tenant, &p.batch) })
	}
	return q.wait(ctx)
}

// route finds the owners of each entry and makes a part for each owner.
func (q *request) route(v *View) error {
	rf := q.r.cfg.ReplicationFactor
	parts := make([]*part, len(v.Ingesters))
	share := min(len(q.b.Entries), (rf*len(q.b.Entries)*5/4)/max(1, len(v.Ingesters)))
	q.table.mu.Lock()
	defer q.table.mu.Unlock()
	q.number = q.table.begin()
	var earlier []uint32 // requests on their way with some of these series
	for i := range q.b.Entries {
		e := &q.b.Entries[i]
		rec := q.table.at(e.Ref)
		if rec == nil {
			e.Ref = q.table.add(q.r.cfg.Keys.Slot(q.tenant, q.b.Labels(i)))
			rec = q.table.at(e.Ref)
			q.added = append(q.added, e.Ref)
		}
		owners := v.Owners.Of(rec.slot)
		if len(owners) <= rf/2 {
			return series.Errorf(series.Unavailable, "slot %d has %d ingesters, %d of %d must have each sample", rec.slot, len(owners), rf/2+1, rf)
		}
		if n := rec.last; n != q.number {
			rec.last = q.number
			if q.table.flights[n] != nil && !slices.Contains(earlier, n) {
				earlier = append(earlier, n)
			}
		}
		q.numbers = append(q.numbers, e.Ref)
		q.tallies = append(q.tallies, tally{owners: uint8(len(owners)), later: q.later(v, rec.slot)})
		for _, m := range owners {
			if parts[m] == nil {
				parts[m] = q.newPart(v.Ingesters[m], share)
			}
			parts[m].add(q, i, rec)
		}
	}
	if len(q.b.Entries) == 0 && len(q.b.Metadata) > 0 {
		if err := q.routeMetadata(v); err != nil {
			return err
		}
		q.open = 1
	}
	q.open += len(q.b.Entries)
	q.table.flights[q.number] = &flight{parts: slices.Clone(q.parts), open: len(q.parts)}
	for _, p := range q.parts {
		p.done, p.waits = make(chan struct{}), q.table.after(p.owner, earlier)
	}
	q.answers = make(chan answer, 2*len(q.parts))
	return nil
}

// later returns how many ingesters would own the slot and are down, but expected back.
func (q *request) later(v *View, slot slots.Slot) (n uint8) {
	for _, m := range v.Owners.Absent(slot) {
		if q.table.awaited(v.Ingesters[m].name, q.began, q.r.cfg.RestartTimeout) {
			n++
		}
	}
	return n
}

// routeMetadata makes the parts of metadata that come alone, and belong to no slot: as many ingesters get them as a sample has copies, so that as many
// may be away when they are asked for. It is others each time, and what one misses that is away it gets when the sender repeats them.
func (q *request) routeMetadata(v *View) error {
	rf, all := q.r.cfg.ReplicationFactor, len(v.Ingesters)
	for k := range all {
		if i := (int(q.number) + k) % all; len(q.parts) < rf && !v.Owners.Members()[i].Down {
			q.newPart(v.Ingesters[i], 0)
		}
	}
	if len(q.parts) <= rf/2 {
		return series.Errorf(series.Unavailable, "metadata: %d of %d ingesters take writes, %d must have them", len(q.parts), all, rf/2+1)
	}
	q.facts.owners = uint8(len(q.parts))
	return nil
}

// newPart makes the part of an owner, which shares the samples of the whole and will have about
// share of its entries.
func (q *request) newPart(owner *Owner, share int) *part {
	p := &part{owner: owner, entries: make([]int, 0, share), numbers: make([]series.Ref, 0, share)}
	p.batch.Entries = make([]series.Entry, 0, share)
	p.batch.Samples, p.batch.Histograms, p.batch.Exemplars, p.batch.Metadata = q.b.Samples, q.b.Histograms, q.b.Exemplars, q.b.Metadata
	whole := q.b
	p.batch.LabelsOf = func(i int) series.LabelBytes { return whole.Labels(p.entries[i]) }
	q.parts = append(q.parts, p)
	return p
}

func (p *part) add(q *request, i int, rec *record) {
	e := q.b.Entries[i]
	e.Ref = q.table.refOf(rec, p.owner.name)
	p.batch.Entries = append(p.batch.Entries, e)
	p.entries = append(p.entries, i)
	p.numbers = append(p.numbers, q.numbers[i])
}

// send puts a part on its way to its owner, where begin makes the message.
func (q *request) send(p *part, begin func() Call) {
	q.waiting++
	if p.owner.ingester == nil {
		q.skip(p, series.Errorf(series.Unavailable, "ingester %s: it has no address that can be dialled", p.owner.name))
		return
	}
	behind := p.owner.behind.Load()
	if n := p.owner.pending.Add(1); n > int64(q.r.cfg.Queue) || behind >= q.r.cfg.QueueBytes {
		p.owner.pending.Add(-1)
		q.r.metrics.full.WithLabelValues(p.owner.name).Inc()
		q.skip(p, series.Errorf(series.Unavailable, "ingester %s: %d batches are on their way to it already, and it is %d bytes behind the others", p.owner.name, n-1, behind))
		return
	}
	call := begin()
	const perEntry = 16 // in numbers
	p.size = int64(call.Size() + perEntry*len(p.numbers))
	p.way.Store(inHand)
	r, table, answers, number := q.r, q.table, q.answers, q.number
	r.sending.Go(func() {
		defer p.owner.pending.Add(-1)
		ctx, cancel := context.WithTimeout(context.Background(), r.cfg.Timeout)
		defer cancel()
		p.wait(ctx)
		err := call.Do(ctx)
		if err == nil {
			table.learnFrom(call, p)
		} else {
			r.metrics.failed.WithLabelValues(p.owner.name).Inc()
		}
		again := err == nil && len(call.Unknown()) > 0
		if p.arrive(again) {
			p.ended(table, number)
		}
		answers <- answer{part: p, call: call, err: err}
	})
}

// skip notes that a part is not sent. Later ones wait for those before it all the same, or they would overtake them.
func (q *request) skip(p *part, err error) {
	table, number := q.table, q.number
	if len(p.waits) == 0 {
		p.ended(table, number)
	} else {
		q.r.sending.Go(func() {
			p.wait(context.Background()) // each of them has its time
			p.ended(table, number)
		})
	}
	q.answers <- answer{part: p, err: err}
}

// Where a part is: no more on its way, with its request, on its way though the request has ended, or back with its request, as its owner wants
// some of it again.
const (
	arrived int32 = iota
	inHand
	late
	halfway
)

// leave is called when the request ends: its owner is behind with a part that has not arrived. That keeps no
// more than it needs.
func (p *part) leave(t *table, number uint32) {
	if p.way.CompareAndSwap(inHand, late) {
		p.owner.behind.Add(p.size)
	} else {
		p.numbers = nil
	}
	if p.way.CompareAndSwap(halfway, arrived) {
		p.ended(t, number) // the rest goes nowhere: its labels are gone with the request, and a majority has it
	}
	p.batch, p.entries, p.again = series.Batch{}, nil, nil
}

// arrive is called when the part has been answered or has failed, with again if its owner wants some of it again. It returns false
// if there is a request that sends that.
func (p *part) arrive(again bool) (done bool) {
	now := arrived
	if again {
		now = halfway
	}
	if p.way.Swap(now) == late {
		p.owner.behind.Add(-p.size)
		return true
	}
	return !again
}

// wait returns when the parts before this one have arrived or failed, or ctx is over.
func (p *part) wait(ctx context.Context) {
	for _, w := range p.waits {
		select {
		case <-w:
		case <-ctx.Done():
			return
		}
	}
	p.waits = nil
}

// ended lets those go on that wait for p.
func (p *part) ended(t *table, number uint32) {
	p.end.Do(func() {
		close(p.done)
		t.ended(number)
	})
}

// learnFrom keeps the references that an owner gave, also if it comes too late for the request.
func (t *table) learnFrom(call Call, p *part) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.missing, p.owner.name)
	call.EachRef(func(entry int, ref series.Ref) { t.learn(p.numbers[entry], p.owner.name, ref) })
}

// wait takes answers until each entry is decided. It returns an error if one cannot be stored
// by a majority now.
func (q *request) wait(ctx context.Context) error {
	for q.open > 0 {
		select {
		case <-ctx.Done():
			if len(q.b.Entries) == 0 {
				return series.Errorf(series.Unavailable, "metadata are not stored by a majority of their ingesters yet: %w", ctx.Err())
			}
			return series.Errorf(series.Unavailable, "%d of %d series are not stored by a majority of their ingesters yet: %w", q.open, len(q.b.Entries), ctx.Err())
		case a := <-q.answers:
			q.waiting--
			if err := q.take(a); err != nil {
				return err
			}
		}
	}
	return nil
}

// take counts the answer of an owner, or that there is none.
func (q *request) take(a answer) error {
	p, entries := a.part, a.part.entries
	if p.again != nil {
		entries = p.again
	}
	var unknown []int
	if a.err == nil {
		defer a.call.Release() // what Unknown returns is the call's own
		unknown, a.err = q.read(p, a.call)
	}
	if len(q.b.Entries) == 0 {
		return q.countFacts(a.err)
	}
	switch {
	case a.err == nil:
	case series.KindOf(a.err) == series.Invalid:
		q.refuseAll(entries, a.err)
	default:
		q.faults = append(q.faults, a.err)
		return q.countAll(entries, q.absence(p.owner))
	}
	if len(unknown) > 0 {
		entries = q.teach(p, unknown)
	}
	if len(q.exceptions) == 0 {
		return q.countAll(entries, has)
	}
	for _, i := range entries {
		if err := q.count(i, has, q.exceptionsOf(i)); err != nil {
			return err
		}
	}
	return nil
}

// absence is the vote of an owner that did not answer.
func (q *request) absence(owner *Owner) vote {
	q.table.mu.Lock()
	defer q.table.mu.Unlock()
	if q.table.awaited(owner.name, q.began, q.r.cfg.RestartTimeout) {
		return silent
	}
	return gone
}

// countFacts counts the answer of an ingester that got metadata alone.
func (q *request) countFacts(err error) error {
	t := &q.facts
	switch {
	case err == nil:
		t.add(has)
	case series.KindOf(err) == series.Invalid:
		t.add(refuses)
	default:
		t.add(silent)
		q.faults = append(q.faults, err)
	}
	switch t.decide(q.r.cfg.ReplicationFactor) {
	case undecided:
		return nil
	case unavailable:
		return series.Errorf(series.Unavailable, "metadata: %d of %d ingesters have answered so far, %d failed: %w", t.have, t.owners, t.failed, errors.Join(q.faults...))
	}
	q.open = 0
	return nil
}

// read finds what an owner does not have of what it answers for, and the entries, numbered as in its part, that it
// does not know.
func (q *request) read(p *part, call Call) (unknown []int, err error) {
	q.said.Reset()
	q.exceptions = q.exceptions[:0]
	call.AddTo(&q.said)
	unknown = call.Unknown()
	if p.again != nil && len(unknown) > 0 {
		return nil, series.Errorf(series.Internal, "ingester %s does not know series that came with labels", p.owner.name)
	}
	if q.shedBy == nil {
		q.shedBy = q.said.ShedErr
	}
	described := false
	for k := range q.exceptions {
		x := &q.exceptions[k]
		x.entry = p.entries[x.entry]
		samples, all := q.sizes(x.entry)
		if x.place >= all {
			return nil, series.Errorf(series.Internal, "ingester %s speaks of sample %d of series %s, it got %d", p.owner.name, x.place, q.b.Labels(x.entry), all)
		}
		if x.vote == refuses && x.place < samples && !described {
			x.words, described = q.said.Rejected.First, true
		}
	}
	slices.SortFunc(q.exceptions, func(a, b exception) int {
		return cmp.Or(cmp.Compare(a.entry, b.entry), cmp.Compare(a.place, b.place))
	})
	q.exceptions = slices.CompactFunc(q.exceptions, func(a, b exception) bool { return a.entry == b.entry && a.place == b.place })
	if p.again == nil {
		q.countMetadata()
	}
	return unknown, nil
}

// countMetadata finds out how much of the metadata, which each owner gets, none has kept.
func (q *request) countMetadata() {
	dropped := 0
	q.said.Dropped.Each(func(reason series.Reason, n int) {
		if reason == series.ReasonMetadataLimit {
			dropped = n
		}
	})
	q.forgotten = min(q.forgotten, dropped)
}

// except notes what an owner does not have. The entry is numbered as in its part.
func (q *request) except(entry, place int, v vote, reason series.Reason) {
	q.exceptions = append(q.exceptions, exception{entry: entry, place: place, vote: v, reason: reason})
}

// exceptionsOf returns those about entry i.
func (q *request) exceptionsOf(i int) []exception {
	byEntry := func(x exception, i int) int { return cmp.Compare(x.entry, i) }
	from, _ := slices.BinarySearchFunc(q.exceptions, i, byEntry)
	to, _ := slices.BinarySearchFunc(q.exceptions, i+1, byEntry)
	return q.exceptions[from:to]
}

// sizes returns how many samples entry i has, and with exemplars.
func (q *request) sizes(i int) (samples, all int) {
	e := &q.b.Entries[i]
	samples = e.Samples.Len() + e.Histograms.Len()
	return samples, samples + e.Exemplars.Len()
}

// refuseAll notes that an owner refuses all that it got, for good. The others may take it: a tenant can be
// one too many for one disk only.
func (q *request) refuseAll(entries []int, err error) {
	q.exceptions = q.exceptions[:0]
	words := err.Error()
	for _, i := range entries {
		_, all := q.sizes(i)
		for place := range all {
			q.exceptions = append(q.exceptions, exception{i, place, refuses, series.ReasonRequestRejected, words})
		}
	}
}

// countAll counts that an owner says the same of all of several entries.
func (q *request) countAll(entries []int, v vote) error {
	for _, i := range entries {
		if err := q.count(i, v, nil); err != nil {
			return err
		}
	}
	return nil
}

// count counts what an owner says of entry i, which is v but for the exceptions, and looks whether that decides
// the entry.
func (q *request) count(i int, v vote, but []exception) error {
	before := q.decide(i)
	if len(but) > 0 {
		q.separate(i)
	}
	t := &q.tallies[i]
	t.add(v)
	if len(q.singles) > 0 {
		addAll(q.singles[i], v, but)
	}
	if before != undecided {
		return nil
	}
	switch q.decide(i) {
	case undecided:
		return nil
	case unavailable:
		return series.Errorf(series.Unavailable, "series %s: %d of its %d ingesters have answered so far, %d failed: %w", q.b.Labels(i), t.have, t.owners, t.failed, errors.Join(q.faults...))
	}
	q.open--
	return nil
}

// decide tells whether entry i is decided: each of its samples, or where it has exemplars only, whether a majority answered.
func (q *request) decide(i int) decision {
	rf := q.r.cfg.ReplicationFactor
	if len(q.singles) > 0 {
		if samples, _ := q.sizes(i); samples > 0 && q.singles[i] != nil {
			return decideAll(q.singles[i][:samples], rf)
		}
	}
	return q.tallies[i].decide(rf)
}

// separate gives each sample and exemplar of entry i a tally of its own from now on.
func (q *request) separate(i int) {
	if q.singles[i] != nil {
		return
	}
	if q.singles == nil {
		q.singles = map[int][]single{}
	}
	_, all := q.sizes(i)
	singles := make([]single, all)
	for k := range singles {
		singles[k].tally = q.tallies[i]
	}
	q.singles[i] = singles
}

// teach sends what an owner does not know by reference again, with labels, and returns the other entries.
func (q *request) teach(p *part, unknown []int) (known []int) {
	later := make([]bool, len(p.entries))
	p.again = make([]int, 0, len(unknown))
	for _, k := range unknown {
		later[k] = true
		p.again = append(p.again, p.entries[k])
	}
	for k, i := range p.entries {
		if !later[k] {
			known = append(known, i)
		}
	}
	unknown = slices.Clone(unknown)
	q.send(p, func() Call { return p.owner.ingester.NewRetryCall(q.tenant, &p.batch, unknown) })
	return known
}

// answer says in res what became of the batch: what a majority has counts as stored.
func (q *request) answer(res *series.AppendResult) {
	res.Samples, res.Histograms, res.Exemplars = len(q.b.Samples), len(q.b.Histograms), len(q.b.Exemplars)
	entries := slices.Sorted(maps.Keys(q.singles))
	for _, i := range entries {
		q.answerSamples(i, res)
		q.answerExemplars(i, res)
	}
	if res.Rejected.Total() > 0 {
		res.Rejected.First = q.words(entries)
	}
	res.Dropped.Add(series.ReasonMetadataLimit, q.forgotten, nil)
}

// answerSamples takes those samples of entry i off that are refused, or to come again.
func (q *request) answerSamples(i int, res *series.AppendResult) {
	samples, _ := q.sizes(i)
	for k := range q.singles[i][:samples] {
		s := &q.singles[i][k]
		switch s.decide(q.r.cfg.ReplicationFactor) {
		case refused:
			res.Rejected.Add(s.reason, 1, nil)
		case shed:
			res.Shed++
			if res.ShedErr == nil {
				res.ShedErr = q.whyAgain(i, s)
			}
		default:
			continue
		}
		if k < q.b.Entries[i].Samples.Len() {
			res.Samples--
		} else {
			res.Histograms--
		}
	}
}

// whyAgain says why a sample of entry i is to be sent again.
func (q *request) whyAgain(i int, s *single) error {
	if s.want > 0 {
		return q.shedBy
	}
	fault := errors.Join(q.faults...)
	if fault == nil {
		fault = errors.New("it is down")
	}
	return series.Errorf(series.Unavailable, "series %s: of its ingesters %d have a sample and %d refuse it (%s), so the answer of another one decides: %w",
		q.b.Labels(i), s.have, s.refuse, s.reason, fault)
}

// answerExemplars takes those exemplars of entry i off that no majority has. They are waited for no longer than the samples.
func (q *request) answerExemplars(i int, res *series.AppendResult) {
	samples, _ := q.sizes(i)
	for k := range q.singles[i][samples:] {
		s := &q.singles[i][samples+k]
		if s.decide(q.r.cfg.ReplicationFactor) != stored {
			res.Exemplars--
			if s.reason != "" { // else it comes again with its series
				res.Dropped.Add(s.reason, 1, nil)
			}
		}
	}
}

// words describes the first sample that is refused and that an owner described: each does so with the first that it
// refuses, which the others may have.
func (q *request) words(entries []int) string {
	words := ""
	for _, i := range entries {
		samples, _ := q.sizes(i)
		for _, s := range q.singles[i][:samples] {
			switch {
			case s.decide(q.r.cfg.ReplicationFactor) != refused:
			case s.words != "":
				return s.words
			case words == "":
				words = fmt.Sprintf("%s: its ingesters refuse a sample", q.b.Labels(i))
			}
		}
	}
	return words
}

// metrics are the replicator's own.
type metrics struct {
	failed *prometheus.CounterVec
	full   *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	m := &metrics{
		failed: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_distributor_owner_failures_total",
			Help: "Batches that an ingester did not answer, or answered with an error.",
		}, []string{"ingester"}),
		full: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_distributor_owner_queue_full_total",
			Help: "Batches that were not sent to an ingester, since too many were on their way to it.",
		}, []string{"ingester"}),
	}
	if reg != nil {
		reg.MustRegister(m.failed, m.full)
	}
	return m
}
