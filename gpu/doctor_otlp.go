package gpu

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// metricTargetInfo has a series for each OTLP resource, with all of its attributes.
const metricTargetInfo = "target_info"

// checkSharedInstances reports the OTLP senders that differ only in resource attributes which do not reach their
// series, once for each job. resourceLabels are the labels of those that do.
func (d *doctor) checkSharedInstances(resourceLabels []string) {
	const live = 5 * time.Minute
	// The replica labels are among these. Grouping and selecting by them keeps an HA pair apart, as it is in storage.
	identity := append([]string{model.JobLabel, model.InstanceLabel}, resourceLabels...)
	reported := map[string]bool{}
	groups := d.largestGroups(rules.Named(metricTargetInfo), live, []string{model.JobLabel}, identity)
	for _, sender := range examplesAmong(groups) {
		job := sender.Get(model.JobLabel)
		if reported[job] {
			continue
		}
		infos := slices.Concat(rules.Named(metricTargetInfo), equalTo(sender, identity...))
		differences := concurrentDifferences(d.sampleTimes(infos, 2*live))
		if len(differences) == 0 || !d.mostSeriesLack(differences[0], sender) {
			continue
		}
		reported[job] = true
		d.report("Give each process a service.instance.id of its own, as OpenTelemetry requires. Or add an attribute that "+
			"tells them apart to --otlp.promote-resource-attributes, as in default,NAME.\n"+
			"If they are an HA pair, add that label to --deduplication.replica-label instead.",
			"OTLP senders of the job %.200q share the instance %.200q, but their resources differ in %.200s. The metrics "+
				"that they have in common are stored as one series, so rates and sums are wrong.",
			job, sender.Get(model.InstanceLabel), strings.Join(differences[0], " and "))
	}
}

// mostSeriesLack reports whether most of a sender's series have none of some labels of its target_info. A label that
// Prometheus adds to a scraped target_info is on all of the target's series, apart from the results of rules.
func (d *doctor) mostSeriesLack(names []string, sender labels.Labels) bool {
	notInfo := labels.MustNewMatcher(labels.MatchNotEqual, model.MetricNameLabel, metricTargetInfo)
	all := append(equalTo(sender, model.JobLabel, model.InstanceLabel), notInfo)
	lacking := slices.Concat(all, equalTo(labels.EmptyLabels(), names...))
	return len(d.query(fmt.Sprintf("count(%s) > count(%s) / 2", lacking, all), d.Time, 0)) > 0
}

// equalTo selects the series that agree with ls on some labels, including their absence.
func equalTo(ls labels.Labels, names ...string) (selector rules.Selector) {
	for _, name := range names {
		selector = append(selector, labels.MustNewMatcher(labels.MatchEqual, name, ls.Get(name)))
	}
	return selector
}
