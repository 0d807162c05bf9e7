package billing

import (
	"context"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Totals is what a statement charges each team, with its billing corrections, rounded to cents.
type Totals struct {
	Month    string
	Number   int // Of the statement, or 0 for a draft.
	Currency string
	ByPayer  map[Payer]float64 // A team that has moved is listed where it belonged on the last day.
}

// Draft returns the totals of the statement that Close would store without force, or nil if Close would refuse.
func (bk *Book) Draft(ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc) (_ *Totals, err error) {
	j := journal{bucket: bkt, tenant: bk.Tenant}
	if bk.statements, err = j.load(ctx, tally.Span{End: bk.End}); err != nil {
		return nil, err
	}
	s, err := bk.close(ctx, query, false)
	if err == nil {
		return new(bk.totalsOf(s)), nil
	}
	isProvisional := !bk.FirstProvisional(bk.Start, bk.End).IsZero()
	if series.KindOf(err) == series.Invalid || isProvisional {
		return nil, nil
	}
	return nil, err
}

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
	var all Charge
	reader := bk.newLineReader(nil)
	for _, day := range slices.Concat(s.Days, s.Corrections) {
		all.Seconds = append(all.Seconds, reader.visible(day.Lines)...)
	}
	if len(s.Days) > 0 {
		all.placements = bk.chargeOf(s.Days[len(s.Days)-1], s.Currency, reader).placements
	}
	byPayer := debtsOf([]*Charge{&all}).OfTeams().costs()
	for payer, cost := range byPayer {
		byPayer[payer] = tally.RoundMoney(cost) // Floating point does not add up cents exactly.
	}
	return Totals{Month: s.Month, Number: s.Number, Currency: s.Currency, ByPayer: byPayer}
}
