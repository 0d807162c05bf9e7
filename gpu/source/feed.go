package source

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// target identifies a scrape target of a scheduler by the labels that the model knows.
type target struct{ scheduler, cluster, scrapeJob, instance string }

func (s *Step) targetOf(r *Row) target {
	return target{
		scheduler: r.schedulerName(), cluster: r.First(s.Config.ClusterLabels),
		scrapeJob: r.Get(model.JobLabel), instance: r.Get(model.InstanceLabel),
	}
}

func (r *Read) schedulerName() string { return cmp.Or(r.Scheduler, r.Name) }

// feedKey identifies a feed. Targets of two sites can be alike in all but an external label, whatever it is called.
// Such a label is on every fact of its target, so the labels that all those facts have are taken for the site's.
type feedKey struct {
	target
	site string // See appendSite.
}

// feed holds the facts that one scrape target had at the last step at which it had any.
type feed struct {
	feedKey
	siteLabels []labels.Label
	rows       []Row
	nodes      map[string]bool // The names by which its facts refer to nodes.

	heard      int64 // That step.
	listTime   int64 // When the scheduler was asked for a complete list, if the feed says so.
	scrapeTime int64 // When the facts were scraped, if the feed says so.
	scrapes    scrapes
	hasLapsed  bool // It has been silent for too long to speak for workloads; see outlastsSilence.

	listsNodes    bool // It has facts even when nothing is running, so having none means that it is down.
	runsWorkloads bool
	runsPods      bool

	// Step.Resolve sets these at each step.
	gpuNodes map[NodeKey]string // The name by which it mentions each.
	partOf   *scheduler         // Nil if it schedules none of them.
}

// currentUntil returns when the facts were last known to hold. A textfile is served for ever after its script has
// stopped, so an old list counts as a silent scheduler.
func (f *feed) currentUntil() int64 {
	if f.listTime == 0 {
		return f.heard
	}
	return min(f.heard, f.listTime+MinSilence.Milliseconds())
}

// updateFeeds puts the current facts of each target in place of the earlier ones. times has the rows of
// fieldSampleTime.
func (s *Step) updateFeeds(facts map[target][]*Row, times map[seriesKey]*Row) {
	var doubtful []*feed // The earlier facts of their targets stay, if those outlast a silence.
	for t, rows := range facts {
		for f, rows := range splitBySite(t, rows) {
			last := cmp.Or(s.feeds[f.feedKey], &feed{})
			s.fillFeed(f, rows, times, last.scrapes)
			// If both servers of an HA pair miss a scrape, deduplication can end some series a step before the others.
			lacksListTime := f.listTime == 0 && s.Since(last.listTime) < MinSilence
			isFading := f.scrapes.areFadingSince(last.scrapes) && len(f.rows) < len(last.rows)
			if lacksListTime || isFading {
				doubtful = append(doubtful, f)
			} else {
				s.feeds[f.feedKey] = f
			}
		}
	}
	for _, f := range s.feeds {
		f.hasLapsed = f.lapseTime() < s.Time
	}
	s.dropSilentFeeds()
	for _, f := range doubtful {
		s.feeds[f.feedKey] = cmp.Or(s.feeds[f.feedKey], f)
	}
	s.dropReplacedFeeds()
	s.dropSucceededFeeds()
	maps.DeleteFunc(s.comebacks, func(key feedKey, _ comeback) bool { return !s.hasLapsed(key) })
}

// fillFeed gives a new feed those of its facts that have not ended. That includes at least the newest.
func (s *Step) fillFeed(f *feed, facts []*Row, times map[seriesKey]*Row, earlier scrapes) {
	samplings := make([]sampling, len(facts))
	for i, r := range facts {
		samplings[i] = s.samplingOf(times[seriesKey{r.Then, r.LabelSet}])
		f.scrapes.add(samplings[i])
	}
	f.scrapes.follow(earlier)
	f.heard, f.rows, f.nodes = s.Time, make([]Row, 0, len(facts)), map[string]bool{}
	for i, r := range facts {
		if !f.scrapes.haveEnded(samplings[i]) {
			f.add(r, s.nodeNamedBy(r))
		}
	}
}

// splitBySite returns an empty feed for each site that the facts of a target are from, with its facts.
func splitBySite(t target, facts []*Row) map[*feed][]*Row {
	common := slices.Clone(facts[0].others)
	for _, r := range facts {
		common = slices.DeleteFunc(common, func(l labels.Label) bool { return r.other(l.Name) == "" })
	}

	bySite, factsOf := map[string]*feed{}, map[*feed][]*Row{}
	var site []byte
	for _, r := range facts {
		site = appendSite(site[:0], r, common)
		f := bySite[string(site)]
		if f == nil {
			f = &feed{feedKey: feedKey{t, string(site)}}
			for _, l := range common {
				f.siteLabels = append(f.siteLabels, labels.Label{Name: l.Name, Value: r.other(l.Name)})
			}
			bySite[f.site] = f
		}
		factsOf[f] = append(factsOf[f], r)
	}
	return factsOf
}

// appendSite appends a row's own values of the site labels.
func appendSite(dst []byte, r *Row, siteLabels []labels.Label) []byte {
	for _, l := range siteLabels {
		dst = append(append(dst, r.other(l.Name)...), keySeparator...)
	}
	return dst
}

// assignFeeds gives rows that are no facts their feeds. The newest feed of a target says which labels are the site's.
func (s *Step) assignFeeds(rows []*Row) {
	newest := map[target]*feed{}
	for _, f := range s.feeds {
		if other := newest[f.target]; other == nil || f.heard > other.heard {
			newest[f.target] = f
		}
	}
	var site []byte
	for _, r := range rows {
		r.feed = nil
		if f := newest[s.targetOf(r)]; f != nil {
			site = appendSite(site[:0], r, f.siteLabels)
			r.feed = s.feeds[feedKey{f.target, string(site)}]
		}
	}
}

// add copies a fact, which may have to outlast its table. node is the node that it is about, if any.
func (f *feed) add(r *Row, node string) {
	f.rows = append(f.rows, Row{LabelSet: r.LabelSet, Read: r.Read, Value: r.Value, feed: f})
	f.listsNodes = f.listsNodes || r.Traits&ListsNodes != 0
	f.runsWorkloads = f.runsWorkloads || r.Field == fieldWorkloadRunning
	f.runsPods = f.runsPods || (r.Field == fieldWorkloadRunning && !r.Claims().Key().IsJob())
	if node != "" {
		f.nodes[node] = true
	}
	switch r.Field {
	case fieldListTime:
		f.listTime = max(f.listTime, Millis(r.Value))
	case fieldScrapeTime:
		f.scrapeTime = max(f.scrapeTime, Millis(r.Value))
	}
}

// dropSilentFeeds keeps the facts of a silent scheduler in force, so that its outage changes nothing. A feed that lists
// no nodes may just have nothing to say, unless it has fallen silent together with one that does.
func (s *Step) dropSilentFeeds() {
	type silence struct {
		job   target
		since int64
	}
	isDown := map[silence]bool{}
	for _, f := range s.feeds {
		if f.listsNodes {
			isDown[silence{f.job(), f.heard}] = true
		}
	}
	maps.DeleteFunc(s.feeds, func(_ feedKey, f *feed) bool {
		hasExpired := f.hasLapsed && s.Since(f.currentUntil()) > s.Config.Expiry
		return hasExpired || (f.heard < s.Time && !isDown[silence{f.job(), f.heard}])
	})
}

// job returns what the targets of one scrape job have in common.
func (t target) job() target {
	t.instance = ""
	return t
}

// dropReplacedFeeds drops a feed if another of its scrape job has newer facts about one of its nodes. Its exporter has
// then moved, or it is the older list of another host.
func (s *Step) dropReplacedFeeds() {
	type subject struct {
		job        target
		site, node string
	}
	if len(s.feeds) < 2 {
		return
	}
	heard, listed := map[subject]int64{}, map[subject]int64{}
	for _, f := range s.feeds {
		for node := range f.nodes {
			// The labels of a site may change as an exporter moves, but those of two current lists are those of two sites.
			anywhere, atSite := subject{f.job(), "", node}, subject{f.job(), f.site, node}
			heard[anywhere] = max(heard[anywhere], f.heard)
			listed[atSite] = max(listed[atSite], f.listTime)
		}
	}
	maps.DeleteFunc(s.feeds, func(_ feedKey, f *feed) bool {
		for node := range f.nodes {
			isOlderList := f.listTime != 0 && listed[subject{f.job(), f.site, node}] > f.listTime
			if isOlderList || heard[subject{f.job(), "", node}] > f.heard {
				return true
			}
		}
		return false
	})
}

// dropSucceededFeeds drops a lapsed feed if any other target of its scheduler has listed one of its nodes since. The
// scrape job may have another name by now, and may have gained or lost a cluster label.
func (s *Step) dropSucceededFeeds() {
	maps.DeleteFunc(s.feeds, func(_ feedKey, old *feed) bool {
		if !old.hasLapsed {
			return false
		}
		for _, f := range s.feeds {
			isSameCluster := f.cluster == old.cluster || f.cluster == "" || old.cluster == ""
			isNewer := f.listsNodes && !f.hasLapsed
			if isNewer && isSameCluster && f.scheduler == old.scheduler && f.sharesNodeWith(old) {
				return true
			}
		}
		return false
	})
}

func (f *feed) sharesNodeWith(other *feed) bool {
	for node := range f.nodes {
		if other.nodes[node] {
			return true
		}
	}
	return false
}

// sortedFeeds returns the feeds in an order that does not depend on that of a scan.
func (s *Step) sortedFeeds() []*feed {
	return slices.SortedFunc(maps.Values(s.feeds), func(a, b *feed) int {
		return cmp.Or(
			strings.Compare(a.scheduler, b.scheduler), strings.Compare(a.cluster, b.cluster),
			strings.Compare(a.scrapeJob, b.scrapeJob), strings.Compare(a.site, b.site),
			strings.Compare(a.instance, b.instance),
		)
	})
}

// ListTime returns when the scheduler was asked for the complete list that has a fact. It returns 0 if its source does
// not say, or if the list has lapsed.
func (r *Row) ListTime() int64 {
	if r.feed.hasLapsed {
		return 0
	}
	return r.feed.listTime
}

// AsOf returns the time at which a fact was true, or 0 as ListTime does.
func (r *Row) AsOf() int64 {
	if r.feed.hasLapsed {
		return 0
	}
	return cmp.Or(r.feed.listTime, r.feed.scrapeTime)
}
