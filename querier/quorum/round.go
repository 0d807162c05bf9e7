package holders

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	storewire "github.com/varvedb/varve/pkg/storerpc"
)

// round asks members for one thing, and reads side by side what each of them has of it, in parts of type T. It asks no more of them than it takes to be
// sure; the others are called in once one is silent, or lets all wait.
type round[T any] struct {
	q   *querier
	ctx context.Context
	// ask has one member give its parts until it has no more, or give returns false.
	ask func(ctx context.Context, from Ingester, give func(T) bool) (annotations.Annotations, error)
	// behind returns what tells, of parts of one that is called in now, those that the others have gone past. nil: there are none.
	behind func() func(T) bool
	// goesOn: also if the answer may lack something.
	goesOn bool

	readers  []*reader[T]
	spare    []int // members that were not asked yet
	filled   bool  // fill was called before
	quiet    *silence
	warnings annotations.Annotations
	lacks    error // why the answer may lack something, as far as is known
	err      error // it is over
}

// reader reads the parts of one member, a few ahead.
type reader[T any] struct {
	member int
	began  time.Time // when it was asked
	items  chan item[T]

	part  T    // the one at hand
	have  bool // there is one
	ended bool
}

// item is a part; in the last one err is set, to errEnd if all went well.
type item[T any] struct {
	part     T
	warnings annotations.Annotations
	err      error
}

// errEnd is after a member's last part.
var errEnd = errors.New("no more")

// begin asks members, who are enough as long as none of them is silent, and spares others. It does not wait.
func (r *round[T]) begin(wanted slots.Set, members, spare []int) {
	r.quiet, r.spare = r.q.silence(r.ctx, wanted), spare
	r.q.s.metrics.asked.Observe(float64(len(members)))
	for _, i := range members {
		r.read(i, nil)
	}
}

// read begins to read what a member has, but for those parts of which drop says that they are of no use.
func (r *round[T]) read(member int, drop func(T) bool) {
	m := &reader[T]{member: member, began: time.Now(), items: make(chan item[T], 64)}
	r.readers = append(r.readers, m)
	give := func(i item[T]) bool {
		select {
		case m.items <- i:
			return true
		case <-r.ctx.Done():
			return false
		}
	}
	r.q.done.Go(func() {
		warnings, err := r.ask(r.ctx, r.q.view.Members[member].Ingester, func(part T) bool {
			return drop != nil && drop(part) && r.ctx.Err() == nil || give(item[T]{part: part})
		})
		give(item[T]{warnings: warnings, err: cmp.Or(err, errEnd)})
	})
}

// Why those are called in who were spared.
const (
	calledSilent   = "silent"
	calledLate     = "late"
	calledDisputed = "disputed"
)

// callIn asks those who were spared.
func (r *round[T]) callIn(why string) {
	if len(r.spare) == 0 {
		return
	}
	r.q.s.metrics.calledIn.WithLabelValues(why).Inc()
	var drop func(T) bool
	if r.behind != nil {
		drop = r.behind()
	}
	for _, i := range r.spare {
		r.read(i, drop)
	}
	r.spare = nil
}

// fill waits until each reader has a part or has ended. One that lets all wait is given up where the answer is complete without it. Whether it can
// be complete at all is looked at first.
func (r *round[T]) fill() {
	if !r.filled {
		r.filled = true
		r.noteLacking()
	}
	var began time.Time                   // when it had to wait first
	for i := 0; i < len(r.readers); i++ { // more may be called in meanwhile
		m := r.readers[i]
		if r.hear(m); r.waitsFor(m) {
			if began.IsZero() {
				began = time.Now()
			}
			r.await(m, began)
		}
	}
}

// waitsFor tells whether a reader has no part at hand and may get one.
func (r *round[T]) waitsFor(m *reader[T]) bool { return !m.have && !m.ended && r.err == nil }

// hear takes what a reader has said already, up to its next part.
func (r *round[T]) hear(m *reader[T]) {
	for r.waitsFor(m) {
		select {
		case i := <-m.items:
			r.took(m, i)
		default:
			return
		}
	}
}

// lookAgain is how often it is looked at who lets the others wait.
const lookAgain = 50 * time.Millisecond

// await waits until a reader has a part or has ended. All have waited since began.
func (r *round[T]) await(m *reader[T], began time.Time) {
	look := time.NewTicker(lookAgain)
	defer look.Stop()
	for r.waitsFor(m) {
		select {
		case i := <-m.items:
			r.took(m, i)
		case <-r.ctx.Done():
			r.err = r.over()
		case <-look.C:
			r.hurry(began)
		}
	}
}

// took takes what a reader has said.
func (r *round[T]) took(m *reader[T], i item[T]) {
	r.warnings.Merge(i.warnings)
	switch {
	case i.err == errEnd:
		m.ended = true
	case i.err != nil:
		m.ended = true
		r.silent(m, i.err)
	default:
		m.part, m.have = i.part, true
		r.q.s.patience.answered(r.name(m))
	}
}

// patience is how long the others wait for a reader.
func (r *round[T]) patience(m *reader[T]) time.Duration {
	if r.q.view.Members[m.member].Doubted {
		return r.q.s.patience.brief()
	}
	return r.q.s.patience.with(r.name(m))
}

// name is that of the reader's member.
func (r *round[T]) name(m *reader[T]) string { return r.q.view.Members[m.member].Name }

// silent notes a member that will say no more. The answer goes on if it is complete without it.
func (r *round[T]) silent(m *reader[T], err error) {
	if errors.Is(err, storewire.ErrBudget) || r.ctx.Err() != nil {
		r.err = cmp.Or(r.over(), err)
		return
	}
	r.q.s.metrics.silent.WithLabelValues(r.name(m)).Inc()
	r.quiet.add(m.member, err)
	if !r.enoughWithout(nil) {
		r.callIn(calledSilent)
	}
	r.noteLacking()
}

// noteLacking looks at whether the answer may lack something without the members that are silent so far.
func (r *round[T]) noteLacking() {
	r.lacks = r.quiet.check()
	if r.lacks != nil && !r.goesOn {
		r.err = cmp.Or(r.err, r.over(), r.lacks)
	}
}

// over returns an error if the request's time is over, which is no fault of those who were asked.
func (r *round[T]) over() error {
	if r.ctx.Err() == nil {
		return nil
	}
	return fmt.Errorf("ask the ingesters: %w", r.ctx.Err())
}

// hurry ends the readers that let the others wait, who have waited since began, once they have had their time, if the answer is complete without them all: one that was late a moment
// ago may be as well as the others now, and is needed if one of these hangs. Before that it calls in who was spared.
func (r *round[T]) hurry(began time.Time) {
	var late []*reader[T]
	inTime := false
	for _, m := range r.readers {
		if r.hear(m); !r.waitsFor(m) { // it may have failed, and nobody has looked at it yet
			continue
		}
		late = append(late, m)
		waited := min(time.Since(began), time.Since(m.began))
		inTime = inTime || waited < r.patience(m)
	}
	switch {
	case r.err != nil || len(late) == 0:
	case !inTime && (len(r.spare) == 0 && r.sureWithout(late) || len(r.spare) > 0 && r.enoughWithout(late)):
		for _, m := range late {
			m.ended = true
			r.q.s.patience.noteLate(r.name(m))
			r.silent(m, errLate)
		}
	case len(late) == len(r.readers): // the request may be one that takes long
		if time.Since(began) >= r.q.s.cfg.Patience {
			r.callIn(calledLate)
		}
	case len(r.spare) > 0 && time.Since(began) >= r.q.s.cfg.hedge():
		for _, m := range late {
			r.q.s.patience.noteLate(r.name(m)) // nobody waits for it once those who are called in have answered
		}
		r.callIn(calledLate)
	}
}

// enoughWithout tells whether the answer is complete without those, and without who was spared.
func (r *round[T]) enoughWithout(late []*reader[T]) bool {
	all := r.quiet.clone()
	for _, m := range late {
		all.add(m.member, errLate)
	}
	for _, i := range r.spare {
		all.add(i, errLate)
	}
	unsure := all.unsure()
	return unsure.Empty()
}

// sureWithout tells whether the answer is complete without those, too.
func (r *round[T]) sureWithout(late []*reader[T]) bool {
	all := r.quiet.clone()
	for _, m := range late {
		all.add(m.member, errLate)
	}
	return all.check() == nil
}

var errLate = errors.New("it has not answered in time")

// orWarning makes a warning of an error about what an answer may lack, where the request allows for that.
func orWarning(ctx context.Context, err error) (annotations.Annotations, error) {
	if err == nil || !series.PartialAllowed(ctx) || ctx.Err() != nil || errors.Is(err, storewire.ErrBudget) {
		return nil, err
	}
	var warnings annotations.Annotations
	return warnings.Add(fmt.Errorf("the answer may lack samples: %w", err)), nil
}
