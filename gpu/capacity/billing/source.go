package billing

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

import _ "time/tzdata" // A static binary may run without a time zone database.

// Settings are the choices that a server configures for all tenants. A request may override some.
type Settings struct {
	Timezone string
	Prices   Prices
	// EnergyPrice is the price of a kWh, or 0.
	EnergyPrice float64
	Currency    string
	// Operator is who runs the fleet, and issues its invoices.
	Operator string
	// Organization is nil without an organization file.
	Organization *org.Chart
}

// Covers reports whether a tenant has any prices, or any entry in the organization file.
func (s *Settings) Covers(tenantID string) bool {
	return len(s.Prices.OfTenant(tenantID)) > 0 || s.Organization.OfTenant(tenantID) != nil
}

// HourOf returns the last whole hour of reports up to t.
func (s *Settings) HourOf(t time.Time) time.Time {
	if location, err := LoadZone(s.Timezone); err == nil { // Otherwise each request fails, and says why.
		t = t.In(location)
	}
	return tally.HourStart(t)
}

// LoadZone returns the time zone of a name, which may be empty for UTC.
func LoadZone(name string) (*time.Location, error) {
	location, err := time.LoadLocation(name)
	if err != nil {
		return nil, fmt.Errorf("timezone must be a name such as Europe/Berlin, got %q", name)
	}
	return location, nil
}

// Source has what reports and the series of spend are made from.
// All fields but Rejections and Omissions are required.
type Source struct {
	// Settings returns the current settings.
	Settings func() *Settings
	// Reload brings the settings up to date, or says why they are not. Clients see the error, so it must not quote a
	// file, which may have other tenants' entries.
	Reload func() error
	// Rejections returns a note for each file whose current content is not in the settings. It must not quote one either.
	Rejections func() []string
	Query      rules.QueryFunc
	// EvaluationGaps returns the time ranges in which a tenant's ledger has yet to be recomputed.
	EvaluationGaps func(ctx context.Context, tenant string) ([]block.TimeRange, error)
	// Omissions returns those in which it has been left as it is.
	Omissions func(ctx context.Context, tenant string) ([]tally.Omission, error)
	// Bucket holds the statements, which are the bills of closed months.
	Bucket objstore.Bucket
	Now    func() time.Time
}

// Open returns the book of the context's tenant, with neither a range nor statements.
func (src *Source) Open(ctx context.Context) (Book, error) {
	name, _ := tenant.FromContext(ctx) // The caller guarantees one.
	s := src.Settings()
	zone, err := LoadZone(s.Timezone)
	if err != nil {
		return Book{}, err
	}
	now := src.Now().In(zone)
	bk := Book{
		Scope:  tally.Scope{Now: now, AsOf: now, Tenant: name, Restriction: tenant.RestrictionFromContext(ctx).Selector},
		Prices: NewPriceList(s.Prices.OfTenant(name)), Currency: s.Currency, EnergyPrice: s.EnergyPrice,
		Operator: s.Operator, Organization: s.Organization.OfTenant(name), Zone: zone, ofFile: &placementCache{},
	}
	if src.Rejections != nil {
		bk.Rejections = src.Rejections()
	}
	// If the gaps are unknown, reports still work but are provisional throughout, and closing a month needs force.
	bk.EvaluationGaps, err = src.EvaluationGaps(ctx, name)
	if err == nil && src.Omissions != nil { // Second, because a gap turns into an omission.
		bk.Omissions, err = src.Omissions(ctx, name)
	}
	if err != nil { // Any hour may be affected.
		bk.EvaluationGaps = []block.TimeRange{{To: math.MaxInt64}}
	}
	return bk, nil
}
