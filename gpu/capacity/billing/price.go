package capacity

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/prometheus/common/model"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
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

// ParsePriceFile reads the format of docs/guides/billing.md. Its dates are in the given location.
func ParsePriceFile(content []byte, location *time.Location) (prices Prices, _ error) {
	type entry struct{ From, Tenant, Cluster, Model, Price string }
	var entries []entry
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	decoder.KnownFields(true)
	if err := decoder.Decode(&entries); err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("want a list of entries such as {from: 2026-01-01, price: 2.50}: %w", err)
	}
	if len(entries) == 0 || !errors.Is(decoder.Decode(new(any)), io.EOF) {
		return nil, errors.New("want one YAML document with at least one price")
	}

	seen := map[entry]int{}
	for i, e := range entries {
		from, err := parseDate(e.From, location)
		if err != nil {
			return nil, fmt.Errorf("entry %d: from must be a date such as 2026-01-01, got %q", i+1, e.From)
		}
		perHour, err := parsePrice(e.Price)
		if err != nil {
			return nil, fmt.Errorf("entry %d: %w", i+1, err)
		}
		// Entries that differ only in their price are duplicates. seen holds 1-based entry numbers.
		e.Price = ""
		if seen[e] > 0 {
			return nil, fmt.Errorf("entries %d and %d have the same date, tenant, cluster and model", seen[e], i+1)
		}
		seen[e] = i + 1
		prices = append(prices, Price{From: from, Tenant: e.Tenant, Cluster: e.Cluster, Model: e.Model, PerHour: perHour})
	}
	slices.SortStableFunc(prices, byPrecedence)
	return prices, nil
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
		i := strings.LastIndex(text, "=")
		perHour, err := parsePrice(text[i+1:])
		if err != nil {
			return nil, err
		}
		prices = append(prices, Price{Model: text[:max(0, i)], Abbreviated: true, PerHour: perHour})
	}
	slices.SortStableFunc(prices, byPrecedence)

	text := func(p Price) string { return strings.TrimPrefix(fmt.Sprintf("%s=%g", p.Model, p.PerHour), "=") }
	for i, p := range prices {
		// A price covers its own model, so k is at most i. For example, H100=2 hides a later "H100 PCIe=3".
		if k := slices.IndexFunc(prices, func(o Price) bool { return o.covers(product{model: p.Model}) }); k < i {
			return nil, fmt.Errorf("the price %s would never apply, because %s precedes it", text(p), text(prices[k]))
		}
	}
	return prices, nil
}

func parsePrice(text string) (float64, error) {
	v, err := strconv.ParseFloat(text, 64)
	if err != nil || v < 0 || math.IsNaN(v) || math.IsInf(v, 0) {
		return 0, fmt.Errorf("a price must be a number such as 2.50, got %q", text)
	}
	return v, nil
}

// product is a GPU model in a cluster.
type product struct{ cluster, model string }

func (x amount) product() product { return product{cluster: x.Get("cluster"), model: x.Get("model")} }

func (p product) String() string {
	if p.cluster == "" {
		return fmt.Sprintf("model %q", p.model)
	}
	return fmt.Sprintf("model %q in cluster %q", p.model, p.cluster)
}

func (p Price) covers(of product) bool {
	if p.Cluster != "" && p.Cluster != of.cluster {
		return false
	}
	return p.Model == "" || p.Model == of.model || (p.Abbreviated && strings.Contains(words(of.model), words(p.Model)))
}

// words returns the words of a name in lower case, with a space before and after each.
func words(name string) string {
	isSeparator := func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) }
	return " " + strings.Join(strings.FieldsFunc(strings.ToLower(name), isSeparator), " ") + " "
}

func (p Price) describe(currency string) string {
	text := fmt.Sprintf("%s %s per GPU-hour", formatPrice(p.PerHour), currency)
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

func (ps Prices) ofTenant(name string) Prices {
	return slices.DeleteFunc(slices.Clone(ps), func(p Price) bool { return p.Tenant != "" && p.Tenant != name })
}

// priceOf returns the price of a product at a time. It prefers the prices in a statement, the stored bill of a closed
// month. Without a price, PerHour is NaN, which makes every sum with it undefined too.
func (r *Request) priceOf(of product, at time.Time) Price {
	var closed Prices
	for _, s := range r.statements {
		if s.has(at) && s.Currency == r.currency {
			closed = s.Prices
		}
	}
	for _, p := range slices.Concat(closed, r.prices) {
		if !p.From.After(at) && p.covers(of) {
			return p
		}
	}
	return Price{PerHour: math.NaN()}
}

// setPrices gives amounts of seconds the prices of a time.
func (r *Request) setPrices(seconds amounts, at time.Time) {
	cache := map[product]float64{}
	for i, x := range seconds {
		of := x.product()
		if _, ok := cache[of]; !ok {
			cache[of] = r.priceOf(of, at).PerHour
		}
		seconds[i].price = cache[of]
	}
}

func (a amounts) cost() (sum float64) {
	for _, x := range a {
		sum += x.value / 3600 * x.price
	}
	return sum
}

func (r *Request) isPriced() bool { return len(r.prices) > 0 || len(r.statements) > 0 }

// priceChanges returns the times at which any price may change.
func (r *Request) priceChanges() (times []time.Time) {
	prices := slices.Clone(r.prices)
	for _, s := range r.statements {
		times = append(times, s.Start, s.End)
		prices = append(prices, s.Prices...)
	}
	for _, p := range prices {
		times = append(times, p.From)
	}
	return times
}

// priceSpans divides the range wherever the price of one of its products changes.
// r.products must have been set.
func (r *Request) priceSpans() []span {
	changesNothing := func(t time.Time) bool {
		for _, of := range r.products {
			before := r.priceOf(of, t.Add(-time.Nanosecond)).PerHour
			after := r.priceOf(of, t).PerHour
			if cmp.Compare(before, after) != 0 { // Unlike !=, this treats two missing prices (NaN) as equal.
				return false
			}
		}
		return true
	}
	return r.span().split(slices.DeleteFunc(r.priceChanges(), changesNothing))
}

// costQuery returns PromQL for the cost of the time in a metric, or "" if none of it has a price.
// The query is evaluated at r.End. It has a term for each rate in each of r.spans, within which no price changes.
func (r *Request) costQuery(metric string, by []string, common ...string) string {
	var terms []string
	for _, s := range r.spans {
		offset := ""
		if s.End.Before(r.End) {
			offset = " offset " + model.Duration(r.End.Sub(s.End)).String()
		}
		for _, rate := range r.rates(s.Start) {
			selector := r.selector(metric, slices.Concat(common, rate.matchers)...)
			terms = append(terms, fmt.Sprintf("%g * sum%s(sum_over_time(%s[%s]%s))",
				rate.perHour, grouping(by), selector, model.Duration(s.length()), offset))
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
	return fmt.Sprintf("sum%s(%s) / 3600", grouping(by), strings.Join(terms, " or "))
}

// rate is a price, and the matchers of the series that have it.
type rate struct {
	perHour  float64
	matchers []string
}

// rates returns the prices of the request's products at a time. It names a cluster only where that matters.
func (r *Request) rates(at time.Time) (rates []rate) {
	perHour := map[product]float64{}
	for _, of := range r.products {
		perHour[of] = r.priceOf(of, at).PerHour
	}
	for _, of := range r.products {
		next := rate{perHour: perHour[of], matchers: []string{fmt.Sprintf("model=%q", of.model)}}
		differs := func(o product) bool { return o.model == of.model && perHour[o] != next.perHour }
		if slices.ContainsFunc(r.products, differs) {
			next.matchers = append(next.matchers, fmt.Sprintf("cluster=%q", of.cluster))
		}
		isListed := slices.ContainsFunc(rates, func(o rate) bool { return slices.Equal(o.matchers, next.matchers) })
		if !isListed && !math.IsNaN(next.perHour) {
			rates = append(rates, next)
		}
	}
	return rates
}

// describePrices returns a line that states the prices that apply in the range, or "" if there are none.
func (r *Request) describePrices() string {
	var parts []string
	for _, s := range r.spans {
		for _, of := range r.products {
			p := r.priceOf(of, s.Start)
			if text := p.describe(r.currency); !math.IsNaN(p.PerHour) && !slices.Contains(parts, text) {
				parts = append(parts, text)
			}
		}
	}
	if r.energyPrice > 0 {
		parts = append(parts, fmt.Sprintf("%s %s per kWh", formatPrice(r.energyPrice), r.currency))
	}
	if len(parts) == 0 {
		return ""
	}
	return "Prices: " + strings.Join(parts, ", ")
}

// priceNotes name the GPUs without a price, and the prices without a GPU, which are often misspelled.
func (b builder) priceNotes() (notes []string) {
	if !b.isPriced() {
		return []string{"There are no costs, because no price is set. Give one, or start Varve with --capacity.price."}
	}
	unpriced := slices.DeleteFunc(slices.Clone(b.data.teams), func(x amount) bool { return !math.IsNaN(x.price) })
	for _, of := range unpriced.products() {
		notes = append(notes, fmt.Sprintf("The %s has no price for some or all of this time, so costs that include it "+
			"are blank.", of))
	}
	// The server's prices also cover GPUs that this report does not see, so an unused one is no sign of a mistake.
	// An estimate is a request that brings its own prices.
	if !b.isEstimate && (b.seesSubset() || b.Cluster != "") {
		return notes
	}
	for _, p := range b.prices {
		if p.From.Before(b.End) && !slices.ContainsFunc(b.products, p.covers) {
			notes = append(notes, fmt.Sprintf("The price of %s matches no GPU in this time range. The models are %s; "+
				"the clusters are %s.",
				printable(p.describe(b.currency)), printable(b.data.teams.list("model")),
				printable(cmp.Or(b.data.teams.list("cluster"), "unnamed"))))
		}
	}
	return notes
}

// products returns the distinct products, sorted.
func (a amounts) products() (products []product) {
	groups := a.groups("cluster", "model")
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		products = append(products, groups[key][0].product())
	}
	return products
}

// pricePeriod has the prices of some models, which are nil if they have none, during a span.
type pricePeriod struct {
	span
	Models map[string]any `json:"models"`
}

// visibleProducts returns those of the models in the request's cluster whose prices the credential may see. A
// restricted one sees only what its own report would show: the prices of GPUs that it has in the ledger of the range.
func (r Request) visibleProducts(ctx context.Context, query rules.QueryFunc, models []string) ([]product, error) {
	var products []product
	for _, name := range models {
		products = append(products, product{cluster: r.Cluster, model: name})
	}
	restriction := tenant.RestrictionFromContext(ctx)
	if !restriction.Applies() {
		return products, nil
	}
	// If the restriction needs a label that the sums by team lack, such as user, read the series of each GPU instead.
	r.perGPU = hidesSums(restriction)
	var seconds amounts
	rd := newReader(ctx, query)
	rd.startInstant(&seconds, r.total(ledger.TeamSeconds, []string{"cluster", "model"}), r.End)
	if _, err := rd.wait(); err != nil {
		return nil, err
	}
	own := seconds.products()
	return slices.DeleteFunc(products, func(p product) bool { return !slices.Contains(own, p) }), nil
}

// schedule returns the prices of some products in the request's range. It is empty if nothing has a price.
func (r Request) schedule(products []product) []pricePeriod {
	periods := []pricePeriod{}
	if !r.isPriced() {
		return periods
	}
	r.products = products
	for _, s := range r.priceSpans() {
		period := pricePeriod{span: s, Models: map[string]any{}}
		for _, of := range r.products {
			period.Models[of.model] = cell(r.priceOf(of, s.Start).PerHour)
		}
		periods = append(periods, period)
	}
	return periods
}
