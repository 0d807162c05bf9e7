package ingester

import (
	"sync"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
)

// A priority metric is one that Config.Priority puts into a group. Each limit on new series has a reserve beyond it for
// such metrics, so that a flood of others cannot keep them out. They count toward the limits like any metric.

const (
	// seriesReserveFactor is the size of the reserve beyond the series limit, as a multiple of that limit.
	seriesReserveFactor = 3
	// labelNamesReserve is the size of the reserve beyond maxLabelNames.
	labelNamesReserve = 4000

	// The most that a tenant, and one of its groups, may take of a reserve.
	tenantReservePercent = 75
	groupReservePercent  = 25
)

// account names a part of a reserve. Accounts are nested: tenants, their groups, and the groups' metrics.
type account struct{ tenant, group, metric string }

func (a account) hasPriority() bool { return a.group != "" }

func (a account) ofTenant() account { return account{tenant: a.tenant} }
func (a account) ofGroup() account  { return account{tenant: a.tenant, group: a.group} }

// ordinaryAccount returns the account that the metrics without priority share.
func (l *limiter) ordinaryAccount() account { return account{tenant: l.name, metric: "*"} }

func (l *limiter) accountOf(metric string) account {
	if priority := l.ing.cfg.Priority; priority != nil {
		if group := priority(l.name, metric); group != "" {
			return account{tenant: l.name, group: group, metric: metric}
		}
	}
	return l.ordinaryAccount()
}

// reserve records who has taken what beyond a limit. The zero value is unused. It is safe for concurrent use.
//
// A metric may hold as much as is still free for its group, for its tenant, and in all. Each flood thus leaves half of
// the room that it finds, and the largest metric is the first to be refused. This is the dynamic threshold of Choudhury
// and Hahne (IEEE/ACM Transactions on Networking, 1998). Many floods in turn can still fill their own group.
//
// What the head held before the limit applied is not charged, so lowering a limit leaves the whole reserve.
type reserve struct {
	mu    sync.Mutex
	total int64
	held  map[account]int64
}

// reset forgets all charges.
func (r *reserve) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.total = 0
	r.held = nil
}

func (r *reserve) taken() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.total
}

// admits reports whether a may take n more from a reserve of the given size.
func (r *reserve) admits(a account, n, size int64) bool {
	if n == 0 {
		return true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	free := min(size-r.total, size*tenantReservePercent/100-r.held[a.ofTenant()])
	if a.hasPriority() {
		free = min(free, size*groupReservePercent/100-r.held[a.ofGroup()])
	}
	return r.held[a]+n <= free-n
}

// add charges n to a. If n is negative, it refunds at most what a holds.
func (r *reserve) add(a account, n int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n = max(n, -r.held[a])
	if n == 0 {
		return
	}
	if r.held == nil {
		r.held = map[account]int64{}
	}
	r.held[a] += n
	if a.hasPriority() {
		r.held[a.ofGroup()] += n
	}
	r.held[a.ofTenant()] += n
	r.total += n
}

func (l *limiter) seriesReserveSize() int64 {
	return int64(l.shareOf(seriesReserveFactor * float64(l.maxSeries())))
}

// seriesReserveIsShort reports whether half of what one metric may hold has been taken. Series are refunded only when
// they leave the head, so churn would fill the reserve without an eviction.
func (l *limiter) seriesReserveIsShort() bool {
	size := l.seriesReserveSize()
	maxOfMetric := size * groupReservePercent / 100 / 2
	return size > 0 && l.seriesReserve.taken() > maxOfMetric/2
}

// renewReserves resets the reserve of each limit that the whole head fits into. It also resets one that has shrunk,
// with a lower limit or fewer slots, because its old charges could leave no room.
func (l *limiter) renewReserves() {
	if l.head.NumLabelNames() < maxLabelNames {
		l.namesReserve.reset()
	}
	size := l.seriesReserveSize()
	if size < l.lastReserveSize || !l.headExceeds(1) {
		l.seriesReserve.reset()
	}
	l.lastReserveSize = size
}

// admitFromReserves admits a new series that a limit has refused, if it has priority and fits into all reserves.
// Otherwise it returns refusal, so that priority never makes a rejection permanent.
func (l *limiter) admitFromReserves(ls series.LabelBytes, refusal error) error {
	a := l.accountOf(string(ls.Get(model.MetricNameLabel)))
	if !a.hasPriority() {
		return refusal
	}
	// A series takes only from the reserves of the limits that it exceeds.
	excessNames := int64(len(l.excessLabelNames(ls)))
	var excessSeries int64
	if l.checkSeriesLimit() != nil || l.headExceeds(hardLimitFactor) {
		excessSeries = 1
	}

	fitsNames := l.namesReserve.admits(a, excessNames, labelNamesReserve)
	fitsSeries := l.seriesReserve.admits(a, excessSeries, l.seriesReserveSize())
	fitsMemory := !l.ing.usesReserve() || l.ing.memoryReserveAdmits(a)
	if !fitsNames || !fitsSeries || !fitsMemory {
		return refusal
	}
	if err := l.ing.slots.Claim(l.name, ls); err != nil {
		return err
	}
	// chargeSeries charges the memory, once it is known.
	l.namesReserve.add(a, excessNames)
	l.seriesReserve.add(a, excessSeries)
	return nil
}
