package replicate

import (
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// table remembers, for each series of a tenant that was written, its slot and the references
// that its owners gave it. The number of a series in it is what the label cache keeps as its
// reference, so what stands here is found again without a look at the labels.
type table struct {
	mu    sync.Mutex // guards what follows
	epoch uint64     // of the numbers; another one each time the table is emptied
	pages []*page
	n     int    // records in pages, at most max
	free  uint32 // the place of the first one that no series has, 0 if there is none; its ids[0] is the next one's
	max   int
	// lives numbers what references are of: one life of one ingester's memory of this tenant.
	lives []life

	// flights are the requests of which parts are on their way, by their numbers.
	flights map[uint32]*flight
	flight  uint32 // the last number

	// missing are the owners that do not get what they should of this tenant, by name.
	missing map[string]absence
}

// absence is when an owner did not get what it should: first, and last.
type absence struct{ since, last time.Time }

// flight is a request of which parts are on their way.
type flight struct {
	parts []*part
	open  int // of them
}

// begin gives a request a number. The zero number is none.
func (t *table) begin() uint32 {
	if t.flight++; t.flight == 0 {
		t.flight++
	}
	return t.flight
}

// after returns what a part to an owner has to wait for: the parts of earlier requests to it that
// carry some of the same series. So an owner that is slow gets each series' samples in their order
// all the same.
func (t *table) after(owner *Owner, earlier []uint32) (waits []<-chan struct{}) {
	for _, number := range earlier {
		for _, p := range t.flights[number].parts {
			if p.owner == owner {
				waits = append(waits, p.done)
			}
		}
	}
	return waits
}

// ended notes that a part has arrived or failed.
func (t *table) ended(number uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f := t.flights[number]
	if f.open--; f.open == 0 {
		delete(t.flights, number)
	}
}

// awaited notes that an owner does not get what it should, and tells whether it is still expected back. Where a tenant
// has written nothing for longer than patience, the owner may have been back meanwhile.
func (t *table) awaited(owner string, now time.Time, patience time.Duration) bool {
	a, ok := t.missing[owner]
	if !ok || now.Sub(a.last) > patience {
		a.since = now
	}
	a.last = now
	t.missing[owner] = a
	return now.Sub(a.since) < patience
}

// life is one epoch of one ingester, as the wire tells it.
type life struct {
	owner string
	epoch uint64
}

const pageSize = 1 << 8 // 10 kB: a tenant may have a handful of series

// page holds the records of pageSize series.
type page [pageSize]record

// record is 40 bytes for each series. A reference of 0 is none.
type record struct {
	last  uint32 // the last request that carried the series
	use   uint32 // how many series had this record before: whoever knows the number of one of them finds nothing
	slot  slots.Slot
	lives [refsKept]uint16
	ids   [refsKept]uint64
}

// refsKept is the number of owners whose references are remembered. More owners than that get
// labels each time.
const refsKept = 3

func newTable(most int) *table {
	return &table{
		epoch: rand.Uint64() | 1, max: min(most, math.MaxUint32),
		flights: map[uint32]*flight{}, missing: map[string]absence{},
	}
}

// add returns the number of a new series of that slot. A table that is full is emptied first:
// all series are then learned again, as after a restart.
func (t *table) add(slot slots.Slot) series.Ref {
	if t.free == 0 && t.n >= t.max || len(t.lives) == maxLives {
		t.epoch, t.pages, t.n, t.free, t.lives = rand.Uint64()|1, nil, 0, 0, nil
	}
	place := t.free
	if place == 0 {
		if t.n%pageSize == 0 {
			t.pages = append(t.pages, &page{})
		}
		t.n++
		place = uint32(t.n)
	}
	r := t.record(place)
	t.free = uint32(r.ids[0])
	*r = record{use: r.use, slot: slot}
	return series.Ref{Epoch: t.epoch, ID: uint64(r.use)<<32 | uint64(place)}
}

// record returns the record at a place. Places count from 1.
func (t *table) record(place uint32) *record {
	i := place - 1
	return &t.pages[i/pageSize][i%pageSize]
}

// at returns the record that ref stands for, nil if there is none.
func (t *table) at(ref series.Ref) *record {
	place := uint32(ref.ID)
	if ref.Epoch != t.epoch || place == 0 || uint64(place) > uint64(t.n) {
		return nil
	}
	if r := t.record(place); r.use == uint32(ref.ID>>32) {
		return r
	}
	return nil
}

// forget gives the records of numbers that nobody keeps any more to other series.
func (t *table) forget(numbers []series.Ref) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, number := range numbers {
		if r := t.at(number); r != nil {
			*r = record{use: r.use + 1, ids: [refsKept]uint64{uint64(t.free)}}
			t.free = uint32(number.ID)
		}
	}
}

// refOf returns the reference that an ingester gave to the series, zero if none is known.
func (t *table) refOf(r *record, owner string) series.Ref {
	for i, id := range r.ids {
		if id != 0 && t.lives[r.lives[i]].owner == owner {
			return series.Ref{Epoch: t.lives[r.lives[i]].epoch, ID: id}
		}
	}
	return series.Ref{}
}

// learn keeps the reference that an ingester gave to the series; the zero Ref forgets the one
// before. Where there
// is no place left another owner's goes: it may own the slot no more.
func (t *table) learn(number series.Ref, owner string, ref series.Ref) {
	r := t.at(number)
	if r == nil {
		return // the table was emptied meanwhile
	}
	place := -1
	for i, id := range r.ids {
		switch {
		case id != 0 && t.lives[r.lives[i]].owner == owner:
			place = i
		case id == 0 && place < 0:
			place = i
		}
	}
	if ref.ID == 0 {
		if place >= 0 {
			r.ids[place] = 0
		}
		return
	}
	if place < 0 {
		place = rand.IntN(refsKept)
	}
	if life, ok := t.lifeOf(owner, ref.Epoch); ok {
		r.lives[place], r.ids[place] = life, ref.ID
	}
}

// maxLives bounds what uint16 can number.
const maxLives = 1 << 16

// lifeOf returns the number of an ingester's epoch, if there is room for another one. There
// are few: one more each time that an ingester is restarted.
func (t *table) lifeOf(owner string, epoch uint64) (uint16, bool) {
	for i := len(t.lives) - 1; i >= 0; i-- {
		if t.lives[i] == (life{owner, epoch}) {
			return uint16(i), true
		}
	}
	if len(t.lives) == maxLives {
		return 0, false
	}
	t.lives = append(t.lives, life{owner, epoch})
	return uint16(len(t.lives) - 1), true
}
