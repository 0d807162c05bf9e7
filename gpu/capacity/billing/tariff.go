package billing

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Tariff has the prices that some products have in a book's range.
type Tariff struct {
	// Spans divide the range wherever the price of one of the products changes.
	Spans []tally.Span

	book     *Book
	products []Product
}

// TariffOf returns the tariff of the products that some amounts have.
func (bk *Book) TariffOf(seconds tally.Amounts) Tariff { return bk.tariff(productsOf(seconds)) }

func (bk *Book) tariff(products []Product) Tariff {
	changesNothing := func(t time.Time) bool {
		if !bk.Span().Has(t) {
			return true
		}
		for _, of := range products {
			before := bk.priceOf(of, t.Add(-time.Nanosecond)).PerHour
			after := bk.priceOf(of, t).PerHour
			if cmp.Compare(before, after) != 0 { // Unlike !=, this treats two missing prices (NaN) as equal.
				return false
			}
		}
		return true
	}
	spans := bk.Span().Split(slices.DeleteFunc(bk.PriceChanges(), changesNothing))
	return Tariff{Spans: spans, book: bk, products: products}
}

// CostQuery returns PromQL for the cost of the time in a metric, or "" if none of it has a price.
// The query is evaluated at the end of the range. It has a term for each rate in each span.
func (t Tariff) CostQuery(metric string, by []string, common ...string) string {
	bk := t.book
	var terms []string
	for _, s := range t.Spans {
		offset := ""
		if s.End.Before(bk.End) {
			offset = " offset " + model.Duration(bk.End.Sub(s.End)).String()
		}
		for _, rate := range t.rates(s.Start) {
			selector := bk.Selector(metric, slices.Concat(common, rate.matchers)...)
			terms = append(terms, fmt.Sprintf("%g * sum%s(sum_over_time(%s[%s]%s))",
				rate.perHour, tally.Grouping(by), selector, model.Duration(s.Length()), offset))
		}
	}

	switch len(terms) {
	case 0:
		return ""
	case 1:
		return terms[0] + " / 3600"
	}
	// Add the terms as sum(a or b), because a + b would drop the rows that either lacks. A distinct "term" label keeps
	// "or" from discarding the rows of b that a has too.
	for i, term := range terms {
		terms[i] = fmt.Sprintf(`label_replace(%s, "term", "%d", "", "")`, term, i)
	}
	return fmt.Sprintf("sum%s(%s) / 3600", tally.Grouping(by), strings.Join(terms, " or "))
}

// rate is a price, and the matchers of the series that have it.
type rate struct {
	perHour  float64
	matchers []string
}

// rates returns the prices of the request's products at a time. It names a cluster only where that matters.
func (t Tariff) rates(at time.Time) (rates []rate) {
	perHour := map[Product]float64{}
	for _, of := range t.products {
		perHour[of] = t.book.priceOf(of, at).PerHour
	}
	for _, of := range t.products {
		next := rate{perHour: perHour[of], matchers: []string{fmt.Sprintf("model=%q", of.model)}}
		differs := func(o Product) bool { return o.model == of.model && perHour[o] != next.perHour }
		if slices.ContainsFunc(t.products, differs) {
			next.matchers = append(next.matchers, fmt.Sprintf("cluster=%q", of.cluster))
		}
		isListed := slices.ContainsFunc(rates, func(o rate) bool { return slices.Equal(o.matchers, next.matchers) })
		if !isListed && !math.IsNaN(next.perHour) {
			rates = append(rates, next)
		}
	}
	return rates
}

// Describe returns a line that states the prices that apply in the range, or "" if there are none.
func (t Tariff) Describe() string {
	bk := t.book
	var parts []string
	for _, s := range t.Spans {
		for _, of := range t.products {
			p := bk.priceOf(of, s.Start)
			if text := p.describe(bk.Currency); !math.IsNaN(p.PerHour) && !slices.Contains(parts, text) {
				parts = append(parts, text)
			}
		}
	}
	if bk.EnergyPrice > 0 {
		parts = append(parts, fmt.Sprintf("%s %s per kWh", money.FormatPrice(bk.EnergyPrice), bk.Currency))
	}
	if len(parts) == 0 {
		return ""
	}
	return "Prices: " + strings.Join(parts, ", ")
}

// describeTies names the prices between which no rule decides.
func (t Tariff) describeTies() (notes []string) {
	for _, of := range t.products {
		for _, s := range t.Spans {
			if p := t.book.priceOf(of, s.Start); p.rival != nil {
				notes = append(notes, cliutil.Printable(fmt.Sprintf("The prices of %q and %q both fit the %s, and the first "+
					"is used. Add one that has more words of the model's name.", p.Model, p.rival.Model, of)))
			}
		}
	}
	return slices.Compact(notes)
}

// NoPriceNote is for a book without any price.
const NoPriceNote = "There are no costs, because no price is set. Give one, or start Varve with --capacity.price."

// Notes names the GPUs without a price, and the prices without a GPU, which are often misspelled.
func (t Tariff) Notes(seconds tally.Amounts) (notes []string) {
	bk := t.book
	if !bk.IsPriced() {
		return []string{NoPriceNote}
	}
	notes = t.describeTies()
	unpriced := slices.DeleteFunc(slices.Clone(seconds), func(x tally.Amount) bool { return !math.IsNaN(x.Price) })
	for _, of := range productsOf(unpriced) {
		notes = append(notes, fmt.Sprintf("The %s has no price for some or all of this time, so costs that include it "+
			"are blank.", of))
	}
	isWaived := func(x tally.Amount) bool { return x.Price == 0 && bk.isWaived(ProductOf(x), bk.Start) }
	if slices.ContainsFunc(seconds, isWaived) {
		notes = append(notes, waivedNote)
	}
	// The server's prices also cover GPUs that this report does not see, so an unused one is no sign of a mistake.
	// An estimate is a request that brings its own prices.
	if !bk.IsEstimate && (bk.SeesSubset() || bk.Cluster != "") {
		return notes
	}
	isChecked := map[Price]bool{}
	var unused []Price
	for _, p := range bk.Prices.All() {
		if p.From.Before(bk.End) && !isChecked[p.subject()] {
			isChecked[p.subject()] = true
			if !slices.ContainsFunc(t.products, p.covers) {
				unused = append(unused, p)
			}
		}
	}
	for _, p := range unused[:min(len(unused), maxNames)] {
		notes = append(notes, fmt.Sprintf("The price of %s matches no GPU in this time range. The models are %s; "+
			"the clusters are %s.",
			cliutil.Printable(p.describe(bk.Currency)), cliutil.Printable(seconds.List("model")),
			cliutil.Printable(cmp.Or(seconds.List("cluster"), "unnamed"))))
	}
	if more := len(unused) - maxNames; more > 0 {
		notes = append(notes, fmt.Sprintf("The same goes for %s.", cliutil.Plural(more, "further price")))
	}
	return notes
}

// productsOf returns the distinct products, sorted.
func productsOf(a tally.Amounts) (products []Product) {
	groups := a.Groups("cluster", "model")
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		products = append(products, ProductOf(groups[key][0]))
	}
	return products
}

// PricePeriod has the prices of some models during a span. A model without a price has the value nil.
type PricePeriod struct {
	tally.Span
	Models map[string]any `json:"models"`
}

// visibleProducts returns the products of some models in the request's cluster, as far as the credential may see their
// prices. A restricted credential sees only what its own report would show: the prices of the GPUs that it has in the
// ledger of the range.
func (bk Book) visibleProducts(ctx context.Context, query rules.QueryFunc, models []string) ([]Product, error) {
	var products []Product
	for _, name := range models {
		products = append(products, Product{cluster: bk.Cluster, model: name})
	}
	restriction := tenant.RestrictionFromContext(ctx)
	if !restriction.Applies() {
		return products, nil
	}
	// If the restriction needs a label that the sums by team lack, such as user, read the series of each GPU instead.
	bk.Restrict(restriction)
	var seconds tally.Amounts
	rd := tally.NewReader(ctx, query)
	rd.StartInstant(&seconds, bk.Total(ledger.TeamSeconds, []string{"cluster", "model"}), bk.End)
	if _, err := rd.Wait(); err != nil {
		return nil, err
	}
	own := productsOf(seconds)
	return slices.DeleteFunc(products, func(p Product) bool { return !slices.Contains(own, p) }), nil
}

// Schedule returns the prices of some models in the request's range. It is empty if nothing has a price.
func (bk Book) Schedule(ctx context.Context, query rules.QueryFunc, models []string) ([]PricePeriod, error) {
	if len(models) > maxPrices {
		return nil, series.Errorf(series.Invalid, "at most %d models are allowed", maxPrices)
	}
	products, err := bk.visibleProducts(ctx, query, models)
	if err != nil {
		return nil, err
	}
	periods := []PricePeriod{}
	if !bk.IsPriced() {
		return periods, nil
	}
	for _, s := range bk.tariff(products).Spans {
		period := PricePeriod{Span: s, Models: map[string]any{}}
		for _, of := range products {
			period.Models[of.model] = table.Cell(bk.priceOf(of, s.Start).PerHour)
		}
		periods = append(periods, period)
	}
	return periods, nil
}
