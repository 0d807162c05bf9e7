package admit

// A flood of an Input must not keep out the series by which another GPU reports a fault, or reports at all once its pod
// has changed. So each GPU has an allowance of a few active series in each Input, which it uses when a limit has
// stopped that Input. All allowances of a tenant share room of their own, again by a dynamic threshold for each Input.
//
// Series that begin with the value 0 have separate allowances. A label that runs away on all GPUs also floods their
// metrics of faults, but with zeros, so a GPU that then fails still has room.
const (
	// AllowanceSeries leaves room for an HA pair that scrapes a GPU with eight partitions.
	AllowanceSeries = 16

	allowanceRoomPercent = 3   // Of Memory.Limit.
	allowanceRoomFactor  = 0.5 // Of the series limit.
	// The allowances of one Input may hold this part of the free room, so that dozens can flood one after the other.
	allowanceDivisor = 8
)

// DecideAllowance reconsiders the series of a GPU that Decide has refused. isUsedUp says that the GPU's allowance has
// AllowanceSeries active series, and own is what the allowances of all GPUs hold in the series' metric. An accepted
// series enters the allowance.
func DecideAllowance(refusal Decision, isUsedUp bool, own Holding, s Series, t Tenant, m Memory) Decision {
	switch {
	case s.IsHistorical || t.lacksNamesFor(s):
		return refusal
	case isUsedUp: // This GPU floods. While the sender retried that, its queue would hold back the samples of all GPUs.
		return Decision{Reject, refusal.Cause}
	}
	freeBytes := m.percent(allowanceRoomPercent) - t.Allowances.Bytes
	if m.Full {
		freeBytes = min(freeBytes, m.roomBelow(allowancePercent))
	}
	freeSeries := allowanceRoomFactor*t.MaxSeries - float64(t.Allowances.Series)
	lacksBytes := m.Limit > 0 && own.Bytes*allowanceDivisor >= freeBytes
	lacksSeries := t.MaxSeries > 0 && float64(own.Series*allowanceDivisor) >= freeSeries
	if lacksBytes || lacksSeries {
		return refusal
	}
	return Decision{}
}
