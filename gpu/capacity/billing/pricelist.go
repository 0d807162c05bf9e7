package billing

import (
	"maps"
	"math"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

// PriceList finds the price of a product in a time that does not depend on the number of prices. A nil list is empty.
// It is safe for concurrent use.
type PriceList struct {
	all   Prices
	dates []time.Time // The distinct dates of all.

	mu sync.Mutex
	// byProduct has the prices that apply to a product at some time, the latest first.
	byProduct map[Product][]choice
}

// choice is a price that applies. rival is another with the same precedence and another amount, or nil.
type choice struct {
	Price
	rival *Price
}

// NewPriceList returns nil if there are no prices.
func NewPriceList(all Prices) *PriceList {
	if len(all) == 0 {
		return nil
	}
	dates := map[int64]time.Time{}
	for _, p := range all {
		dates[p.From.Unix()] = p.From
	}
	return &PriceList{all: all, dates: slices.Collect(maps.Values(dates)), byProduct: map[Product][]choice{}}
}

// All returns the prices in the order of precedence.
func (l *PriceList) All() Prices {
	if l == nil {
		return nil
	}
	return l.all
}

func (l *PriceList) changes() []time.Time {
	if l == nil {
		return nil
	}
	return l.dates
}

// find returns the first price that covers a product at a time.
func (l *PriceList) find(of Product, at time.Time) (_ choice, ok bool) {
	if l == nil {
		return choice{}, false
	}
	prices := l.of(of)
	i := sort.Search(len(prices), func(i int) bool { return !prices[i].From.After(at) })
	if i == len(prices) {
		return choice{}, false
	}
	return prices[i], true
}

func (l *PriceList) of(product Product) []choice {
	l.mu.Lock()
	defer l.mu.Unlock()
	prices, isKnown := l.byProduct[product]
	if isKnown {
		return prices
	}
	isCovered := map[Price]bool{} // Most prices differ only in their date, and comparing names is slow.
	for _, p := range l.all {
		subject := p.subject()
		if _, isKnown := isCovered[subject]; !isKnown {
			isCovered[subject] = p.covers(product)
		}
		// A price applies only until one that takes precedence begins.
		switch last := len(prices) - 1; {
		case !isCovered[subject]:
		case last < 0 || p.From.Before(prices[last].From):
			prices = append(prices, choice{Price: p})
		case p.From.Equal(prices[last].From) && p.PerHour != prices[last].PerHour && byPrecedence(p, prices[last].Price) == 0:
			prices[last].rival = new(p)
		}
	}
	l.byProduct[product] = prices
	return prices
}

// priceOf returns the price of a product at a time. Without one, PerHour is NaN, which makes every sum with it
// undefined too.
func (bk *Book) priceOf(of Product, at time.Time) choice {
	if bk.isWaived(of, at) {
		return choice{Price: Price{Model: of.model}}
	}
	return bk.listedPriceOf(of, at)
}

// listedPriceOf prefers the prices in a statement, the stored bill of a closed month.
func (bk *Book) listedPriceOf(of Product, at time.Time) choice {
	for _, s := range bk.statements {
		if s.Has(at) && s.Currency == bk.Currency {
			if p, ok := s.priceList.find(of, at); ok {
				return p
			}
		}
	}
	if p, ok := bk.Prices.find(of, at); ok {
		return p
	}
	return choice{Price: Price{PerHour: math.NaN()}}
}

// PerHour returns the price of a GPU-hour of a product at a time, or NaN if it has none.
func (bk *Book) PerHour(of Product, at time.Time) float64 { return bk.priceOf(of, at).PerHour }

// SetPrices gives amounts of seconds the prices of a time.
func (bk *Book) SetPrices(seconds tally.Amounts, at time.Time) {
	cache := map[Product]float64{}
	for i, x := range seconds {
		of := ProductOf(x)
		if _, ok := cache[of]; !ok {
			cache[of] = bk.priceOf(of, at).PerHour
		}
		seconds[i].Price = cache[of]
	}
}

// IsPriced reports whether anything has a price.
func (bk *Book) IsPriced() bool { return bk.Prices != nil || len(bk.statements) > 0 }

// PriceChanges returns the times at which any price may change.
func (bk *Book) PriceChanges() []time.Time {
	times := slices.Clone(bk.Prices.changes())
	for _, s := range bk.statements {
		times = append(append(times, s.Start, s.End), s.priceList.changes()...)
	}
	return times
}
