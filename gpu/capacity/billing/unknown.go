package billing

import (
	"math"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
)

// A scheduler may allocate GPUs whose model nothing names. Unless a price is for just that case, the time is listed at
// no cost, so that it neither blanks the costs of the known models, nor keeps a month from being closed for good.

// isWaived reports whether a product is such time.
func (bk *Book) isWaived(of Product, at time.Time) bool {
	return of.model == allocation.UnknownModel && bk.IsPriced() && math.IsNaN(bk.listedPriceOf(of, at).PerHour)
}

const waivedNote = "Some GPU-hours are not charged, because their nodes have no exporter, and the scheduler names no " +
	"model. To charge them, add a price for the model " + allocation.UnknownModel + "."

// hasWaived reports whether the ledger of some days has such time.
func (bk *Book) hasWaived(days []billedDay) bool {
	for _, day := range days {
		for _, l := range day.Lines {
			if l.PerHour != 0 {
				continue
			}
			pairs := l.Labels.pairs()
			if bk.isWaived(Product{cluster: pairs["cluster"], model: pairs["model"]}, day.Start) {
				return true
			}
		}
	}
	return false
}
