package capacity

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

const maxSuggestions = 5

// checkNames returns an error if the ledger has entries in the range or the months before, but none of the request's
// team or cluster. A misspelled name must not look like a bill of 0.
func (r Request) checkNames(ctx context.Context, query rules.QueryFunc) error {
	wanted := map[string]string{"cluster": r.Cluster, "team": r.Team}
	if r.Cluster == "" && r.Team == "" {
		return nil
	}

	r.Cluster, r.Team = "", "" // Query all teams and clusters. r is a copy.
	var known amounts
	rd := newReader(ctx, query)
	all := r.withHistory()
	by := []string{"cluster", "team"}
	rd.startInstant(&known, r.sumOver(ledger.TeamSeconds, all.length(), by), all.End)
	if _, err := rd.wait(); err != nil || len(known) == 0 {
		return err
	}

	subject := "the ledger has"
	if r.Restriction != "" {
		subject = "this credential sees"
	}
	for _, label := range by {
		name := wanted[label]
		groups := known.groups(label)
		if name != "" && groups[name] == nil {
			delete(groups, "")
			return series.Errorf(series.Invalid, "%s no %s %q since %s; the most similar are %q",
				subject, label, name, all.Start.Format(time.DateOnly), mostSimilar(name, keys(groups)))
		}
	}
	return nil
}

// mostSimilar ranks names by the bigrams that they share with the wanted one, relative to the length of both, much like
// the Dice coefficient.
func mostSimilar(wanted string, names []string) []string {
	wanted = words(wanted)
	scores := map[string]float64{}
	for _, name := range names {
		text := words(name)
		for i := range len(text) - 1 {
			if strings.Contains(wanted, text[i:i+2]) {
				scores[name] += 1 / float64(len(text)+len(wanted))
			}
		}
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Or(cmp.Compare(scores[b], scores[a]), cmp.Compare(a, b)) })
	return names[:min(len(names), maxSuggestions)]
}
