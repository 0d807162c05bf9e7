// Package billing puts prices on the GPU ledger, and keeps the bills. It owns the price lists, the statements of closed
// months, their billing corrections, and the checks that a month must pass to be closed. See docs/guides/capacity.md.
//
// In this package, a correction is always a billing correction: a change to the hours of a closed month, which is
// billed in the first open month. A correction of the GPU model, which can cause such a change, is called a
// recomputation here.
package billing

import (
	"context"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// Book holds the prices and the statements that apply to a part of the ledger. Source.Open returns one for a request.
// Set its range, and call Load and then ReadCharges for a report, or else Readiness, Close or Reopen. A loaded book is
// safe for concurrent use.
type Book struct {
	tally.Scope
	Month       string // Set if the range names a month, or to the first month of a quarter.
	LastMonth   string // Set if the range names a quarter.
	Prices      *PriceList
	EnergyPrice float64
	Currency    string
	Operator    string
	IsEstimate  bool // The request has its own prices, so statements do not apply.
	// Organization is the tenant's part of the organization file, or nil.
	Organization *org.Chart
	// Zone is the server's time zone, which is that of bills and budgets.
	Zone *time.Location
	// IsConfined says that the credential is for Department, and may learn nothing about the others.
	IsConfined bool
	// Rejections say which files of the settings have been rejected since they were last applied.
	Rejections []string

	statements []*statement // Oldest first; see journal.load.
	// unpriced takes their place in an estimate for a department, which needs only their placements.
	unpriced []*statement
	ofFile   *placementCache
}

// BillingZone returns the time zone in which months begin. An estimate is no bill, so it has that of the request.
func (bk *Book) BillingZone() *time.Location {
	if bk.IsEstimate {
		return bk.Now.Location()
	}
	return bk.Zone
}

// CheckNames is like that of the scope, but knows the teams of the organization file, which may never have had a GPU.
func (bk *Book) CheckNames(ctx context.Context, query rules.QueryFunc) error {
	if bk.IsConfined { // The error would name the teams of other departments.
		return nil
	}
	scope := bk.Scope
	_, isListed := bk.placementsAt(bk.Now)[bk.Team]
	mayKnow := rules.Selector(tenant.RestrictionFromContext(ctx).Matchers).Matches(labels.FromStrings("team", bk.Team))
	if isListed && mayKnow {
		scope.Team = ""
	}
	return scope.CheckNames(ctx, query)
}

// SetPeriod sets the range to the day, week, month, quarter or year of t, up to the present. Load gives a month or a
// quarter the bounds with which it was billed.
func (bk *Book) SetPeriod(t time.Time, period string) {
	span := tally.PeriodOf(t, period)
	bk.Start, bk.End = span.Start, span.End
	if span.Has(bk.Now) {
		bk.End = tally.HourEnd(bk.Now.In(t.Location()))
	}
	if period == "month" || period == "quarter" {
		bk.Month = span.Start.Format(MonthFormat)
	}
	if period == "quarter" {
		bk.LastMonth = span.End.Add(-time.Hour).Format(MonthFormat)
	}
}

// Load reads the statements of the range. A month is reported with the bounds with which it was billed, whatever the
// request's time zone, so Load may move the range.
func (bk *Book) Load(ctx context.Context, bkt objstore.Bucket) error {
	if err := bk.LoadSpan(ctx, bkt, bk.Span()); err != nil {
		return err
	}
	if hasMoved := bk.alignMonth(); hasMoved {
		return bk.LoadSpan(ctx, bkt, bk.Span())
	}
	return nil
}

// LoadSpan reads the statements that have the prices of a span, which may be wider than the range.
func (bk *Book) LoadSpan(ctx context.Context, bkt objstore.Bucket, of tally.Span) (err error) {
	j := journal{bucket: bkt, tenant: bk.Tenant}
	if !bk.IsEstimate {
		bk.statements, err = j.load(ctx, of)
	} else if bk.Department != "" {
		bk.unpriced, err = j.load(ctx, of)
	}
	return err
}

// Receipt confirms that a month has been closed or reopened.
type Receipt struct {
	Month  string   `json:"month"`
	Notes  []string `json:"notes"`
	Number int      `json:"number"` // Of the new statement.
}

// Close stores the statement of the book's month. With force, the month's ledger may be incomplete.
func (bk *Book) Close(ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc, force bool) (*Receipt, error) {
	return bk.change(ctx, bkt, func() (*statement, error) { return bk.close(ctx, query, force) })
}

// Reopen withdraws the statement of the book's month. With force, the ledger may have lost time that was billed.
func (bk *Book) Reopen(ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc, force bool) (*Receipt, error) {
	return bk.change(ctx, bkt, func() (*statement, error) { return bk.reopen(ctx, query, force) })
}

// aroundMonth returns a span with both ends of the book's month, in whichever time zone it is closed. The statements of
// that span suffice to close or reopen the month.
func (bk *Book) aroundMonth() tally.Span {
	return tally.Span{Start: bk.Start.AddDate(0, 0, -15), End: bk.End.AddDate(0, 0, 15)}
}

// change loads the statements around the book's month, and appends the one that draft returns.
func (bk *Book) change(ctx context.Context, bkt objstore.Bucket, draft func() (*statement, error)) (*Receipt, error) {
	j := journal{bucket: bkt, tenant: bk.Tenant}
	inForce, err := j.load(ctx, bk.aroundMonth())
	if err != nil {
		return nil, err
	}
	bk.statements = inForce
	s, err := draft()
	if err != nil {
		return nil, err
	}
	s.Time = bk.Now
	// append creates the statement after the last one that load saw, so of two concurrent changes, one fails.
	if err := j.append(ctx, s); err != nil {
		return nil, err
	}
	// Without notes, encode [] rather than null.
	notes := append([]string{}, slices.Concat(s.Notes, bk.review(s))...)
	return &Receipt{Month: s.Month, Notes: notes, Number: s.Number}, nil
}
