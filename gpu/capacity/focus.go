package capacity

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"
	"time"
)

// focusTable is the ID of the table in version 1.2 of the FinOps Open Cost and Usage Specification.
const focusTable = "focus"

// focusColumns are the mandatory columns, those that apply to usage with subaccounts, and our own.
const focusColumns = `BillingPeriodStart BillingPeriodEnd ChargePeriodStart ChargePeriodEnd
	BilledCost EffectiveCost ListCost ContractedCost ListUnitPrice BillingCurrency
	PricingQuantity PricingUnit ConsumedQuantity ConsumedUnit
	BillingAccountId BillingAccountName SubAccountId SubAccountName ProviderName PublisherName InvoiceIssuerName
	ChargeCategory ChargeClass ChargeDescription ServiceCategory ServiceName x_Cluster x_Team x_Model x_State`

var currencyCode = regexp.MustCompile(`^[A-Z]{3}$`)

// focus returns a row for each day, cluster, team, model and state. The rows cover all of the ledger, and those that
// the operator carries have no subaccount. The format allows no blank cost, so a missing price is an error.
func (b builder) focus() (*Table, error) {
	if !currencyCode.MatchString(b.currency) {
		return nil, fmt.Errorf("FOCUS needs a currency code such as USD, got %q", b.currency)
	}
	t := table(focusTable, "FOCUS 1.2", strings.Fields(focusColumns), nil, nil, measure{})
	utc := func(t time.Time) string { return t.UTC().Format(time.RFC3339) }
	days := b.seconds.between(b.Start, b.End, "day")
	for _, start := range slices.Sorted(maps.Keys(days)) {
		day := time.Unix(start, 0).In(b.Start.Location())
		from := slices.MaxFunc([]time.Time{day, b.Start}, time.Time.Compare)
		to := slices.MinFunc([]time.Time{nextDay(day), b.End}, time.Time.Compare)
		month := periodStart(day, "month")
		nextMonth := periodStart(month.AddDate(0, 1, 1), "month")
		groups := days[start].groups("cluster", "team", "model", "state")
		for _, key := range slices.Sorted(maps.Keys(groups)) {
			x, hours := groups[key][0], groups[key].sum()/3600
			price := b.priceOf(x.Get("model"))
			if math.IsNaN(price) {
				return nil, fmt.Errorf("FOCUS needs a price for the model %q: give one, or start Varve with "+
					"--capacity.price", x.Get("model"))
			}
			cost, payer := hours*price, ""
			if slices.Contains(chargedStates, x.Get("state")) {
				payer = x.Get("team")
			}
			row := []any{
				utc(month), utc(nextMonth), utc(from), utc(to),
				cost, cost, cost, cost, price, b.currency,
				hours, "GPU-Hours", hours, "GPU-Hours",
				b.Tenant, b.Tenant, payer, payer, b.operator, b.operator, b.operator,
				"Usage", "", strings.TrimSpace(x.Get("model") + " GPU time, " + x.Get("state")), "Compute", "GPU",
				x.Get("cluster"), x.Get("team"), x.Get("model"), x.Get("state"),
			}
			for i := range row {
				if row[i] == "" { // The format forbids empty strings.
					row[i] = nil
				}
			}
			t.Rows = append(t.Rows, row)
		}
	}
	return t, nil
}
