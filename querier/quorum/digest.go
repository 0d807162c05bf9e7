package quorum

import (
	"slices"

	"github.com/varvedb/varve/blocks/source"
)

// division says how a digest read divides a scan among the ingesters that have responded.
type division struct {
	shares []source.Share // By ingester.
	// These count the stored series that are read from one ingester, and from all that have them.
	matched, refetched int
}

// divide takes the digests of each ingester, in the order of preference.
//
// An ordinary read merges all copies of a group. If those are equal, any one of them is the result. So a digest read
// returns the same samples, whichever ingesters were asked and whatever they are supposed to hold.
func divide(digests [][]source.Digest) division {
	type comparison struct {
		first   source.Digest
		primary int // The ingester that has reported it.
		agrees  bool
	}
	groups := map[source.Group]comparison{}
	for i, ofIngester := range digests {
		for _, d := range ofIngester {
			c, ok := groups[d.Group]
			if !ok {
				c = comparison{first: d, primary: i, agrees: d.Known}
			}
			c.agrees = c.agrees && d == c.first
			groups[d.Group] = c
		}
	}

	result := division{shares: make([]source.Share, len(digests))}
	for i, ofIngester := range digests {
		share := &result.shares[i]
		for _, d := range ofIngester {
			switch c := groups[d.Group]; {
			case !c.agrees:
				share.Joint = append(share.Joint, d.Group)
			case c.primary == i:
				share.Sole = append(share.Sole, d.Group)
			}
		}
	}
	for _, c := range groups {
		if c.agrees {
			result.matched += int(c.first.Series)
		} else {
			result.refetched += int(c.first.Series)
		}
	}
	return result
}

// compareDigests sets s.division, unless the scan gains nothing from it, or an ingester cannot take part.
func (s *selection) compareDigests(req source.Request) {
	hasManySeries := func(m response[source.Selection]) bool { return m.value.Summary().Series > source.FewSeries }
	if req.Output == nil || !slices.ContainsFunc(s.members, hasManySeries) {
		return
	}
	compare := s.store.preference(req).compare(s.view)
	slices.SortFunc(s.members, func(a, b response[source.Selection]) int { return compare(a.member, b.member) })

	digests := make([][]source.Digest, len(s.members))
	for i, m := range s.members {
		switch sel := m.value.(type) {
		case source.Divisible:
			digests[i] = sel.Digests()
		case *source.List: // It has sent its series already, so the others must send theirs as they are stored.
			digests[i] = source.Digests(req, sel)
			for k := range digests[i] {
				digests[i][k].Known = false
			}
		default: // It has too many groups.
			return
		}
	}
	s.division = divide(digests)
}
