package distributor

import (
	"strings"
	"sync/atomic"
	"unsafe"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// traits is what the write path must know about a series without reading its labels. It is immutable, and shared by the
// series of a class unless their labels are invalid or rewritten.
type traits struct {
	class        *class
	nonCanonical *nonCanonical // Nil if anyone may write the raw labels as they are: valid, canonical, not relabeled.
	epoch        uint64        // Of the series' reference. A record has room only for its ID.
}

// nonCanonical describes raw labels that cannot be stored as they are, or not by every writer. Canonical labels are
// sorted and have no empty values. labelValidator.resolve produces four kinds:
//
//   - Dropped by relabeling: the pointer is droppedByRule.
//   - Invalid: only invalid is set.
//   - Rewritten: labels is set, and so is origin if relabeling changed them. needs may be set too.
//   - Canonical, but with a reserved name: only needs is set.
type nonCanonical struct {
	invalid *validationError
	labels  series.LabelBytes // The canonical form, after relabeling. Nil if it is the raw one.
	origin  uint64            // See series.Entry.Origin.
	renamed bool              // Relabeling has changed the metric name.
	needs   privilege
}

// isShared reports whether x, which may be nil, is one of the values that many series have.
func (x *nonCanonical) isShared() bool { return x == nil || x == droppedByRule || x == onlyForRuler }

// size returns the bytes that a series takes because of x.
func (x *nonCanonical) size() int {
	if x.isShared() {
		return 0
	}
	n := int(unsafe.Sizeof(traits{})+unsafe.Sizeof(*x)) + len(x.labels)
	if x.invalid != nil {
		n += int(unsafe.Sizeof(*x.invalid)) + len(x.invalid.message)
	}
	return n
}

// class is what the series of one metric in one cluster have in common.
type class struct {
	classKey
	valueRange *outofrange.Range // The plausible values of a GPU metric, or nil.
	// The two metadata values most recently seen with the metric name. Two are needed because during an exporter
	// rollout, the same metric arrives with the old and the new help text.
	families [2]atomic.Pointer[family]

	plain, marked atomic.Pointer[traits] // The latest shared traits without and with a nonCanonical.
	records       int                    // Guarded by recordStore.mu.
}

// classKey holds the metric name and the cluster of a series as they were sent.
type classKey struct{ metric, cluster string }

// classKeyOf returns a key that is valid while raw is unchanged.
func classKeyOf(raw []byte, clusterLabels []string) classKey {
	view := func(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }
	key := classKey{cluster: view(firstValue(raw, clusterLabels))}
	for len(raw) > 0 { // Unlike LabelBytes.Get, this reads every encoding that a sender may use.
		name, value, rest, err := remotewrite.NextLabel(raw)
		if err != nil || string(name) == model.MetricNameLabel {
			key.metric = view(value)
			break
		}
		raw = rest
	}
	return key
}

// firstValue returns the value of the first of the named labels that ls has, or nil.
func firstValue(ls series.LabelBytes, names []string) []byte {
	for _, name := range names {
		if value := ls.Get(name); len(value) > 0 {
			return value
		}
	}
	return nil
}

// size returns the bytes of the key's class, with its traits and its share of the table of classes.
func (k classKey) size() int {
	const overhead = 176
	return overhead + len(k.metric) + len(k.cluster)
}

func newClass(k classKey) *class {
	k = classKey{metric: strings.Clone(k.metric), cluster: strings.Clone(k.cluster)}
	return &class{classKey: k, valueRange: outofrange.ForMetric(k.metric)}
}

// traits returns the traits of a series of c.
func (c *class) traits(x *nonCanonical, epoch uint64) *traits {
	want := traits{class: c, nonCanonical: x, epoch: epoch}
	if !x.isShared() {
		return new(want)
	}
	latest := &c.plain
	if x != nil {
		latest = &c.marked
	}
	t := latest.Load()
	if t == nil || *t != want {
		t = new(want)
		latest.Store(t)
	}
	return t
}
