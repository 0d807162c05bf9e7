package billing

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/tenant"
)

// Price is the cost of a GPU-hour from a given date. Fields that are empty match everything.
type Price struct {
	From    time.Time `json:"from,omitzero"`
	Tenant  string    `json:"tenant,omitempty"`
	Cluster string    `json:"cluster,omitempty"`
	Model   string    `json:"model,omitempty"`
	// Abbreviated says that Model may be only some consecutive words of the name, in any case. Only the prices in some
	// statements lack it.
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
		p.PerHour, p.Model = 0, tally.Words(p.Model)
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
	p.Abbreviated = p.Model != ""
	return p, errors.Join(errs[:]...)
}

// byPrecedence puts the more specific price first: by tenant, then cluster, then the number of words in the model.
// Among equals, the newest wins.
func byPrecedence(a, b Price) int {
	words := func(p Price) int { return len(strings.Fields(tally.Words(p.Model))) }
	return cmp.Or(setFirst(a.Tenant, b.Tenant), setFirst(a.Cluster, b.Cluster), setFirst(a.Model, b.Model),
		cmp.Compare(words(b), words(a)), b.From.Compare(a.From))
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

// ParsePrices reads prices for all time, each as PRICE or MODEL=PRICE.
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
		// A price covers its own model, so k is at most i. For example, H100=2 hides a later h100=3.
		if k := slices.IndexFunc(prices, func(o Price) bool { return o.covers(Product{model: p.Model}) }); k < i {
			return nil, fmt.Errorf("the price %s would never apply, because %s precedes it", text(p), text(prices[k]))
		}
	}
	return prices, nil
}

// ParsePrice reads a number that is not negative, and small enough for its sums to be finite.
func ParsePrice(text string) (float64, error) {
	v, err := input.Decimal(text)
	if err != nil {
		return 0, fmt.Errorf("a price must be a plain number: %w", err)
	}
	if v < 0 || v > 1e12 {
		return 0, fmt.Errorf("a price must be 0 or more, and at most 10^12, got %q", text)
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

// subject returns only what covers depends on.
func (p Price) subject() Price {
	return Price{Cluster: p.Cluster, Model: p.Model, Abbreviated: p.Abbreviated}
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
	text := fmt.Sprintf("%s %s per GPU-hour", money.FormatPrice(p.PerHour), currency)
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
