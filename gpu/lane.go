package gpu

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Rulers share a model by GPU. Each of them knows the whole inventory, which takes only the presence of the GPUs and
// what schedulers report. It reads the other fields of its own GPUs, and records only those. What is computed over
// several GPUs from other fields is a rule, which waits for all lanes.

// A lane is a group of GPUs that one ruler records, and is named by a digit. At most NumLanes rulers can share a model.
const (
	NumLanes   = len(laneDigits)
	laneDigits = "0123456789abcdef"
)

// laneOf returns the lane of a GPU. If possible, that is the last digit of its ID, so that a matcher can select it.
// The ID must not be empty.
func laneOf(id string) int {
	// GPUs that report the same ID are told apart by a suffix after "@", and share a lane; see row.twinID.
	if serial, _, _ := strings.Cut(id, "@"); serial != "" {
		id = serial
	}
	digit := strings.Index(laneDigits, strings.ToLower(id[len(id)-1:]))
	isPlace := strings.Contains(id, "/") // The GPU has no usable ID, and is named by its location; see row.place.
	if digit >= 0 && !isPlace {
		return digit
	}
	return int(xxhash.Sum64String(id) % uint64(NumLanes))
}

// Rank is a ruler's place among those that share a model. The zero value is that of a sole ruler.
type Rank struct{ Index, Count int }

// laneSet says which lanes a ruler has.
type laneSet [NumLanes]bool

// lanesOf returns the lanes of a ruler. They are dealt in turn, which also balances decimal serial numbers. The first
// ruler evaluates the rules as well, so among three or more rulers it sits out two rounds of three. For example, three
// rulers get their lanes in the order 2, 1; 2, 1; 2, 1, 0; and so on.
func lanesOf(ruler Rank) (own laneSet) {
	rulers := max(1, ruler.Count)
	dealt := 0
	for round := 1; dealt < NumLanes; round++ {
		firstSitsOut := rulers >= 3 && round%3 != 0
		for i := rulers - 1; i >= 0 && dealt < NumLanes; i-- {
			if i == 0 && firstSitsOut {
				continue
			}
			own[dealt] = i == ruler.Index
			dealt++
		}
	}
	return own
}

// recordsShared reports whether the ruler has the first lane, and so records the series that belong to no lane.
func (s laneSet) recordsShared() bool { return s[0] }

func (s laneSet) isComplete() bool { return !slices.Contains(s[:], false) }

// label returns the digits of the lanes, or "" for all.
func (s laneSet) label() string {
	if s.isComplete() {
		return ""
	}
	var digits []byte
	for i, has := range s {
		if has {
			digits = append(digits, laneDigits[i])
		}
	}
	return string(digits)
}

// matcher returns a matcher that leaves out most series of other lanes, given the presence rows of a source, or nil.
// Presence rows are the series that show which GPUs exist.
func (s laneSet) matcher(presence []row) *labels.Matcher {
	if s.isComplete() || len(presence) == 0 || len(presence[0].Labels.ID) == 0 {
		return nil
	}
	name := presence[0].Labels.ID[0] // The name of the source's preferred ID label, such as UUID.
	needed := s
	// A GPU whose ID label is a placeholder gets its lane from its place. The last digit of that label must then pass
	// the matcher too, even if it names another ruler's lane.
	for _, r := range presence {
		if v := r.get(name); v != "" && r.showsGPU() && s[laneOf(r.id)] {
			needed[laneOf(v[len(v)-1:])] = true
		}
	}

	var others string
	for i, digit := range laneDigits {
		if !needed[i] {
			others += string(digit) + strings.ToUpper(string(digit))
		}
	}
	if others == "" {
		return nil
	}
	return labels.MustNewMatcher(labels.MatchNotRegexp, name, ".*["+others+"]")
}

// AwaitLanes returns nil once all rulers have stored a step. It waits for up to an interval.
func AwaitLanes(ctx context.Context, query rules.QueryFunc, step rules.Steps) error {
	interval := time.Duration(step.Interval) * time.Millisecond
	deadline := time.Now().Add(interval)
	for {
		m, err := readExactly(ctx, query, metricCompletion, step)
		if err != nil {
			return err
		}
		if len(m) >= NumLanes { // Each lane writes one series of metricCompletion.
			return nil
		}
		if time.Now().After(deadline) {
			return series.Errorf(series.Unavailable, "other rulers have not recorded %d of %d lanes", NumLanes-len(m),
				NumLanes)
		}
		if err := loop.Sleep(ctx, interval/120); err != nil {
			return series.Errorf(series.Unavailable, "wait for other rulers: %w", err)
		}
	}
}

// writes reports whether a ruler with these lanes writes a section of the checkpoint.
func (s laneSet) writes(p section) bool {
	i := strings.Index(laneDigits, p.lane) // Shared state has the lane "", which gives 0: the first lane.
	return i >= 0 && s[i]
}
