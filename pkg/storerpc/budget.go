package storerpc

import (
	"context"
	"errors"
	"sync"

	"github.com/varvedb/varve/pkg/series"
)

// Pool limits the label and chunk bytes fetched by all in-flight queries. It is safe for concurrent use.
type Pool struct {
	limit int64
	flag  string

	mu   sync.Mutex // guards used and the mutable fields of the pool's budgets
	used int64
}

// NewPool returns a pool of limit bytes. flag is the command-line flag that its errors name.
func NewPool(limit int64, flag string) *Pool { return &Pool{limit: limit, flag: flag} }

// Used returns the number of bytes held by in-flight queries.
func (p *Pool) Used() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.used
}

// Budget limits the label and chunk bytes fetched by one query. It spans all selectors, because PromQL loads them all
// before evaluating any. It is safe for concurrent use.
type Budget struct {
	limit    int64
	flag     string
	pool     *Pool
	used     int64
	released bool
}

// NewBudget returns a budget of limit bytes, which the caller must Release. Its errors name the command-line flag.
func (p *Pool) NewBudget(limit int64, flag string) *Budget {
	return &Budget{limit: limit, flag: flag, pool: p}
}

// Release returns the budget's bytes to the pool. Bytes that arrive later are not counted.
func (b *Budget) Release() {
	b.pool.mu.Lock()
	defer b.pool.mu.Unlock()
	b.pool.used -= b.used
	b.used, b.released = 0, true
}

// ErrBudget is wrapped by the error of a query that exceeds its Budget (kind series.Limited) or the Pool (kind
// series.Unavailable). It is not an ingester failure, so trying another ingester does not help.
var ErrBudget = errors.New("fetched bytes limit exceeded")

type budgetKey struct{}

// WithBudget returns a context whose requests are charged to b. A nil budget is unlimited, which suits streaming
// callers.
func WithBudget(ctx context.Context, b *Budget) context.Context {
	return context.WithValue(ctx, budgetKey{}, b)
}

func budgetFromContext(ctx context.Context) *Budget {
	b, _ := ctx.Value(budgetKey{}).(*Budget)
	return b
}

// A query that uses at most 1/smallQueryDivisor of the pool may continue when the pool is exhausted, so that a few
// large queries cannot starve the rest.
const smallQueryDivisor = 200

func (b *Budget) charge(bytes int) error {
	if b == nil {
		return nil
	}
	used, poolUsed := b.add(int64(bytes))
	switch p := b.pool; {
	case used > b.limit:
		return series.Errorf(series.Limited,
			"%w: query fetched %d bytes, limit is %d (%s); select fewer series or a shorter range",
			ErrBudget, used, b.limit, b.flag)
	case poolUsed > p.limit && used > p.limit/smallQueryDivisor:
		return series.Errorf(series.Unavailable,
			"%w: in-flight queries fetched %d bytes, limit is %d (%s); retry later",
			ErrBudget, poolUsed, p.limit, p.flag)
	}
	return nil
}

func (b *Budget) add(bytes int64) (used, poolUsed int64) {
	b.pool.mu.Lock()
	defer b.pool.mu.Unlock()
	if !b.released {
		b.used += bytes
		b.pool.used += bytes
	}
	return b.used, b.pool.used
}
