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

// laneOf returns the lane of a GPU. That is the last digit of its ID if possible, for which queries can select.
func laneOf(id string) int {
	if serial, _, _ := strings.Cut(id, "@"); serial != "" { // Twins stay together; see row.twinID.
		id = serial
	}
	if i := strings.Index(laneDigits, strings.ToLower(id[len(id)-1:])); i >= 0 && !strings.Contains(id, "/") {
		return i
	}
	return int(xxhash.Sum64String(id) % uint64(NumLanes))
}

// Rank is a ruler's place among those that share a model. The zero value is that of a sole ruler.
type Rank struct{ Index, Count int }

// laneSet says which lanes a ruler has.
type laneSet [NumLanes]bool

// lanesOf deals the lanes in turn, which also balances decimal serial numbers. The first ruler evaluates the rules as
// well, so it sits out two rounds of three.
func lanesOf(ruler Rank) (own laneSet) {
	n, dealt := max(1, ruler.Count), 0
	for round := 1; dealt < NumLanes; round++ {
		for i := n - 1; i >= 0 && dealt < NumLanes; i-- {
			if i > 0 || round%3 == 0 || n < 3 {
				own[dealt] = i == ruler.Index
				dealt++
			}
		}
	}
	return own
}

func (s laneSet) isComplete() bool { return !slices.Contains(s[:], false) }

// label returns the digits of the lanes, or "" for all.
func (s laneSet) label() string {
	var digits []byte
	for i, has := range s {
		if has && !s.isComplete() {
			digits = append(digits, laneDigits[i])
		}
	}
	return string(digits)
}

// matcher returns a matcher that leaves out most series of other lanes, given the presence rows of a source, or nil.
func (s laneSet) matcher(presence []row) *labels.Matcher {
	if s.isComplete() || len(presence) == 0 || len(presence[0].Labels.ID) == 0 {
		return nil
	}
	name, needed := presence[0].Labels.ID[0], s
	for _, r := range presence { // A placeholder ends in another digit than the GPU's position hashes to.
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
	for deadline := time.Now().Add(interval); ; {
		m, err := readExactly(ctx, query, metricHeartbeat, step)
		if err != nil || len(m) >= NumLanes {
			return err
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

// writes reports whether a ruler with these lanes writes a partition of the checkpoint.
func (s laneSet) writes(p partition) bool {
	i := strings.Index(laneDigits, p.lane) // It is 0 for what all rulers know.
	return i >= 0 && s[i]
}
