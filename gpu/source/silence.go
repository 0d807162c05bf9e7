package source

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// Silence changes no fact. What a source has last said about nodes and namespaces stays until it says otherwise, or
// until Config.Expiry. What it has said about workloads lapses after Lookback, because nobody must pay on old news.

// outlastsSilence reports whether a fact still holds once its feed has lapsed. That a node was listed and ready does
// not: it would explain away a crash.
func (r *Row) outlastsSilence() bool {
	isDown := r.Field == FieldNodeReady && r.Value == 0
	isAmount := r.Field == FieldNodeCapacity || r.Field == FieldNodeAllocatable
	return isDown || isAmount || r.Traits&HasReason != 0 || r.Field == fieldNodeAlias
}

// RulesOut reports whether a pod that is not running is known not to exist. That takes a scrape job that lists both its
// node and running pods, and none of whose shards is silent.
func (s *Step) RulesOut(node NodeKey, pod WorkloadKey) bool {
	listsAll := func(m mention) bool {
		for _, f := range s.feeds {
			if f.job() == m.feed.job() && f.currentUntil() < s.Time {
				return false
			}
		}
		return m.feed.listsNodes && m.feed.runsPods
	}
	return slices.ContainsFunc(s.mentions[node], listsAll) && len(s.On(s.Pending, node, pod)) == 0
}

// description is a row of FieldNamespaceInfo at the last step that had it.
type description struct {
	Row
	targets []Row // See Step.Targets.
	heard   int64 // That step.
}

// descriptionKey identifies a description by its content, which is the same for every scanner.
type descriptionKey struct {
	read   *Read
	labels string
}

// rememberNamespaces fills s.lastNamespaces with the descriptions whose metric has fallen silent.
func (s *Step) rememberNamespaces() {
	for _, rows := range s.Namespaces {
		for _, r := range rows {
			if r.Then != nil { // Any other row only repeats one of these.
				s.remember(r)
			}
		}
	}
	var rows []*Row
	for _, d := range s.descriptions {
		rows = append(rows, &d.Row)
	}
	s.assignFeeds(rows)
	s.forgetNamespaces()

	s.lastNamespaces = map[WorkloadKey][]*Row{}
	for _, d := range s.descriptions {
		if d.heard == s.Time {
			continue
		}
		s.lastNamespaces[d.subject()] = append(s.lastNamespaces[d.subject()], &d.Row)
		if key := s.instanceOf(&d.Row); len(s.Targets(&d.Row)) == 0 {
			for i := range d.targets {
				s.targets[key] = append(s.targets[key], &d.targets[i])
			}
		}
	}
	for _, rows := range s.lastNamespaces {
		slices.SortFunc(rows, func(a, b *Row) int {
			return cmp.Or(strings.Compare(a.Selector[0].Value, b.Selector[0].Value), byLabels(a, b))
		})
	}
}

func (s *Step) remember(r *Row) {
	d := &description{Row: r.detached(), heard: s.Time}
	for _, up := range s.Targets(r) {
		d.targets = append(d.targets, up.detached())
	}
	s.descriptions[descriptionKey{r.Read, r.key}] = d
}

// detached returns a copy of the row that can outlast its table.
func (r *Row) detached() Row { return Row{LabelSet: r.LabelSet, Read: r.Read, Value: r.Value} }

// forgetNamespaces drops a description once its namespace has a newer one, or its metric has gone on without it. The
// series of a silent metric do not all end at the same step, hence the margin.
func (s *Step) forgetNamespaces() {
	type metricKey struct {
		read *Read
		target
		feed *feed
	}
	metricOf := func(d *description) metricKey { return metricKey{d.Read, s.targetOf(&d.Row), d.feed} }
	heard := map[metricKey]int64{}
	for _, d := range s.descriptions {
		heard[metricOf(d)] = max(heard[metricOf(d)], d.heard)
	}
	maps.DeleteFunc(s.descriptions, func(_ descriptionKey, d *description) bool {
		if d.heard == s.Time {
			return false
		}
		replaces := func(r *Row) bool {
			isSameSite := d.feed == nil || r.feed == nil || d.feed.site == r.feed.site
			return r.Read == d.Read && isSameSite && s.targetOf(r).cluster == s.targetOf(&d.Row).cluster
		}
		isDeleted := heard[metricOf(d)]-d.heard > MinSilence.Milliseconds()
		return isDeleted || s.Since(d.heard) > s.Config.Expiry || slices.ContainsFunc(s.Namespaces[d.subject()], replaces)
	})
}

// Silences yields an ID for each feed and description that recent samples may no longer show, and the last step that
// had it. With these, Recall finds them again.
func (s *Step) Silences(yield func(id string, heard int64) bool) {
	for _, f := range s.feeds {
		if f.hasLapsed && f.heard < s.Time && !yield(f.id(), f.heard) {
			return
		}
	}
	for key, d := range s.descriptions {
		if d.heard < s.Time && !yield(key.id(), d.heard) {
			return
		}
	}
}

// AnyOfSchedulers selects the fields that Recall needs.
const AnyOfSchedulers = ofScheduler

// Recall takes over what has the given IDs from the input of the one earlier step that last had it.
func (s *Step) Recall(in *Input, ids map[string]bool) {
	past := NewStep(s.Config, nil)
	past.Advance(in.Steps.Start, in, func(*Row) {})
	for key, f := range past.feeds {
		if ids[f.id()] {
			s.feeds[key] = f
		}
	}
	for key, d := range past.descriptions {
		if ids[key.id()] {
			s.descriptions[key] = d
		}
	}
}

func (k feedKey) id() string { return hashOf(k.scheduler, k.cluster, k.scrapeJob, k.instance, k.site) }

func (k descriptionKey) id() string { return hashOf(k.read.Selector[0].Value, k.labels) }

func hashOf(parts ...string) string {
	return strconv.FormatUint(xxhash.Sum64String(strings.Join(parts, keySeparator)), 36)
}
