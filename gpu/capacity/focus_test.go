package capacity

import (
	"encoding/csv"
	"encoding/json"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
)

// This file checks exports against version 1.2 of the FinOps Open Cost and Usage Specification,
// https://focus.finops.org. Varve has no taxes, purchases, commitments, regions, resources or tags, so the columns and
// rules for those do not apply.

// focusRecord is a row of CSV, in which an empty field is null.
type focusRecord map[string]string

func (r focusRecord) number(column string) float64 {
	v, err := strconv.ParseFloat(r[column], 64)
	if err != nil {
		return math.NaN()
	}
	return v
}

func (r focusRecord) isCorrection() bool { return r["ChargeClass"] == "Correction" }

// The formats of values.
var (
	// A minus sign must mean that the number is below zero.
	focusDecimal = func(v string) bool {
		return matching(`-?\d+(\.\d+)?(E-?\d+)?`)(v) && !matching(`-0(\.0+)?`)(v)
	}
	focusPrice = func(v string) bool { return focusDecimal(v) && v[0] != '-' }
	focusTime  = func(v string) bool {
		_, err := time.Parse(time.RFC3339, v)
		return err == nil && matching(`\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ`)(v)
	}
	focusText = func(v string) bool {
		return strings.TrimSpace(v) != "" && !matching(`(?i)null|none|n/a|not applicable|-`)(v)
	}
	focusUnit = matching(`[A-Z][A-Za-z]*-(Year|Month|Day|Hour|Minute|Second)s`)
)

func matching(pattern string) func(string) bool {
	return regexp.MustCompile(`^(?:` + pattern + `)$`).MatchString
}

// focusDetails accepts a flat JSON object whose keys are custom or else the standard's own for a number of GPUs.
func focusDetails(text string) bool {
	var details map[string]any
	if json.Unmarshal([]byte(text), &details) != nil {
		return false
	}
	for key, value := range details {
		_, isNumber := value.(float64)
		_, isText := value.(string)
		isStandard := key == "GpuCount" && isNumber
		isCustom := isCustomFOCUSName(key) && (isNumber || isText)
		if !isStandard && !isCustom {
			return false
		}
	}
	return true
}

var isCustomFOCUSName = matching(`x_[A-Z][A-Za-z0-9]{0,47}`)

// The conditions under which a column must have a value.
func inEveryRow(focusRecord) bool           { return true }
func inNoRow(focusRecord) bool              { return false }
func outsideCorrections(r focusRecord) bool { return !r.isCorrection() }

// focusRules has the mandatory columns, those that a provider with unit prices, metered usage and subaccounts must add,
// and the recommended ones that Varve has.
var focusRules = []struct {
	columns  string
	isValid  func(string) bool
	required func(focusRecord) bool
}{
	{"BilledCost EffectiveCost ListCost ContractedCost", focusDecimal, inEveryRow},
	{"ListUnitPrice ContractedUnitPrice", focusPrice, outsideCorrections},
	{"PricingQuantity ConsumedQuantity", focusDecimal, outsideCorrections},
	{"PricingUnit ConsumedUnit", focusUnit, outsideCorrections},
	{"BillingPeriodStart BillingPeriodEnd ChargePeriodStart ChargePeriodEnd", focusTime, inEveryRow},
	{"BillingCurrency", matching(`[A-Z]{3}`), inEveryRow},
	{"BillingAccountId BillingAccountName ProviderName PublisherName InvoiceIssuerName", focusText, inEveryRow},
	{"ServiceName ChargeDescription", focusText, inEveryRow},
	{"SkuId SkuPriceId SkuMeter", focusText, outsideCorrections},
	{"SkuPriceDetails", focusDetails, inNoRow},
	{"SubAccountId SubAccountName InvoiceId", focusText, inNoRow},
	{"ChargeClass", matching(`Correction`), inNoRow},
	{"ChargeFrequency", matching(`One-Time|Recurring|Usage-Based`), inEveryRow},
	// Of the allowed values of these three, only one describes GPU time at a fixed price.
	{"ChargeCategory", matching(`Usage`), inEveryRow},
	{"ServiceCategory", matching(`Compute`), inEveryRow},
	{"PricingCategory", matching(`Standard`), outsideCorrections},
}

// checkedFOCUS exports a range, and checks it against all rules.
func (c *company) checkedFOCUS(t *testing.T, params string) (rows []focusRecord) {
	body := c.post("/?format=csv&table=focus&"+params, http.StatusOK)
	records, err := csv.NewReader(strings.NewReader(body)).ReadAll()
	require.NoError(t, err)
	header := records[0]
	checkFOCUSHeader(t, header)
	for _, cells := range records[1:] {
		row := focusRecord{}
		for i, column := range header {
			row[column] = cells[i]
		}
		checkFOCUSRow(t, row)
		rows = append(rows, row)
	}
	require.NotEmpty(t, rows)
	checkFOCUSIdentifiers(t, rows)

	// JSON has the same rows, and unlike CSV, it can tell null from an empty string, and a number from a string.
	table := fetchData[Report](t, c.server, "/?table=focus&"+params).Tables[0]
	require.Len(t, table.Rows, len(rows))
	for k, cells := range table.Rows {
		for i, cell := range cells {
			column := table.Columns[i].ID
			assert.Equal(t, rows[k][column] == "", cell == nil, column)
			_, isNumber := cell.(float64)
			assert.Equal(t, matching(`.*(Cost|UnitPrice|Quantity)`)(column), isNumber, column)
		}
	}
	return rows
}

func checkFOCUSHeader(t *testing.T, header []string) {
	var standard []string
	for _, rule := range focusRules {
		standard = append(standard, strings.Fields(rule.columns)...)
	}
	require.ElementsMatch(t, standard, header[:len(standard)], "the standard's columns come first")
	for _, column := range header[len(standard):] {
		assert.True(t, isCustomFOCUSName(column), column)
	}
	assert.Len(t, slices.Compact(slices.Sorted(slices.Values(header))), len(header), "a column is repeated")
}

func checkFOCUSRow(t *testing.T, r focusRecord) {
	for _, rule := range focusRules {
		for column := range strings.FieldsSeq(rule.columns) {
			if r[column] == "" {
				assert.False(t, rule.required(r), "%s is null in %v", column, r)
			} else {
				assert.True(t, rule.isValid(r[column]), "%s is %q", column, r[column])
			}
		}
	}
	for a, b := range map[string]string{
		"PricingUnit": "PricingQuantity", "ConsumedUnit": "ConsumedQuantity", "SubAccountName": "SubAccountId",
		"SkuMeter": "SkuId", "SkuPriceDetails": "SkuPriceId",
	} {
		assert.Equal(t, r[a] == "", r[b] == "", "only one of %s and %s is null", a, b)
	}
	for _, kind := range []string{"List", "Contracted"} {
		product := r.number(kind+"UnitPrice") * r.number("PricingQuantity")
		assert.InDelta(t, product, r.number(kind+"Cost"), 1e-6, "%sCost has six decimals", kind)
	}
	assert.Equal(t, r["BilledCost"], r["EffectiveCost"], "nothing is prepaid")
	assert.InDelta(t, r.number("ContractedCost"), r.number("BilledCost"), 0.01)

	// These times compare as text. Ends are exclusive.
	assert.Less(t, r["ChargePeriodStart"], r["ChargePeriodEnd"])
	assert.Less(t, r["BillingPeriodStart"], r["BillingPeriodEnd"])
	assert.LessOrEqual(t, r["ChargePeriodEnd"], r["BillingPeriodEnd"])
	isOfEarlierPeriod := r["ChargePeriodStart"] < r["BillingPeriodStart"]
	assert.Equal(t, isOfEarlierPeriod, r.isCorrection(), "a correction is about a period that was invoiced before")
}

// checkFOCUSIdentifiers checks that an identifier means the same in all rows.
func checkFOCUSIdentifiers(t *testing.T, rows []focusRecord) {
	for id, determined := range map[string]string{
		"SkuPriceId":       "SkuId SkuPriceDetails ListUnitPrice ContractedUnitPrice PricingUnit",
		"SkuId":            "SkuMeter ServiceName",
		"ServiceName":      "ServiceCategory",
		"InvoiceId":        "BillingAccountId BillingCurrency BillingPeriodStart BillingPeriodEnd InvoiceIssuerName",
		"BillingAccountId": "BillingAccountName",
		"SubAccountId":     "SubAccountName",
	} {
		for _, row := range rows {
			if row[id] == "" {
				continue
			}
			first := rows[slices.IndexFunc(rows, func(r focusRecord) bool { return r[id] == row[id] })]
			for column := range strings.FieldsSeq(determined) {
				assert.Equal(t, first[column], row[column], "%s of the %s %s", column, id, row[id])
			}
		}
	}
}

// distinct returns the sorted values of a column.
func distinct(rows []focusRecord, column string) (values []string) {
	for _, row := range rows {
		values = append(values, row[column])
	}
	return slices.Compact(slices.Sorted(slices.Values(values)))
}

// requireBilled checks that each team's rows add up to its bill, to the cent.
func (c *company) requireBilled(t *testing.T, params string, rows []focusRecord) {
	want, got := map[string]float64{}, map[string]float64{}
	for _, line := range c.rows(params+"&table=months", "team cost") {
		if team, cost, _ := strings.Cut(line, "|"); team != "" {
			want[team] += focusRecord{"cost": cost}.number("cost")
		}
	}
	for _, row := range rows {
		if team := row["SubAccountId"]; team != "" {
			got[team] += row.number("BilledCost")
		}
	}
	require.InDeltaMapValues(t, want, got, 1e-9)
}

func TestFOCUSFollowsTheSpecification(t *testing.T) {
	c := newCompanyWithMove(t) // Its settings name no operator.
	prices, err := billing.ParsePrices([]string{"T4=0", "H100=3.3333333", "0.334"})
	require.NoError(t, err)
	c.server.source.Settings().Prices = prices
	c.use(50, 54, "ants", "busy")
	for i, owner := range []string{
		`team=a,"b" model=H100 state=stalled`, "team=bees model=T4 state=idle", "model=H100 state=free", "state=busy",
	} {
		c.recompute(i, 60, 1.0/7, owner, "use", 0)
	}
	export := func(t *testing.T, params string) []focusRecord {
		rows := c.checkedFOCUS(t, params)
		c.requireBilled(t, params, rows)
		return rows
	}

	t.Run("an open month", func(t *testing.T) {
		rows := export(t, "range=2026-03")
		require.Equal(t, []string{""}, distinct(rows, "InvoiceId"))
		require.Equal(t, []string{"", `a,"b"`, "ants", "bees", "cats"}, distinct(rows, "SubAccountId"))
	})
	t.Run("departments", func(t *testing.T) {
		require.Equal(t, []string{"", "products", "research"}, distinct(export(t, "range=2026-03"), "x_Department"))
		c.organize("")
		require.NotContains(t, export(t, "range=2026-03")[0], "x_Department")
		c.organize(withMove)
	})

	c.post(ClosePath+"?month=2026-03", http.StatusOK)
	t.Run("a closed month", func(t *testing.T) {
		require.Equal(t, []string{"acme-2026-03-1"}, distinct(export(t, "range=2026-03"), "InvoiceId"))
		export(t, "range=2026-03&team=ants")
		export(t, "range=this-year&timezone=Asia/Kolkata")
	})

	c.recompute(20, 24, -1, "team=ants state=busy", "verdict", 1)
	c.recompute(5, 6, -1.0/7, "team=bees model=T4 state=idle", "verdict", 1) // A refund of nothing.
	c.recompute(7, 8, 1, "team=cats model=H100 state=busy", "late", 1)
	corrections := func(t *testing.T) []focusRecord {
		rows := slices.DeleteFunc(export(t, "range=2026-04"), outsideCorrections)
		require.Equal(t, []string{"late", "verdict"}, distinct(rows, "x_CorrectionCause"))
		return rows
	}
	t.Run("corrections in an open month", func(t *testing.T) {
		require.Equal(t, []string{""}, distinct(corrections(t), "InvoiceId"))
	})
	c.post(ClosePath+"?month=2026-04", http.StatusOK)
	t.Run("corrections in a closed month", func(t *testing.T) {
		require.Equal(t, []string{"acme-2026-04-2"}, distinct(corrections(t), "InvoiceId"))
	})

	t.Run("an estimate", func(t *testing.T) {
		rows := export(t, "range=this-year&price=H100=0.0000001&price=7")
		require.Equal(t, []string{"true"}, distinct(rows, "x_Estimate"))
		require.Equal(t, []string{""}, distinct(rows, "InvoiceId"))
		require.Equal(t, []string{""}, distinct(rows, "ChargeClass"))
	})
}
