package inventory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// ExpiryHeads are those of a list of Expiry.
var ExpiryHeads = []string{"TENANT", "RULE", "LEVEL", "FROM", "TO", "FIRST DELETION", "LAST DELETION", "BYTES"}

// Expiry is what a rule no longer keeps of a level.
type Expiry struct {
	Tenant string    `json:"tenant"`
	Rule   string    `json:"rule"`
	Level  string    `json:"level"`
	From   time.Time `json:"from"`
	To     time.Time `json:"to"`
	First  time.Time `json:"deleted_from"` // when the first of it is deleted, and the last
	Last   time.Time `json:"deleted_to"`
	Bytes  int64     `json:"bytes"` // roughly
}

// Cells returns the row for people.
func (e Expiry) Cells() []string {
	return []string{
		e.Tenant, e.Rule, e.Level, timeCell(e.From), timeCell(e.To), timeCell(e.First), timeCell(e.Last), tell.Bytes(e.Bytes),
	}
}

func (e *Expiry) add(m *days.Manifest, goes time.Time, bytes int64) {
	if e.Bytes == 0 {
		e.From, e.To, e.First, e.Last = timeOf(m.From), timeOf(m.To), goes.UTC(), goes.UTC()
	}
	if to := timeOf(m.To); to.After(e.To) {
		e.To = to
	}
	if goes.After(e.Last) {
		e.Last = goes.UTC()
	}
	e.Bytes += bytes
}

// Expired returns what a tenant's rules, which have been the same since a time, do not keep any more. It reads metadata
// of files.
func (s *Stock) Expired(
	ctx context.Context, r *days.Reader, rules retention.Rules, replicaLabels []string, since, now time.Time,
) (rows []Expiry, err error) {
	states := s.states(replicaLabels)
	summed := slices.DeleteFunc(s.eachDay(), func(m *days.Manifest) bool { return m.Window <= 0 })
	levels := map[string][]Expiry{}
	known := map[string]int64{}
	for _, m := range s.eachDay() {
		if states[m.Stored()] != Needed {
			continue
		}
		level := levelOf(m)
		if levels[level] == nil {
			levels[level] = make([]Expiry, len(rules))
		}
		for i, hidden := range rules.ByRule(m, summed, now) {
			bytes, err := s.freed(ctx, r, m, hidden, known)
			if err != nil {
				return nil, err
			}
			if bytes > 0 {
				levels[level][i].add(m, rules[i].Goes(m, since), bytes)
			}
		}
	}
	for i, rule := range rules {
		for _, level := range []string{Raw, "5m", "1h"} {
			if of := levels[level]; of != nil && of[i].Bytes > 0 {
				of[i].Tenant, of[i].Rule, of[i].Level = s.Tenant, rule.Text, level
				rows = append(rows, of[i])
			}
		}
	}
	return rows, nil
}

// freed returns how many bytes of a day a filter hides. All days of a month count as equally large. known has what was
// found out before.
func (s *Stock) freed(
	ctx context.Context, r *days.Reader, m *days.Manifest, hidden days.Filter, known map[string]int64,
) (bytes int64, err error) {
	key, all := fmt.Sprint(m.Name(), m.Expired, hidden), *m.Stored()
	if _, ok := known[key]; !ok {
		all.Expired = m.Expired
		known[key], err = r.Freed(ctx, s.Tenant, &all, hidden)
	}
	n := int64(max(1, len(all.Days)))
	return (known[key] + n - 1) / n, err
}
