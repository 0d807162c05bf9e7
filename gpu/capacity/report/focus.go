package report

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
	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// Focus is the ID of the table in version 1.2 of the FinOps Open Cost and Usage Specification.
const Focus = "focus"

var focusTables = []*Definition{{ID: Focus, params: ofDividedList, build: focus, notes: billNotes, standsAlone: true}}

// focusEstimate marks the rows of an estimate in CSV. FOCUS prescribes this form for custom columns.
const focusEstimate = "x_Estimate"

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
// A row takes many times the memory of its amount, so the rows are streamed.
func focus(r *reader) *table.Table {
	book := r.book
	if !currencyCode.MatchString(book.Currency) {
		r.refuse("FOCUS needs a currency code such as USD, got %q", book.Currency)
		return nil
	}
	ids := strings.Fields(focusColumns)
	if book.IsOrganized() {
		ids = append(ids, focusPlacementColumns...)
	}
	width, isMarked := len(ids), book.IsEstimate && r.req.Format == "csv"
	if isMarked {
		ids = append(ids, focusEstimate)
	}

	lines := focusLines(r)
	t := &table.Table{Title: "FOCUS 1.2", Columns: labelColumns(ids...), TotalRows: len(lines)}
	for i := range t.Columns {
		t.Columns[i].Style = table.Plain // The usual rounding would turn a price of 2.55 into 2.5.
	}
	t.Stream = func(yield func([]any) bool) {
		for _, l := range lines {
			row := l.row(book)[:width]
			if isMarked {
				row = append(row, "true")
			}
			if !yield(row) {
				return
			}
		}
	}
	return t
}

// focusLine is what a row is made from.
type focusLine struct {
	charge       *billing.Charge
	seconds      tally.Amount
	billed, list float64 // Its costs, which differ only by rounding.
}

// focusLines returns the lines of the request's department, in order.
func focusLines(r *reader) (lines []focusLine) {
	// What the operator pays is charged to no department.
	isShown := func(l focusLine) bool {
		return r.book.Department == "" || (isPaidByTeam(l.seconds) && r.book.Covers(billing.PayerOf(l.seconds)))
	}
	for _, c := range chargesOf(r).Undivided {
		groups := c.Seconds.Groups("cluster", "team", "model", "state", billing.CauseLabel)
		for _, key := range slices.Sorted(maps.Keys(groups)) {
			x := groups[key][0] // The first price stands for the group, because no price changes within a charge.
			x.Value = groups[key].Sum()
			cost := x.Value/3600*x.Price + 0 // The addition turns the -0 of a refund at a price of 0 into 0.
			l := focusLine{charge: c, seconds: x, billed: cost, list: cost}
			if math.IsNaN(cost) && isShown(l) {
				r.refuse("FOCUS needs a price for the %s on %s: give one, or add it to --capacity.prices-file",
					billing.ProductOf(x), c.Start.Format(time.DateOnly))
				return nil
			}
			// A billing correction is a difference from what was billed. Omit those that are only rounding errors.
			if !math.IsNaN(cost) && (!c.IsCorrection || math.Abs(x.Value) > billing.Tolerance) {
				lines = append(lines, l)
			}
		}
	}
	if r.req.Format == "csv" || r.book.Department != "" {
		roundLines(lines) // First, because the other departments' lines decide which lines of a bill get its odd cents.
	}
	return slices.DeleteFunc(lines, func(l focusLine) bool { return !isShown(l) })
}

// roundLines makes the lines of each bill add up to its cents, which are divided among departments and cost centers as
// in billing.Debts. FOCUS requires the list cost to equal the unit price times the quantity, so that keeps more digits.
func roundLines(lines []focusLine) {
	type bill struct {
		start int64
		team  string
	}
	bills := map[bill][]*focusLine{}
	for i := range lines {
		l := &lines[i]
		l.list = money.RoundPrice(l.list)
		of := bill{l.charge.Period.Start.Unix(), l.payer().Team}
		bills[of] = append(bills[of], l)
	}
	for _, parts := range bills {
		var costs []float64
		var placements []string
		for _, l := range parts {
			p := l.payer()
			costs, placements = append(costs, l.billed), append(placements, p.Department+tally.KeySeparator+p.CostCenter)
		}
		for i, cost := range money.RoundParts(costs, placements) {
			parts[i].billed = cost
		}
	}
}

// payer is empty if the operator carries the cost.
func (l focusLine) payer() billing.Payer {
	if !isPaidByTeam(l.seconds) {
		return billing.Payer{}
	}
	return billing.PayerOf(l.seconds)
}

// row returns the cells in the order of focusColumns and focusPlacementColumns, line by line.
func (l focusLine) row(book *billing.Book) []any {
	c, x, payer := l.charge, l.seconds, l.payer()
	var invoice, class string
	if isInStatement := c.Number > 0; isInStatement {
		invoice = fmt.Sprintf("%s-%s-%d", book.Tenant, c.Month, c.Number)
	}
	if c.IsCorrection {
		class = "Correction"
	}
	description := strings.TrimSpace(x.Get("model") + " GPU time, " + x.Get("state"))
	if book.IsEstimate { // A tool that imports FOCUS may drop the custom column.
		description = "Estimate, not a bill: " + description
	}
	hours := x.Value / 3600
	sku := cmp.Or(x.Get("model"), "GPU")
	// The format requires a provider.
	operator := cmp.Or(strings.TrimSpace(book.Operator), "Operator")
	quoted, _ := json.Marshal(sku) // A string always encodes.
	details := `{"GpuCount":1,"x_Model":` + string(quoted) + "}"
	utc := func(t time.Time) string { return t.UTC().Format(time.RFC3339) }
	row := []any{
		utc(c.Period.Start), utc(c.Period.End), utc(c.Start), utc(c.End), invoice,
		l.billed, l.billed, l.list, l.list, x.Price, x.Price, book.Currency,
		hours, "GPU-Hours", hours, "GPU-Hours", "Standard",
		sku, fmt.Sprintf("%s@%g", sku, x.Price), "GPU Time", details,
		book.Tenant, book.Tenant, payer.Team, payer.Team, operator, operator, operator,
		"Usage", class, "Usage-Based", description, "Compute", "GPU",
		x.Get("cluster"), x.Get("team"), x.Get("model"), x.Get("state"), x.Get(billing.CauseLabel),
		payer.Department, payer.CostCenter,
	}
	for i := range row {
		if row[i] == "" { // The format forbids empty strings.
			row[i] = nil
		}
	}
	return row
}
