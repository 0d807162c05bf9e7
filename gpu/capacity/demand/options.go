package demand

import (
	"cmp"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/input"
)

// Options say what to plan for.
type Options struct {
	date   time.Time
	share  float64        // Of the hours, which are to have no queue.
	prices billing.Prices // Of buying one GPU, if the request has any.
}

const (
	defaultShare = 0.95
	minShare     = 0.5
)

// ParseOptions reads the parameters date, share and purchase_price of a plan that is made at asOf.
func ParseOptions(params url.Values, asOf time.Time) (o Options, err error) {
	today := indexOf(asOf)
	text := cmp.Or(params.Get("date"), dateOf(today+defaultDaysAhead))
	if o.date, err = tally.ParseDate(text, asOf.Location()); err != nil {
		return o, fmt.Errorf("date must be a date such as 2027-06-01, got %q", text)
	}
	if ahead := indexOf(o.date) - today; ahead < 0 || ahead > horizonDays {
		return o, fmt.Errorf("date must be from %s to %s, got %s", dateOf(today), dateOf(today+horizonDays), text)
	}
	if o.share, err = parseShare(params.Get("share")); err != nil {
		return o, err
	}
	if o.prices, err = parsePrices(params["purchase_price"]); err != nil {
		return o, fmt.Errorf("purchase price: %w", err)
	}
	return o, nil
}

func parseShare(text string) (float64, error) {
	if text == "" {
		return defaultShare, nil
	}
	number, isPercent := strings.CutSuffix(text, "%")
	share, err := input.Decimal(number)
	if isPercent {
		share /= 100
	}
	if err != nil || share < minShare || share > 1 {
		return 0, fmt.Errorf("share must be from 50%% to 100%%, such as 95%% or 0.95, got %q", text)
	}
	return share, nil
}

func parsePrices(texts []string) (billing.Prices, error) {
	prices, err := billing.ParsePrices(texts)
	if err != nil {
		return nil, err
	}
	// Unlike the price of an hour, 30.000 may well mean thirty thousand.
	for _, text := range texts {
		if _, err := input.Number(text[strings.Index(text, "=")+1:]); err != nil {
			return nil, err
		}
	}
	return prices, nil
}
