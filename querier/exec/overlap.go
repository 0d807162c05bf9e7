package exec

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unsafe"

	"github.com/prometheus/prometheus/promql/parser/posrange"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// HA replicas are deduplicated series by series, so a series and its successor can overlap briefly although they do so
// on neither replica. Where an operator allows only one series for a key, that would fail the query.
//
// The operators know nothing of this. The first that finds a duplicate ends the execution with ErrOverlap, and the
// query is repeated with Env.Overlaps set. Each input in which series can collide is then read twice. The first pass
// finds the contests: the keys that have several series at some step. The input is evaluated before those steps, for
// those series alone, to learn their ages. The second pass omits the losers. Series that have coexisted throughout
// plan.OverlapLimit all remain, so the operator fails on them as it does in Prometheus.

// Overlaps says what becomes of several series where only one is allowed.
type Overlaps int

const (
	// RejectOverlaps fails the execution.
	RejectOverlaps Overlaps = iota
	// KeepOldest keeps the oldest series, or the first by labels, unless the overlap has lasted.
	KeepOldest
	// keepFirst keeps the first series by labels. It serves to find ages, which then needs no ages of its own.
	keepFirst
)

// ErrOverlap asks the caller to repeat the query with KeepOldest.
var ErrOverlap = errors.New("series of HA replicas may overlap")

// checkOverlap is called once a duplicate has been found. It returns nil if that is to be reported as in Prometheus.
func (x *Execution) checkOverlap() error {
	if x.env.Overlaps != RejectOverlaps {
		return nil
	}
	hasReplicas, err := x.env.HasReplicas()
	if hasReplicas {
		return ErrOverlap
	}
	return err
}

// isDuplicate reports whether err is due to duplicate series. The errors of Prometheus' engine have only their text.
func isDuplicate(err error) bool {
	if err == nil {
		return false
	}
	prefixes := []string{errSameLabels.Error(), "multiple matches for labels", "found duplicate series for the match"}
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(err.Error(), prefix) })
}

// rival is a series that shares its key with another at some step.
type rival struct {
	key    uint64
	id     uint64 // The hash of all labels. It is set only in a contest.
	labels stream.Labels
	steps  []span
	lost   []int // The steps at which the series is omitted.
}

// contest is a key that has several series at some steps.
type contest struct {
	rivals []*rival // Sorted by labels.
	steps  []span   // Those with several series, sorted.
}

// buildWithoutOverlaps builds source, without the series that briefly overlap an older one with the same key. source is
// the input of n with the given index, or theResult.
func (n *node) buildWithoutOverlaps(source *node, input int) (value, error) {
	if source.Op == plan.OpRepeat { // Its series have their ages at the time of the @ modifier.
		v, err := n.buildWithoutOverlaps(n.x.nodes[source.Inputs[0]], input)
		return source.repeat(v), err
	}
	v, err := source.build()
	if err != nil || v.scalar != nil {
		return v, err
	}
	newKey := n.uniqueKey(input, v.Schema)
	if newKey == nil {
		return v, nil
	}

	// n is built twice if it is such a source itself. Deciding again would double the work at each level of the plan.
	contests, isDecided := n.contests[input]
	if !isDecided {
		if contests, err = n.findContests(v.Stream, newKey); err != nil {
			return value{}, err
		}
		if err := n.decide(source, contests); err != nil {
			return value{}, err
		}
		if n.contests == nil {
			n.contests = map[int]map[uint64]*contest{}
		}
		n.contests[input] = contests
		if v, err = source.build(); err != nil {
			return value{}, err
		}
	}
	return value{Stream: n.omitLosers(v.Stream, newKey, contests)}, nil
}

// findContests consumes a stream, and returns its contests by key.
func (n *node) findContests(in stream.Stream, newKey newKeyFunc) (map[uint64]*contest, error) {
	parts := make([][]*rival, in.Parts)
	err := n.drain(in, func(part int, m *meter) func(*stream.Series) error {
		key := newKey()
		return func(s *stream.Series) error {
			c := &rival{key: key(&s.Labels), labels: s.Labels, steps: coalesce(appendSpans(nil, s))}
			parts[part] = append(parts[part], c)
			m.bytes += int(unsafe.Sizeof(*c)) + s.Labels.EditBytes() + spanBytes*cap(c.steps)
			return nil
		}
	})
	if err != nil {
		return nil, err
	}

	all := slices.Concat(parts...)
	sortFunc(n, all, func(a, b *rival) int { return cmp.Compare(a.key, b.key) })
	contests := map[uint64]*contest{}
	for len(all) > 0 {
		length := 1
		for length < len(all) && all[length].key == all[0].key {
			length++
		}
		if c := n.newContest(all[:length]); c != nil {
			contests[all[0].key] = c
		}
		all = all[length:]
	}
	return contests, nil
}

// newContest returns the contest among the series of a key, or nil if no two of them share a step.
func (n *node) newContest(series []*rival) *contest {
	var spans []span
	for _, s := range series {
		spans = append(spans, s.steps...)
	}
	c := &contest{steps: sharedSteps(spans)}
	if len(c.steps) == 0 {
		return nil
	}
	byID := map[uint64]*rival{}
	keyer := byAllLabels().newKeyer()
	for _, s := range series {
		if !intersects(s.steps, c.steps) {
			continue
		}
		s.id = keyer.key(&s.labels)
		if fragment := byID[s.id]; fragment != nil {
			fragment.steps = coalesce(append(fragment.steps, s.steps...))
			continue
		}
		byID[s.id] = s
		c.rivals = append(c.rivals, s)
	}
	sortFunc(n, c.rivals, func(a, b *rival) int { return stream.Compare(a.labels.List(nil), b.labels.List(nil)) })
	return c
}

// decideAt records the losers of a step. age returns the number of steps of its history for which a series has existed.
func (c *contest) decideAt(step int, age func(*rival) int) {
	var oldest *rival
	var present []*rival
	for _, s := range c.rivals {
		if _, ok := spanOf(s.steps, step); !ok {
			continue
		}
		present = append(present, s)
		if oldest == nil || age(s) > age(oldest) {
			oldest = s
		}
	}
	for _, s := range present {
		hasLasted := age(s) >= plan.HistoryLen // Then the oldest has too.
		if s != oldest && !hasLasted {
			s.lost = append(s.lost, step)
		}
	}
}

// omitLosers removes each rival from the steps that it has lost.
func (n *node) omitLosers(in stream.Stream, newKey newKeyFunc, contests map[uint64]*contest) stream.Stream {
	lost := map[uint64][]int{}
	for _, c := range contests {
		for _, s := range c.rivals {
			if len(s.lost) > 0 {
				slices.Sort(s.lost)
				lost[s.id] = s.lost
			}
		}
	}
	if len(lost) == 0 {
		return in
	}
	n.warn(&overlapInfo{position: n.Expr.PositionRange()})

	return transform(in, func() func(*stream.Series) error {
		key := newKey()
		keyer := byAllLabels().newKeyer()
		return func(s *stream.Series) error {
			if contests[key(&s.Labels)] == nil { // This spares most series the loading of all their labels.
				return nil
			}
			steps := lost[keyer.key(&s.Labels)]
			isLost := func(step int) bool {
				_, found := slices.BinarySearch(steps, step)
				return found
			}
			s.Points = slices.DeleteFunc(s.Points, func(p stream.Point) bool { return isLost(p.Step) })
			s.Histograms = slices.DeleteFunc(s.Histograms, func(p stream.HPoint) bool { return isLost(p.Step) })
			return nil
		}
	})
}

var errOverlapInfo = fmt.Errorf(
	"%w: series overlap briefly where only one is allowed, as those of HA replicas can, so the oldest is used",
	annotations.PromQLInfo)

// overlapInfo is the annotation for omitted series. Like those of Prometheus, it has a position and names no time, so
// the results of several time ranges can share it.
type overlapInfo struct {
	position posrange.PositionRange
	query    string
}

func (a *overlapInfo) Error() string {
	if a.query == "" {
		return errOverlapInfo.Error()
	}
	return fmt.Sprintf("%s (%s)", errOverlapInfo, a.position.StartPosInput(a.query, 0))
}

func (*overlapInfo) Unwrap() error           { return errOverlapInfo }
func (a *overlapInfo) SetQuery(query string) { a.query = query }
func (a *overlapInfo) Merge(error) error     { return a }
