package source

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Statement is what is wrong with a node or why it is closed, and the name of the source that says so.
type Statement struct{ Reason, Source string }

// maxReasonBytes keeps a reason, which may be free text, within the limit for a label.
const maxReasonBytes = 200

// State fills in the reason of a read with the values of labels.
func (r *Read) State(label func(name string) string) Statement {
	value := func(name string) string { return cmp.Or(label(name), "$"+name) } // A mistyped name stays visible.
	reason := cmp.Or(strings.TrimSpace(os.Expand(r.Reason, value)), r.Selector[0].Value)
	reason = strings.ToValidUTF8(reason[:min(len(reason), maxReasonBytes)], "")
	return Statement{reason, r.Name}
}

// reasonLabels returns the names of the labels that the reasons of a source refer to.
func (s *Source) reasonLabels() (names []string) {
	collect := func(name string) string {
		names = append(names, name)
		return ""
	}
	for _, entries := range s.Fields {
		for _, m := range entries {
			os.Expand(m.Reason, collect)
		}
	}
	return names
}

var validReason = regexp.MustCompile(`^([^${}]|\$[a-zA-Z_]|\$\{[^${}]+\})*$`)

// checkReason rejects the keys of an entry that do not apply to its field.
func (m metric) checkReason(f Field) error {
	if Traits[f]&HasReason == 0 && (m.Reason != "" || m.OnlyNew) {
		return fmt.Errorf("field %s: only %s, %s and %s have reason and only_new",
			f, FieldNodeFault, FieldNodeClosed, FieldNodeMaintenance)
	}
	if !validReason.MatchString(m.Reason) {
		return fmt.Errorf("field %s: invalid reason %q, want text in which $name or ${name} is a label", f, m.Reason)
	}
	if !m.isThreshold(f) {
		return nil
	}
	name := m.Selector[0].Value
	if !isHardwareReading(name) {
		return fmt.Errorf("field %s: %s is not a reading of a GPU, a port or a coolant loop", f, name)
	}
	if m.Function != "" || m.Factor != 0 || m.Bits != 0 || m.OnlyNew {
		return fmt.Errorf("field %s: an entry for %s allows only if and reason", f, name)
	}
	return nil
}

// isThreshold reports whether an entry finds faults in the model's own readings. The model checks the readings as it
// records them. It cannot read ALERTS instead, because imported and recomputed time has none.
func (m metric) isThreshold(f Field) bool {
	return f == FieldNodeFault && m.Selector != nil && series.IsModelMetric(m.Selector[0].Value)
}

// isHardwareReading reports whether a metric can have a threshold.
func isHardwareReading(name string) bool {
	hasName := func(f Field) bool { return f.MetricName() == name }
	for f, traits := range Traits {
		if traits&IsRecorded != 0 && traits&OfWorkload == 0 && hasName(f) {
			return true
		}
	}
	return hasName(FieldHeadroom) || hasName(FieldMemoryHeadroom) || hasName(FieldPCIeWidthRatio)
}

// Thresholds holds the entries that find faults in the model's own readings, by the metric that they check.
type Thresholds map[string][]*Read

func thresholdsOf(readers []Reader) Thresholds {
	all := Thresholds{}
	for _, reader := range readers {
		for _, r := range reader.thresholds {
			metric := r.Selector[0].Value // The first matcher is that of the metric name.
			all[metric] = append(all[metric], r)
		}
	}
	return all
}

// Exceeded returns the faults that a reading shows. pairs holds the names and values of its labels.
func (all Thresholds) Exceeded(metric string, v float64, pairs []string) (faults []Statement) {
	for _, r := range all[metric] {
		if !cmp.Or(r.If, isPositive).Holds(v) {
			continue
		}
		if ls := labels.FromStrings(pairs...); rules.Selector(r.Selector[1:]).Matches(ls) {
			faults = append(faults, r.State(ls.Get))
		}
	}
	return faults
}
