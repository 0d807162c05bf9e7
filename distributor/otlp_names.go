package distributor

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/otlptranslator"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage/remote/otlptranslator/prometheusremotewrite"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/series"
)

// otlpNames decides the names and labels of a tenant's OTLP series.
//
// Prometheus' converter translates the names of metrics and attributes, by the tenant's strategy. Resource attributes
// are promoted here instead, because a label that Varve uses must have exactly the configured name under any strategy:
// the attribute prometheus.replica must become prometheus_replica, or an HA pair would not be deduplicated.
type otlpNames struct {
	settings prometheusremotewrite.Settings
	promoted []string            // Attributes, whose labels the strategy names.
	used     map[string][]string // The labels that keep their configured names, by their escaped names.
}

func (c *Config) otlpNames(tenant string) *otlpNames {
	defaults := config.DefaultOTLPConfig
	configured := otlptranslator.TranslationStrategyOption(c.Limits.For(tenant).OTLPTranslation)
	strategy := cmp.Or(configured, defaults.TranslationStrategy)
	n := &otlpNames{
		settings: prometheusremotewrite.Settings{
			AddMetricSuffixes:                    strategy.ShouldAddSuffixes(),
			AllowUTF8:                            !strategy.ShouldEscape(),
			PromoteScopeMetadata:                 true, // See trimScopes.
			LookbackDelta:                        5 * time.Minute,
			LabelNameUnderscoreSanitization:      defaults.LabelNameUnderscoreSanitization,
			LabelNamePreserveMultipleUnderscores: defaults.LabelNamePreserveMultipleUnderscores,
		},
		promoted: c.PromoteResourceAttributes,
		used:     map[string][]string{},
	}
	if c.UsedLabels != nil {
		for _, label := range c.UsedLabels(tenant) {
			escaped := n.escape(label)
			n.used[escaped] = append(n.used[escaped], label)
		}
	}
	return n
}

// ResourceLabels returns the labels that a tenant's OTLP series can get from their resource, apart from job and
// instance.
func (c *Config) ResourceLabels(tenant string) (names []string) {
	n := c.otlpNames(tenant)
	for _, attribute := range n.promoted {
		names = append(names, n.translate(attribute))
	}
	for _, spellings := range n.used {
		names = append(names, spellings...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// escape returns the label name that an escaping strategy makes of an attribute's name.
func (n *otlpNames) escape(name string) string {
	namer := otlptranslator.LabelNamer{
		UnderscoreLabelSanitization: n.settings.LabelNameUnderscoreSanitization, //nolint:staticcheck // As the converter.
		PreserveMultipleUnderscores: n.settings.LabelNamePreserveMultipleUnderscores,
	}
	escaped, _ := namer.Build(name) // A name such as "..." has no escaped form.
	return cmp.Or(escaped, name)
}

// translate returns the label name that the tenant's strategy makes of an attribute's name.
func (n *otlpNames) translate(name string) string {
	if n.settings.AllowUTF8 {
		return name
	}
	return n.escape(name)
}

// labelsOf appends the names of the labels that a resource attribute is promoted to, possibly with duplicates.
func (n *otlpNames) labelsOf(dst []string, attribute string) []string {
	escaped := n.escape(attribute)
	switch {
	case slices.Contains(n.promoted, attribute):
		dst = append(dst, n.translate(attribute))
	case slices.Contains(n.promoted, escaped): // Users know an attribute by its name on target_info.
		dst = append(dst, escaped)
	}
	return append(dst, n.used[escaped]...)
}

func (n *otlpNames) isPromoted(attribute string) bool { return len(n.labelsOf(nil, attribute)) > 0 }

// resourceNames holds what one resource adds to the labels that the converter has made.
type resourceNames struct {
	promoted []labels.Label // Sorted, with distinct names and no empty values.
	used     []labels.Label // Those of promoted that Varve is configured to use.
	// respelled maps labels of target_info to the names that the same attributes have on the other series.
	respelled map[string]string
}

func (n *otlpNames) ofResource(resource pcommon.Resource) resourceNames {
	r := resourceNames{respelled: map[string]string{}}
	var names []string
	for attribute, value := range resource.Attributes().All() {
		names = n.labelsOf(names[:0], attribute)
		if len(names) == 0 || value.AsString() == "" {
			continue
		}
		for _, name := range names {
			r.promoted = append(r.promoted, labels.Label{Name: name, Value: value.AsString()})
		}
		if translated := n.translate(attribute); !slices.Contains(names, translated) {
			r.respelled[translated] = names[0]
		}
	}
	// If several attributes spell one label, its value must not depend on their order.
	slices.SortFunc(r.promoted, func(a, b labels.Label) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Value, b.Value))
	})
	r.promoted = slices.CompactFunc(r.promoted, func(a, b labels.Label) bool { return a.Name == b.Name })
	for _, l := range r.promoted {
		if slices.Contains(n.used[n.escape(l.Name)], l.Name) {
			r.used = append(r.used, l)
		}
	}
	return r
}

// appendPromoted encodes the labels of a data point's series, merged with the promoted ones. Like Prometheus' external
// labels, those yield to a label of the same name. One that Varve uses then gets a prefix, because it may be all that
// tells two resources apart.
func (r *resourceNames) appendPromoted(dst []byte, ls labels.Labels) []byte {
	for _, l := range r.used {
		if own := ls.Get(l.Name); own != "" && own != l.Value {
			ls = labels.NewBuilder(ls).Set("resource_"+l.Name, l.Value).Labels()
		}
	}
	pending := r.promoted
	ls.Range(func(own labels.Label) {
		if own.Value == "" {
			return
		}
		for ; len(pending) > 0 && pending[0].Name <= own.Name; pending = pending[1:] {
			if pending[0].Name != own.Name {
				dst = series.AppendLabel(dst, pending[0].Name, pending[0].Value)
			}
		}
		dst = series.AppendLabel(dst, own.Name, own.Value)
	})
	for _, l := range pending {
		dst = series.AppendLabel(dst, l.Name, l.Value)
	}
	return dst
}

// appendTargetInfo encodes the labels of the resource's target_info, which has all of its attributes.
func (r *resourceNames) appendTargetInfo(dst []byte, ls labels.Labels) []byte {
	if len(r.respelled) == 0 {
		return series.AppendLabels(dst, ls)
	}
	b := labels.NewBuilder(ls)
	ls.Range(func(l labels.Label) {
		if name := r.respelled[l.Name]; name != "" && b.Get(name) == "" {
			b.Del(l.Name).Set(name, l.Value)
		}
	})
	return series.AppendLabels(dst, b.Labels())
}

// trimScopes removes the parts of instrumentation scopes that must not become labels. A scope's name and attributes
// tell streams apart, but its version and schema would replace all series at each upgrade of a library.
func trimScopes(md pmetric.Metrics) {
	for _, rm := range md.ResourceMetrics().All() {
		for _, sm := range rm.ScopeMetrics().All() {
			sm.SetSchemaUrl("")
			sm.Scope().SetVersion("")
			// The Collector puts scraped series that have no scope into that of its receiver. Without that name,
			// they stay the series that their exporter has exposed.
			if strings.HasSuffix(sm.Scope().Name(), "/prometheusreceiver") {
				sm.Scope().SetName("")
			}
			if sm.Scope().Name() == "" && sm.Scope().Attributes().Len() > 0 {
				sm.Scope().SetName("unknown") // The converter would ignore the attributes.
			}
		}
	}
}

// keepRelayedScope copies the scope's name that a relayed data point has as an attribute, which the converter would
// overwrite with that of the relay. The prefix is the one that Prometheus uses when a scraped label collides.
func keepRelayedScope(scope pcommon.InstrumentationScope, attributes pcommon.Map) {
	const label = "otel_scope_name"
	if own, ok := attributes.Get(label); ok && scope.Name() != "" && own.AsString() != scope.Name() {
		attributes.PutStr("exported_"+label, own.AsString())
	}
}
