package distributor

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"
)

// checkResources returns a warning if the data points of two different resources in md end up in one series, or else
// "". For example, that happens to two processes that differ only in process.pid, unless that attribute is promoted.
//
// The points are not rejected, because both resources may describe one sender, before and after a restart.
func checkResources(md pmetric.Metrics, isPromoted func(attribute string) bool) (warning string) {
	identifying := []string{"service.name", "service.namespace", "service.instance.id"} // They become job and instance.
	isLabeled := func(name string) bool { return slices.Contains(identifying, name) || isPromoted(name) }

	byLabels := map[uint64][]hashedResource{}
	for _, rm := range md.ResourceMetrics().All() {
		attributes := rm.Resource().Attributes()
		key := hashAttributes(attributes, isLabeled)
		byLabels[key] = append(byLabels[key], hashedResource{rm, hashAttributes(attributes, anyName)})
	}
	for _, sameLabels := range byLabels {
		// Usually, each resource has its own labels, and no data point needs to be looked at.
		isOther := func(r hashedResource) bool { return r.hash != sameLabels[0].hash }
		if !slices.ContainsFunc(sameLabels, isOther) {
			continue
		}
		if warning := findSharedSeries(sameLabels); warning != "" {
			return warning
		}
	}
	return ""
}

type hashedResource struct {
	pmetric.ResourceMetrics
	hash uint64 // Of all attributes. A batch can repeat a resource.
}

// findSharedSeries is checkResources for resources that get the same labels.
func findSharedSeries(resources []hashedResource) (warning string) {
	type seriesKey struct{ scope, metric, attributes uint64 } // Hashes.
	writers := map[seriesKey]*hashedResource{}
	for i := range resources {
		r := &resources[i]
		for _, sm := range r.ScopeMetrics().All() {
			scope := xxhash.Sum64String(sm.Scope().Name()) + hashAttributes(sm.Scope().Attributes(), anyName)
			for _, m := range sm.Metrics().All() {
				metric := xxhash.Sum64String(m.Name())
				for _, p := range pointsOf(m) {
					key := seriesKey{scope, metric, hashAttributes(p.Attributes(), anyName)}
					if other, ok := writers[key]; ok && other.hash != r.hash {
						return sharedSeriesWarning(m.Name(), other.Resource(), r.Resource())
					}
					writers[key] = r
				}
			}
		}
	}
	return ""
}

func sharedSeriesWarning(metric string, a, b pcommon.Resource) string {
	inA, inB := a.Attributes().AsRaw(), b.Attributes().AsRaw()
	differing := maps.Clone(inA)
	maps.Copy(differing, inB)
	maps.DeleteFunc(differing, func(name string, _ any) bool { return reflect.DeepEqual(inA[name], inB[name]) })
	names := strings.Join(slices.Sorted(maps.Keys(differing)), ", ")
	return fmt.Sprintf("metric %.200q: resources that differ in %.200q are stored as one series; "+
		"promote an attribute that tells them apart, as in --otlp.promote-resource-attributes=default,NAME", metric, names)
}

// hashAttributes returns a hash of the attributes whose names satisfy include, regardless of their order.
func hashAttributes(attributes pcommon.Map, include func(name string) bool) (hash uint64) {
	for name, value := range attributes.All() {
		if include(name) {
			hash += xxhash.Sum64String(name + "\xff" + value.AsString())
		}
	}
	return hash
}

func anyName(string) bool { return true }

func pointsOf(m pmetric.Metric) (points []point) {
	removePoints(m, func(p point) (remove bool) {
		points = append(points, p)
		return false
	})
	return points
}
