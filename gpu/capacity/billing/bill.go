package billing

import (
	"context"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/money"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Totals is what a statement charges each team, with its billing corrections, rounded to cents.
type Totals struct {
	Month    string
	Number   int // Of the statement, or 0 for a draft.
	Currency string
	ByPayer  map[Payer]float64 // A team that has moved has a part for each of its placements.
}

// Draft returns the totals of the statement that Close would store without force, or nil if Close would refuse.
func (bk *Book) Draft(ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc) (_ *Totals, err error) {
	j := journal{bucket: bkt, tenant: bk.Tenant}
	if bk.statements, err = j.load(ctx, bk.aroundMonth()); err != nil {
		return nil, err
	}
	s, err := bk.close(ctx, query, false)
	if err == nil {
		return new(bk.totalsOf(s)), nil
	}
	if bk.isRefusal(err) {
		return nil, nil
	}
	return nil, err
}

// Readiness says whether a month is closed, or else what Close would answer now.
type Readiness struct {
	Tenant string `json:"tenant"`
	// Status is closed, ready, needs-force or blocked. For a restricted credential, it is closed or open.
	Status string `json:"status"`
	Reason string `json:"reason,omitempty"` // Why Close would refuse.
	Next   string `json:"next,omitempty"`   // The month after the last closed one.
	// Notes are those with which Close would succeed, such as the checks that it cannot run.
	Notes []string `json:"notes,omitempty"`
}

// Readiness runs the checks of Close on the book's month, and stores nothing. obstacle is the caller's own reason to
// refuse the closing, or nil.
func (bk *Book) Readiness(
	ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc, obstacle error,
) (*Readiness, error) {
	// The span must have the end of the month before, which may have been closed in another time zone.
	if err := bk.LoadSpan(ctx, bkt, tally.Span{Start: bk.Start.AddDate(0, 0, -15), End: bk.End}); err != nil {
		return nil, err
	}
	r := &Readiness{Tenant: bk.Tenant}
	if last := bk.lastStatement(); last != nil {
		r.Next, _ = last.openMonth(bk.Start.Location())
	}
	switch {
	case slices.ContainsFunc(bk.statements, func(s *statement) bool { return s.Month == bk.Month }):
		r.Status = "closed"
	case bk.Restriction != "": // The checks read all series, and their findings name nodes, models and totals.
		r.Status = "open"
	case obstacle != nil:
		r.Status, r.Reason = "blocked", obstacle.Error()
	default:
		return r, bk.tryClosing(ctx, query, r)
	}
	return r, nil
}

// tryClosing sets the status of an open month, and the reason and the notes.
func (bk *Book) tryClosing(ctx context.Context, query rules.QueryFunc, r *Readiness) error {
	s, err := bk.close(ctx, query, false)
	r.Status = "ready"
	if bk.isRefusal(err) && !bk.isProvisional() { // Provisional hours are better waited for than forced.
		r.Status, r.Reason = "needs-force", err.Error()
		s, err = bk.close(ctx, query, true)
	}
	if err == nil {
		r.Notes = slices.Concat(s.Notes, bk.review(s))
	}
	if !bk.isRefusal(err) {
		return err
	}
	r.Status, r.Reason = "blocked", err.Error()
	return nil
}

// isRefusal reports whether the error of close is the finding of a check, rather than a failure to run it.
func (bk *Book) isRefusal(err error) bool {
	return err != nil && (series.KindOf(err) == series.Invalid || bk.isProvisional())
}

func (bk *Book) isProvisional() bool { return !bk.FirstProvisional(bk.Start, bk.End).IsZero() }

// ClosedSince returns the totals of the statements in force that were made after a time, for months in the range.
func (bk *Book) ClosedSince(ctx context.Context, bkt objstore.Bucket, since time.Time) (all []Totals, _ error) {
	j := journal{bucket: bkt, tenant: bk.Tenant}
	// An empty span spares the older statements that only billing corrections need.
	statements, err := j.load(ctx, tally.Span{Start: bk.Start, End: bk.Start})
	for _, s := range statements {
		if s.Time.After(since) && s.Overlaps(bk.Span()) {
			all = append(all, bk.totalsOf(s))
		}
	}
	return all, err
}

func (bk *Book) totalsOf(s *statement) Totals {
	var all []*Charge
	reader := bk.newLineReader(nil)
	for _, day := range slices.Concat(s.Days, s.Corrections) {
		all = append(all, bk.chargeOf(day, s.Currency, reader))
	}
	byPayer := debtsOf(all).OfTeams().costs()
	for payer, cost := range byPayer {
		byPayer[payer] = money.Round(cost) // Floating point does not add up cents exactly.
	}
	return Totals{Month: s.Month, Number: s.Number, Currency: s.Currency, ByPayer: byPayer}
}
