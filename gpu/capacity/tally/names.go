package tally

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

const maxSuggestions = 5

// CheckNames returns an error if the ledger has entries in the range or the months before, but none of the request's
// team or cluster, there or in the months after. A misspelled name must not look like a bill of 0.
func (s Scope) CheckNames(ctx context.Context, query rules.QueryFunc) error {
	wanted := map[string]string{"cluster": s.Cluster, "team": s.Team}
	if s.Cluster == "" && s.Team == "" {
		return nil
	}

	s.Cluster, s.Team = "", "" // Query all teams and clusters. s is a copy.
	var known, later Amounts
	rd := NewReader(ctx, query)
	all := s.WithHistory()
	by := []string{"cluster", "team"}
	rd.StartInstant(&known, s.SumOver(ledger.TeamSeconds, all.Length(), by), all.End)
	// The range may precede a team's first job.
	if after := min(HourEnd(s.Now).Sub(all.End), historyDays*24*time.Hour); after > 0 {
		rd.StartInstant(&later, s.SumOver(ledger.TeamSeconds, after, by), all.End.Add(after))
	}
	if _, err := rd.Wait(); err != nil || len(known) == 0 {
		return err
	}
	known = append(known, later...)

	subject := "the ledger has"
	if s.Restriction != "" {
		subject = "this credential sees"
	}
	for _, label := range by {
		name := wanted[label]
		groups := known.Groups(label)
		if name != "" && groups[name] == nil {
			delete(groups, "")
			return series.Errorf(series.Invalid, "%s no %s %q since %s; the most similar are %q",
				subject, label, name, all.Start.Format(time.DateOnly), mostSimilar(name, slices.Collect(maps.Keys(groups))))
		}
	}
	return nil
}

// mostSimilar ranks names by the bigrams that they share with the wanted one, relative to the length of both, much like
// the Dice coefficient.
func mostSimilar(wanted string, names []string) []string {
	wanted = Words(wanted)
	scores := map[string]float64{}
	for _, name := range names {
		text := Words(name)
		for i := range len(text) - 1 {
			if strings.Contains(wanted, text[i:i+2]) {
				scores[name] += 1 / float64(len(text)+len(wanted))
			}
		}
	}
	slices.SortFunc(names, func(a, b string) int { return cmp.Or(cmp.Compare(scores[b], scores[a]), cmp.Compare(a, b)) })
	return names[:min(len(names), maxSuggestions)]
}

// Words returns the words of a name in lower case, with a space before and after each.
func Words(name string) string {
	isSeparator := func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) }
	return " " + strings.Join(strings.FieldsFunc(strings.ToLower(name), isSeparator), " ") + " "
}
