package source

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// Silence changes no fact. What a source has last said about nodes and namespaces stays until it says otherwise, or
// until Config.Expiry. What it has said about workloads lapses after Lookback, because nobody must pay on old news;
// but see comeback.go.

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
	waits := func(r *Row) bool { return r.Value > 0 }
	return slices.ContainsFunc(s.mentions[node], listsAll) && !slices.ContainsFunc(s.On(s.Pending, node, pod), waits)
}

// description is the last row that has described a namespace, or a workload that has requested GPUs.
type description struct {
	Row
	targets []Row // See Step.Targets.
	heard   int64 // The last step that had it.
}

// descriptionKey identifies a description by its content, which is the same for every scanner.
type descriptionKey struct {
	read   *Read
	labels string
}

// indexOf returns the index that has the current descriptions of a row's kind.
func (s *Step) indexOf(r *Row) map[WorkloadKey][]*Row {
	if r.Field == FieldNamespaceInfo {
		return s.Namespaces
	}
	return s.Workloads
}

// bridgeDescriptions adds to the indexes the last descriptions from metrics that have fallen silent.
func (s *Step) bridgeDescriptions() {
	for _, rows := range s.Namespaces {
		s.remember(rows)
	}
	for key := range s.Requested {
		s.remember(s.Workloads[key])
	}
	for _, d := range s.silentDescriptions() {
		index, key := s.indexOf(&d.Row), d.subject()
		index[key] = append(index[key], &d.Row)
		slices.SortFunc(index[key], func(a, b *Row) int { return cmp.Or(a.rank-b.rank, byLabels(a, b)) })
		if key := s.instanceOf(&d.Row); len(s.Targets(&d.Row)) == 0 {
			for i := range d.targets {
				s.targets[key] = append(s.targets[key], &d.targets[i])
			}
		}
	}
}

func (s *Step) remember(rows []*Row) {
	for _, r := range rows {
		if r.Then == nil { // The row of a follow-up read only repeats another.
			continue
		}
		key := descriptionKey{r.Read, r.key}
		d := s.descriptions[key]
		if d == nil {
			d = &description{}
			s.descriptions[key] = d
		}
		d.Row, d.heard, d.targets = r.detached(), s.Time, d.targets[:0]
		d.feed = r.feed
		for _, up := range s.Targets(r) {
			d.targets = append(d.targets, up.detached())
		}
	}
}

// detached returns a copy of the row that can outlast its table.
func (r *Row) detached() Row { return Row{LabelSet: r.LabelSet, Read: r.Read, Value: r.Value} }

// silentDescriptions returns those that the step lacks, but that still hold. It forgets one once its subject has a
// newer one or has ended, or its metric has gone on without it. The series of a silent metric do not all end at the
// same step, hence the margin.
func (s *Step) silentDescriptions() (silent []*description) {
	var lacking []*Row
	for _, d := range s.descriptions {
		if d.heard < s.Time {
			lacking = append(lacking, &d.Row)
		}
	}
	if len(lacking) == 0 {
		return nil
	}
	s.assignFeeds(lacking)
	type metricKey struct {
		read *Read
		target
		feed *feed
	}
	metricOf := func(d *description) metricKey { return metricKey{d.Read, s.targetOf(&d.Row), d.feed} }
	heard := map[metricKey]int64{}
	for _, d := range s.descriptions {
		key := metricOf(d)
		heard[key] = max(heard[key], d.heard)
	}
	for key, d := range s.descriptions {
		if d.heard == s.Time {
			continue
		}
		replaces := func(r *Row) bool {
			isSameSite := d.feed == nil || r.feed == nil || d.feed.site == r.feed.site
			return r.Read == d.Read && isSameSite && s.targetOf(r).cluster == s.targetOf(&d.Row).cluster
		}
		isReplaced := slices.ContainsFunc(s.indexOf(&d.Row)[d.subject()], replaces)
		isDeleted := heard[metricOf(d)]-d.heard > MinSilence.Milliseconds()
		hasEnded := d.Field == FieldWorkloadInfo && len(s.Requested[d.subject()]) == 0
		if isReplaced || isDeleted || hasEnded || s.Since(d.heard) > s.Config.Expiry {
			delete(s.descriptions, key)
		} else {
			silent = append(silent, d)
		}
	}
	return silent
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
	for _, rows := range past.Workloads { // That step may have had only the last known requests, which past lacks.
		past.remember(rows)
	}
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
