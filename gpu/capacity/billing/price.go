package billing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Price is the cost of a GPU-hour from a given date. Fields that are empty match everything.
type Price struct {
	From    time.Time `json:"from,omitzero"`
	Tenant  string    `json:"tenant,omitempty"`
	Cluster string    `json:"cluster,omitempty"`
	Model   string    `json:"model,omitempty"`
	// Abbreviated says that Model is only some consecutive words of the name, in any case.
	Abbreviated bool    `json:"abbreviated,omitempty"`
	PerHour     float64 `json:"per_hour"`
}

// Prices is in the order of precedence: the first price that matches applies.
type Prices []Price

// ParsePriceFile reads the format of docs/guides/capacity.md. Its dates are in the given location.
func ParsePriceFile(content []byte, location *time.Location) (prices Prices, _ error) {
	file, err := input.ParseYAML(content)
	if err != nil {
		return nil, err
	}
	// An empty model or tenant would apply the price to all.
	if err := cmp.Or(file.CheckCommas(), file.CheckBlanks()); err != nil {
		return nil, err
	}
	var entries []priceEntry
	if err := file.Decode(&entries); err != nil {
		return nil, fmt.Errorf("want a list of entries such as {from: 2026-01-01, price: 2.50}: %w", err)
	}
	if len(entries) == 0 {
		return nil, errors.New("want at least one price")
	}

	lines := map[Price]int{} // By all that a price has but its amount.
	for i, e := range entries {
		line := file.Root.Content[i].Line
		p, err := e.parse(location)
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", line, err)
		}
		prices = append(prices, p)
		p.PerHour = 0
		if first, repeated := lines[p]; repeated {
			return nil, fmt.Errorf("lines %d and %d have the same date, tenant, cluster and model", first, line)
		}
		lines[p] = line
	}
	slices.SortStableFunc(prices, byPrecedence)
	return prices, nil
}

// priceEntry is a Price as it is written in the file.
type priceEntry struct{ From, Tenant, Cluster, Model, Price string }

func (e priceEntry) parse(location *time.Location) (p Price, err error) {
	if p.From, err = tally.ParseDate(e.From, location); err != nil {
		return p, fmt.Errorf("from must be a date such as 2026-01-01, got %q", e.From)
	}
	var errs [4]error
	if p.Tenant = strings.TrimSpace(e.Tenant); p.Tenant != "" {
		errs[0] = tenant.Validate(p.Tenant)
	}
	p.Cluster, errs[1] = input.Name(e.Cluster)
	p.Model, errs[2] = input.Name(e.Model)
	p.PerHour, errs[3] = ParsePrice(e.Price)
	return p, errors.Join(errs[:]...)
}

// byPrecedence puts the more specific price first: by tenant, then cluster, then model. Among equals, the newest wins.
func byPrecedence(a, b Price) int {
	return cmp.Or(setFirst(a.Tenant, b.Tenant), setFirst(a.Cluster, b.Cluster), setFirst(a.Model, b.Model),
		b.From.Compare(a.From))
}

// setFirst orders a field that is set before an empty one.
func setFirst(a, b string) int {
	switch {
	case a != "" && b == "":
		return -1
	case a == "" && b != "":
		return 1
	}
	return 0
}

const maxPrices = 32

// ParsePrices reads prices for all time, each as PRICE or MODEL=PRICE with an abbreviated model.
func ParsePrices(texts []string) (prices Prices, _ error) {
	if len(texts) > maxPrices {
		return nil, fmt.Errorf("at most %d prices are allowed", maxPrices)
	}
	for _, text := range texts {
		i := strings.Index(text, "=")
		name, nameErr := input.Name(text[:max(0, i)])
		perHour, err := ParsePrice(text[i+1:])
		if strings.Count(text, "=") > 1 || strings.ContainsAny(name, ",;") {
			return nil, fmt.Errorf("%q has several prices or models; give each one separately", text)
		}
		if err := cmp.Or(nameErr, err); err != nil {
			return nil, err
		}
		prices = append(prices, Price{Model: name, Abbreviated: true, PerHour: perHour})
	}
	slices.SortStableFunc(prices, byPrecedence)

	text := func(p Price) string { return strings.TrimPrefix(fmt.Sprintf("%s=%g", p.Model, p.PerHour), "=") }
	for i, p := range prices {
		// A price covers its own model, so k is at most i. For example, H100=2 hides a later "H100 PCIe=3".
		if k := slices.IndexFunc(prices, func(o Price) bool { return o.covers(Product{model: p.Model}) }); k < i {
			return nil, fmt.Errorf("the price %s would never apply, because %s precedes it", text(p), text(prices[k]))
		}
	}
	return prices, nil
}

// ParsePrice reads a finite number that is not negative.
func ParsePrice(text string) (float64, error) {
	v, err := input.Decimal(text)
	if err != nil {
		return 0, fmt.Errorf("a price must be a plain number: %w", err)
	}
	if v < 0 {
		return 0, fmt.Errorf("a price must be 0 or more, got %q", text)
	}
	return v, nil
}

// Product is a GPU model in a cluster.
type Product struct{ cluster, model string }

// ProductOf returns the product in the labels of x.
func ProductOf(x tally.Amount) Product {
	return Product{cluster: x.Get("cluster"), model: x.Get("model")}
}

func (p Product) String() string {
	if p.cluster == "" {
		return fmt.Sprintf("model %q", p.model)
	}
	return fmt.Sprintf("model %q in cluster %q", p.model, p.cluster)
}

func (p Price) covers(of Product) bool {
	if p.Cluster != "" && p.Cluster != of.cluster {
		return false
	}
	if p.Model == "" { // What has no known model may be a mere slice of a GPU.
		return of.model != allocation.UnknownModel
	}
	if p.Model == of.model {
		return true
	}
	return p.Abbreviated && strings.Contains(tally.Words(of.model), tally.Words(p.Model))
}

func (p Price) describe(currency string) string {
	text := fmt.Sprintf("%s %s per GPU-hour", tally.FormatPrice(p.PerHour), currency)
	if p.Model != "" {
		text += " of " + p.Model
	}
	if p.Cluster != "" {
		text += " in " + p.Cluster
	}
	if !p.From.IsZero() {
		text += " from " + p.From.Format(time.DateOnly)
	}
	return text
}

// OfTenant returns the prices that apply to a tenant.
func (ps Prices) OfTenant(name string) Prices {
	return slices.DeleteFunc(slices.Clone(ps), func(p Price) bool { return p.Tenant != "" && p.Tenant != name })
}

// priceOf returns the price of a product at a time. Without one, PerHour is NaN, which makes every sum with it
// undefined too.
func (bk *Book) priceOf(of Product, at time.Time) Price {
	if bk.isWaived(of, at) {
		return Price{Model: of.model}
	}
	return bk.listedPriceOf(of, at)
}

// listedPriceOf prefers the prices in a statement, the stored bill of a closed month.
func (bk *Book) listedPriceOf(of Product, at time.Time) Price {
	var closed Prices
	for _, s := range bk.statements {
		if s.Has(at) && s.Currency == bk.Currency {
			closed = s.Prices
		}
	}
	for _, p := range slices.Concat(closed, bk.Prices) {
		if !p.From.After(at) && p.covers(of) {
			return p
		}
	}
	return Price{PerHour: math.NaN()}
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
func (bk *Book) IsPriced() bool { return len(bk.Prices) > 0 || len(bk.statements) > 0 }

// PriceChanges returns the times at which any price may change.
func (bk *Book) PriceChanges() (times []time.Time) {
	prices := slices.Clone(bk.Prices)
	for _, s := range bk.statements {
		times = append(times, s.Start, s.End)
		prices = append(prices, s.Prices...)
	}
	for _, p := range prices {
		times = append(times, p.From)
	}
	return times
}

// priceSpans divides the range wherever the price of one of its products changes.
// bk.products must have been set.
func (bk *Book) priceSpans() []tally.Span {
	changesNothing := func(t time.Time) bool {
		for _, of := range bk.products {
			before := bk.priceOf(of, t.Add(-time.Nanosecond)).PerHour
			after := bk.priceOf(of, t).PerHour
			if cmp.Compare(before, after) != 0 { // Unlike !=, this treats two missing prices (NaN) as equal.
				return false
			}
		}
		return true
	}
	return bk.Span().Split(slices.DeleteFunc(bk.PriceChanges(), changesNothing))
}

// CostQuery returns PromQL for the cost of the time in a metric, or "" if none of it has a price.
// The query is evaluated at bk.End. It has a term for each rate in each of bk.spans, within which no price changes.
func (bk *Book) CostQuery(metric string, by []string, common ...string) string {
	var terms []string
	for _, s := range bk.spans {
		offset := ""
		if s.End.Before(bk.End) {
			offset = " offset " + model.Duration(bk.End.Sub(s.End)).String()
		}
		for _, rate := range bk.rates(s.Start) {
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
func (bk *Book) rates(at time.Time) (rates []rate) {
	perHour := map[Product]float64{}
	for _, of := range bk.products {
		perHour[of] = bk.priceOf(of, at).PerHour
	}
	for _, of := range bk.products {
		next := rate{perHour: perHour[of], matchers: []string{fmt.Sprintf("model=%q", of.model)}}
		differs := func(o Product) bool { return o.model == of.model && perHour[o] != next.perHour }
		if slices.ContainsFunc(bk.products, differs) {
			next.matchers = append(next.matchers, fmt.Sprintf("cluster=%q", of.cluster))
		}
		isListed := slices.ContainsFunc(rates, func(o rate) bool { return slices.Equal(o.matchers, next.matchers) })
		if !isListed && !math.IsNaN(next.perHour) {
			rates = append(rates, next)
		}
	}
	return rates
}

// DescribePrices returns a line that states the prices that apply in the range, or "" if there are none.
func (bk *Book) DescribePrices(perKWh float64) string {
	var parts []string
	for _, s := range bk.spans {
		for _, of := range bk.products {
			p := bk.priceOf(of, s.Start)
			if text := p.describe(bk.Currency); !math.IsNaN(p.PerHour) && !slices.Contains(parts, text) {
				parts = append(parts, text)
			}
		}
	}
	if perKWh > 0 {
		parts = append(parts, fmt.Sprintf("%s %s per kWh", tally.FormatPrice(perKWh), bk.Currency))
	}
	if len(parts) == 0 {
		return ""
	}
	return "Prices: " + strings.Join(parts, ", ")
}

// PriceNotes names the GPUs without a price, and the prices without a GPU, which are often misspelled.
func (bk *Book) PriceNotes(seconds tally.Amounts) (notes []string) {
	if !bk.IsPriced() {
		return []string{"There are no costs, because no price is set. Give one, or start Varve with --capacity.price."}
	}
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
	for _, p := range bk.Prices {
		if p.From.Before(bk.End) && !slices.ContainsFunc(bk.products, p.covers) {
			notes = append(notes, fmt.Sprintf("The price of %s matches no GPU in this time range. The models are %s; "+
				"the clusters are %s.",
				cliutil.Printable(p.describe(bk.Currency)), cliutil.Printable(seconds.List("model")),
				cliutil.Printable(cmp.Or(seconds.List("cluster"), "unnamed"))))
		}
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
	bk.products = products
	for _, s := range bk.priceSpans() {
		period := PricePeriod{Span: s, Models: map[string]any{}}
		for _, of := range bk.products {
			period.Models[of.model] = tally.Cell(bk.priceOf(of, s.Start).PerHour)
		}
		periods = append(periods, period)
	}
	return periods, nil
}
