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
// several GPUs from other fields is a rule, which waits for all shards.

// MaxShards is the number of shards, and so the most rulers that can share a model. Each is named by a digit.
const (
	MaxShards   = len(shardDigits)
	shardDigits = "0123456789abcdef"
)

// shardOf returns the shard of a GPU. That is the last digit of its ID if possible, for which queries can select.
func shardOf(id string) int {
	if serial, _, _ := strings.Cut(id, "@"); serial != "" { // Twins stay together; see row.twinID.
		id = serial
	}
	if i := strings.Index(shardDigits, strings.ToLower(id[len(id)-1:])); i >= 0 && !strings.Contains(id, "/") {
		return i
	}
	return int(xxhash.Sum64String(id) % uint64(MaxShards))
}

// Rank is a ruler's place among those that share a model. The zero value is that of a sole ruler.
type Rank struct{ Index, Count int }

// shardSet says which shards a ruler has.
type shardSet [MaxShards]bool

// shardsOf deals the shards in turn, which also balances decimal serial numbers. The first ruler evaluates the rules as
// well, so it sits out two rounds of three.
func shardsOf(ruler Rank) (own shardSet) {
	n, dealt := max(1, ruler.Count), 0
	for round := 1; dealt < MaxShards; round++ {
		for i := n - 1; i >= 0 && dealt < MaxShards; i-- {
			if i > 0 || round%3 == 0 || n < 3 {
				own[dealt] = i == ruler.Index
				dealt++
			}
		}
	}
	return own
}

func (s shardSet) isComplete() bool { return !slices.Contains(s[:], false) }

// label returns the digits of the shards, or "" for all.
func (s shardSet) label() string {
	var digits []byte
	for i, has := range s {
		if has && !s.isComplete() {
			digits = append(digits, shardDigits[i])
		}
	}
	return string(digits)
}

// matcher returns a matcher that leaves out most series of other shards, given the presence rows of a source, or nil.
func (s shardSet) matcher(presence []row) *labels.Matcher {
	if s.isComplete() || len(presence) == 0 || len(presence[0].Labels.ID) == 0 {
		return nil
	}
	name, needed := presence[0].Labels.ID[0], s
	for _, r := range presence { // A placeholder ends in another digit than the GPU's position hashes to.
		if v := r.get(name); v != "" && r.showsGPU() && s[shardOf(r.id)] {
			needed[shardOf(v[len(v)-1:])] = true
		}
	}
	var others string
	for i, digit := range shardDigits {
		if !needed[i] {
			others += string(digit) + strings.ToUpper(string(digit))
		}
	}
	if others == "" {
		return nil
	}
	return labels.MustNewMatcher(labels.MatchNotRegexp, name, ".*["+others+"]")
}

// AwaitShards returns nil once all rulers have stored a step. It waits for up to an interval.
func AwaitShards(ctx context.Context, query rules.QueryFunc, step rules.Steps) error {
	interval := time.Duration(step.Interval) * time.Millisecond
	for deadline := time.Now().Add(interval); ; {
		m, err := readExactly(ctx, query, metricHeartbeat, step)
		if err != nil || len(m) >= MaxShards {
			return err
		}
		if time.Now().After(deadline) {
			return series.Errorf(series.Unavailable, "other rulers have not recorded %d of %d shards", MaxShards-len(m),
				MaxShards)
		}
		if err := loop.Sleep(ctx, interval/120); err != nil {
			return series.Errorf(series.Unavailable, "wait for other rulers: %w", err)
		}
	}
}

// writes reports whether a ruler with these shards writes a partition of the checkpoint.
func (s shardSet) writes(p partition) bool {
	i := strings.Index(shardDigits, p.shard) // It is 0 for what all rulers know.
	return i >= 0 && s[i]
}
