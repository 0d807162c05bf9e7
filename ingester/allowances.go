package ingester

import (
	"slices"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/ingester/head"
)

// allowances tracks the series that GPUs have created beyond the limits; see admit.DecideAllowance. It is empty until a
// limit stops an input of the GPU model, and again after a restart. The zero value is ready.
type allowances struct {
	active map[allowanceKey][]*head.Series // They were active when state last saw them.
	held   map[allowanceKind]admit.Holding // Includes the inactive series, until they leave the head.
	all    admit.Holding                   // The sum of held.
	grants map[*head.Series]grant
}

// allowanceKey identifies one allowance.
type allowanceKey struct {
	allowanceKind
	gpu string
}

// allowanceKind identifies the allowances that share a cap.
type allowanceKind struct {
	metric string
	isZero bool
}

type grant struct {
	key   allowanceKey
	bytes int64
}

// state reports whether an allowance is used up, and what all of its kind hold. Series without a sample since
// idleCutoff are inactive.
func (a *allowances) state(key allowanceKey, idleCutoff int64) (isUsedUp bool, held admit.Holding) {
	a.deactivate(key, func(s *head.Series) bool {
		last, stale := s.Last()
		return stale || last < idleCutoff
	})
	return len(a.active[key]) >= admit.AllowanceSeries, a.held[key.allowanceKind]
}

// deactivate frees the part of an allowance that some series have used.
func (a *allowances) deactivate(key allowanceKey, isInactive func(*head.Series) bool) {
	if active := slices.DeleteFunc(a.active[key], isInactive); len(active) > 0 {
		a.active[key] = active
	} else {
		delete(a.active, key)
	}
}

// add notes a series that has been created within an allowance.
func (a *allowances) add(s *head.Series, g grant) {
	if a.grants == nil {
		a.active = map[allowanceKey][]*head.Series{}
		a.held = map[allowanceKind]admit.Holding{}
		a.grants = map[*head.Series]grant{}
	}
	if _, exists := a.grants[s]; exists { // Two requests have brought it at once.
		return
	}
	a.grants[s] = g
	a.active[g.key] = append(a.active[g.key], s)
	a.hold(g, 1)
}

// remove notes that any series has left the head.
func (a *allowances) remove(s *head.Series) {
	g, isGranted := a.grants[s]
	if !isGranted {
		return
	}
	delete(a.grants, s)
	a.deactivate(g.key, func(other *head.Series) bool { return other == s })
	a.hold(g, -1)
}

func (a *allowances) hold(g grant, delta int) {
	held := a.held[g.key.allowanceKind]
	held.Series += delta
	held.Bytes += int64(delta) * g.bytes
	a.held[g.key.allowanceKind] = held
	a.all.Series += delta
	a.all.Bytes += int64(delta) * g.bytes
}
