package capacity

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// focusTable is the ID of the table in version 1.2 of the FinOps Open Cost and Usage Specification.
const focusTable = "focus"

// focusColumns are the mandatory columns, the columns that apply to usage with unit prices and subaccounts, and our
// own.
const focusColumns = `BillingPeriodStart BillingPeriodEnd ChargePeriodStart ChargePeriodEnd InvoiceId
	BilledCost EffectiveCost ListCost ContractedCost ListUnitPrice ContractedUnitPrice BillingCurrency
	PricingQuantity PricingUnit ConsumedQuantity ConsumedUnit PricingCategory
	SkuId SkuPriceId SkuMeter SkuPriceDetails
	BillingAccountId BillingAccountName SubAccountId SubAccountName ProviderName PublisherName InvoiceIssuerName
	ChargeCategory ChargeClass ChargeFrequency ChargeDescription ServiceCategory ServiceName
	x_Cluster x_Team x_Model x_State x_CorrectionCause`

// focusPlacementColumns follow if teams can have departments. The specification puts custom columns last, so a column
// Tags would move those above.
var focusPlacementColumns = []string{"x_Department", "x_CostCenter"}

var currencyCode = regexp.MustCompile(`^[A-Z]{3}$`)

// focus returns a row for each day, cluster, team, model and state. The rows cover all of the ledger, and the rows
// whose cost the operator carries have no subaccount. The format allows no blank cost, so a missing price is an error.
func (b builder) focus() (*Table, error) {
	if !currencyCode.MatchString(b.Currency) {
		return nil, fmt.Errorf("FOCUS needs a currency code such as USD, got %q", b.Currency)
	}
	columns := strings.Fields(focusColumns)
	if b.IsOrganized() {
		columns = append(columns, focusPlacementColumns...)
	}
	t := table(focusTable, "FOCUS 1.2", columns, nil, nil, measure{})
	for _, c := range b.charges.All {
		groups := c.Seconds.Groups("cluster", "team", "model", "state", billing.CauseLabel)
		for _, key := range slices.Sorted(maps.Keys(groups)) {
			// The first price stands for the group, because no price changes within a charge.
			x := groups[key][0]
			if math.IsNaN(x.Price) {
				return nil, fmt.Errorf("FOCUS needs a price for the %s on %s: give one, or add it to --capacity.prices-file",
					billing.ProductOf(x), c.Start.Format(time.DateOnly))
			}
			x.Value = groups[key].Sum()
			// A billing correction is a difference from what was billed. Omit the differences that are only rounding errors.
			if !c.IsCorrection || math.Abs(x.Value) > billing.Tolerance {
				t.Rows = append(t.Rows, b.focusRow(c, x)[:len(columns)])
			}
		}
	}
	return t, nil
}

// focusRow returns the cells in the order of focusColumns and focusPlacementColumns, line by line. x.value is in
// GPU-seconds.
func (b builder) focusRow(c *billing.Charge, x tally.Amount) []any {
	var payer, department, costCenter, invoice, class string
	if isPaidByTeam(x) { // An empty payer means that the operator carries the cost.
		payer = x.Get("team")
		department, costCenter = x.Get(billing.DepartmentLabel), x.Get(billing.CostCenterLabel)
	}
	// number is the number of the month's statement, or 0 if the charge is not in any statement.
	if c.Number > 0 {
		invoice = fmt.Sprintf("%s-%s-%d", b.Tenant, c.Month, c.Number)
	}
	if c.IsCorrection {
		class = "Correction"
	}
	description := strings.TrimSpace(x.Get("model") + " GPU time, " + x.Get("state"))
	if b.IsEstimate { // A tool that imports FOCUS may drop the custom column.
		description = "Estimate, not a bill: " + description
	}
	hours := x.Value / 3600
	sku := cmp.Or(x.Get("model"), "GPU")
	cost := hours*x.Price + 0 // The addition turns the -0 of a refund at a price of 0 into 0.
	// The format requires a provider.
	operator := cmp.Or(strings.TrimSpace(b.operator), "Operator")
	details, _ := json.Marshal(map[string]any{"GpuCount": 1, "x_Model": sku}) // It cannot fail for these types.
	utc := func(t time.Time) string { return t.UTC().Format(time.RFC3339) }
	row := []any{
		utc(c.Period.Start), utc(c.Period.End), utc(c.Start), utc(c.End), invoice,
		cost, cost, cost, cost, x.Price, x.Price, b.Currency,
		hours, "GPU-Hours", hours, "GPU-Hours", "Standard",
		sku, fmt.Sprintf("%s@%g", sku, x.Price), "GPU Time", string(details),
		b.Tenant, b.Tenant, payer, payer, operator, operator, operator,
		"Usage", class, "Usage-Based", description, "Compute", "GPU",
		x.Get("cluster"), x.Get("team"), x.Get("model"), x.Get("state"), x.Get(billing.CauseLabel),
		department, costCenter,
	}
	for i := range row {
		if row[i] == "" { // The format forbids empty strings.
			row[i] = nil
		}
	}
	return row
}
