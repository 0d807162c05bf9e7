package storewire

import (
	"context"
	"errors"
	"sync"

	"github.com/varvedb/varve/pkg/series"
)

// Total bounds the bytes of labels and chunks that all queries under way have read from other processes. It is safe for
// concurrent use.
type Total struct {
	most    int64
	setting string

	mu   sync.Mutex // guards read, and what its budgets have of it
	read int64
}

// NewTotal returns a total of most bytes. Errors name the setting by which it can be changed.
func NewTotal(most int64, setting string) *Total { return &Total{most: most, setting: setting} }

// Read returns how many bytes it is now.
func (t *Total) Read() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.read
}

// Budget bounds the bytes of labels and chunks that one query reads from other processes, all its selections
// together: PromQL holds all of them before it evaluates the first. It is safe for concurrent use.
type Budget struct {
	most    int64
	setting string
	total   *Total
	read    int64
	ended   bool
}

// NewBudget returns a budget of most bytes of the total, for one query, which ends it. Errors name the setting by which
// it can be changed.
func (t *Total) NewBudget(most int64, setting string) *Budget {
	return &Budget{most: most, setting: setting, total: t}
}

// End gives back what the query has taken of the total. What still comes for it is kept by nobody.
func (b *Budget) End() {
	b.total.mu.Lock()
	defer b.total.mu.Unlock()
	b.total.read -= b.read
	b.read, b.ended = 0, true
}

// ErrBudget is wrapped by errors about queries that would read more than they may, alone (series.Limited) or all
// together (series.Unavailable). It is no fault of who was asked, and asking others makes it no better.
var ErrBudget = errors.New("there is no room in memory for what the query reads")

type budgetKey struct{}

// WithBudget returns a context whose requests are counted in b; nil is a budget without end, for those who
// do not keep what they read.
func WithBudget(ctx context.Context, b *Budget) context.Context {
	return context.WithValue(ctx, budgetKey{}, b)
}

func budgetOf(ctx context.Context) *Budget {
	b, _ := ctx.Value(budgetKey{}).(*Budget)
	return b
}

// smallShare: a query that has read no more than one in so many bytes of the total goes on also when that is spent. So
// a few that are large do not turn away all others.
const smallShare = 200

// take counts bytes that have come.
func (b *Budget) take(bytes int) error {
	if b == nil {
		return nil
	}
	read, all := b.add(int64(bytes))
	switch t := b.total; {
	case read > b.most:
		return series.Errorf(series.Limited, "%w: %d bytes of labels and chunks have come from other processes, at most %d (%s) are allowed: ask for fewer series or for less time",
			ErrBudget, read, b.most, b.setting)
	case all > t.most && read > t.most/smallShare:
		return series.Errorf(series.Unavailable, "%w: with all others that are under way it has %d bytes of labels and chunks of other processes, at most %d (%s) are allowed: ask again when they have ended",
			ErrBudget, all, t.most, t.setting)
	}
	return nil
}

// add returns what the query has read by now, and what all have.
func (b *Budget) add(bytes int64) (read, all int64) {
	b.total.mu.Lock()
	defer b.total.mu.Unlock()
	if !b.ended {
		b.read += bytes
		b.total.read += bytes
	}
	return b.read, b.total.read
}
