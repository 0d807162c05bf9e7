package admit

import "time"

// Thresholds in percent of Memory.Limit. Memory becomes full at 70%.
const (
	reservePercent     = 80 // The level up to which tenants below their share create series.
	headPercent        = 79 // The level up to which tenants are opened.
	resultPercent      = 82 // The level up to which a Result creates series.
	inputPercent       = 85 // The level up to which an Input creates series.
	allowancePercent   = 87 // The level up to which a GPU uses its allowance.
	smallResultPercent = 88 // The level up to which a small Result creates series.
	metricPercent      = 3  // The cap of one priority metric.
	startPercent       = 5  // The size up to which a tenant creates series while others are loading.
)

// smallResultDivisor limits a small Result to a thousandth of Memory.Limit.
const smallResultDivisor = 1000

// reserveFactor makes a tenant leave an eighth of its own size below reservePercent, as room for smaller tenants.
const reserveFactor = 8

// MaxHistogramBytes is the size of about 500 buckets. Client libraries usually stop at 160.
const MaxHistogramBytes = 4 << 10

// Memory describes the memory of the process. The zero value is unlimited.
type Memory struct {
	Limit    int64 // In bytes, like Level and Share.
	Starting bool  // Tenants are still loading.
	Evicting bool  // An eviction is under way.
	Full     bool

	// These matter only while memory is full.
	FullFor time.Duration
	Level   int64 // What was in use when memory became full, plus the growth of the heads since.
	Share   int64 // See Share.
}

// Share returns the size from which a tenant is to blame for full memory, given the sizes of all tenants. It is their
// mean, weighted by size, so that a crowd of tiny tenants does not shrink it. For sizes of 60, 30 and ten times 1, it
// is (60*60 + 30*30 + 10) / 100 = 45, whereas the plain mean is 8.
func Share(sizes []int64) int64 {
	var sum, squares float64
	for _, size := range sizes {
		sum += float64(size)
		squares += float64(size) * float64(size)
	}
	return int64(squares / max(sum, 1))
}

// DecideHead decides whether a tenant without a head may open one.
func DecideHead(m Memory) Decision {
	if m.Full && m.roomBelow(headPercent) <= 0 {
		return Decision{Retry, FullMemory}
	}
	return Decision{}
}

// DecideHistogram decides whether s, which may exist, can have a native histogram of the given size in bytes. The head
// keeps several copies of the latest buckets of each series, so the head could otherwise grow without new series.
func DecideHistogram(bytes int, s Series, t Tenant, m Memory) Decision {
	if m.Full && bytes > MaxHistogramBytes {
		return Decision{m.verdictWhileFull(s, t), FullMemory}
	}
	return Decision{}
}

// verdictWhileFull refuses a sample. Only a tenant that has filled the memory may lose samples. During a start, the
// share leaves out the tenants that are still loading.
func (m Memory) verdictWhileFull(s Series, t Tenant) Verdict {
	isToBlame := t.Bytes > 0 && t.Bytes >= m.Share && !m.Starting
	if !isToBlame {
		return Retry
	}
	return verdictAfter(m.FullFor, s, m)
}

// hasReserveFor reports whether the tenant may create ordinary series although memory is full. The reserve ends a tenth
// below the share, so that using the reserve never makes a tenant the one to blame.
func (m Memory) hasReserveFor(t Tenant) bool {
	return t.Bytes < min(m.Share-m.Share/10, reserveFactor*m.roomBelow(reservePercent))
}

// hasRoomFor reports whether a priority metric may have another series although memory is full.
func (m Memory) hasRoomFor(class Class, own Holding) bool {
	room := m.roomBelow(inputPercent)
	switch {
	case class == Result && own.Bytes < m.Limit/smallResultDivisor:
		room = m.roomBelow(smallResultPercent)
	case class == Result:
		room = m.roomBelow(resultPercent)
	}
	return own.Bytes < min(m.percent(metricPercent), room)
}

// waitsForStart reports whether the tenant could take the memory that only looks free, because other tenants have yet
// to load.
func (m Memory) waitsForStart(t Tenant) bool {
	return m.Starting && m.Limit > 0 && t.Bytes >= m.percent(startPercent)
}

func (m Memory) roomBelow(percent int64) int64 { return m.percent(percent) - m.Level }

func (m Memory) percent(percent int64) int64 { return m.Limit / 100 * percent }
