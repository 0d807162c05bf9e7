package source

import "hash/maphash"

// Bound lets a read leave out series if they are too many for its caller, as those of a runaway label are. See Quota
// for the series that remain.
type Bound struct {
	// Subjects lists labels that say what a series is about, such as a GPU or a pod. The first that a series has counts.
	Subjects []string
	// Start and End enclose the samples that the caller uses, in Unix ms. The request has margins around them.
	Start, End int64
}

const (
	// QuotaSeriesBytes approximates what the caller of a bounded read keeps for a series, apart from its labels.
	QuotaSeriesBytes = 800
	// SubjectAllowance covers a GPU that gets a new series at each scrape of an HA pair, for a few minutes.
	SubjectAllowance = 64
)

// Quota chooses the series of a bounded read. It admits all of them until they fill its size. After that, each subject
// has an allowance of a few series, so a flood displaces only those of its own subjects. Series with the value 0 have
// separate allowances and room: a label that runs away floods the metrics of faults with zeros, which must not keep out
// a new fault. Each of the two rooms has half the size of the quota.
type Quota struct {
	subjects []string
	free     int64 // Bytes.
	zero     allowances
	nonzero  allowances
}

type allowances struct {
	free int64
	used map[uint64]int // By the hash of the subject.
}

// NewQuota returns a quota of the given bytes.
func NewQuota(subjects []string, bytes int64) *Quota {
	return &Quota{subjects: subjects, free: bytes, zero: allowances{free: bytes / 2}, nonzero: allowances{free: bytes / 2}}
}

// IsFull reports whether only the allowances are left.
func (q *Quota) IsFull() bool { return q.free <= 0 }

var subjectSeed = maphash.MakeSeed()

// Admit reports whether a series is part of the read. label returns the value of one of its labels.
func (q *Quota) Admit(label func(name string) string, labelBytes int, isZero bool) bool {
	bytes := int64(QuotaSeriesBytes + labelBytes)
	if !q.IsFull() {
		q.free -= bytes
		return true
	}
	a := &q.nonzero
	if isZero {
		a = &q.zero
	}
	if a.free <= 0 {
		return false
	}
	var subject uint64
	for _, name := range q.subjects {
		if value := label(name); value != "" {
			subject = maphash.String(subjectSeed, value)
			break
		}
	}
	if a.used[subject] == SubjectAllowance {
		return false
	}
	if a.used == nil {
		a.used = map[uint64]int{}
	}
	a.used[subject]++
	a.free -= bytes
	return true
}
