package querier_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// exporter describes what a node sends in [from, to), in ms after midnight.
type exporter struct {
	from, to int64
	metric   string
	labels   []string // Names and values.
}

// appendTo scrapes a minute before each step of a panel, and exactly at it.
func (e exporter) appendTo(t *testing.T, app storage.AppenderV2, node int) {
	for _, metric := range []string{e.metric, unaliased} {
		ls := labelSet(append([]string{"__name__", metric, "UUID", fmt.Sprint(node)}, e.labels...)...)
		for step := 2 * hour; step < threeDays; step += 2 * hour {
			for _, at := range []int64{step - minute, step} {
				if e.from <= at && at < e.to {
					mustAppend(t, app, ls, midnight+at, float64(int64(node)+at/minute%7))
				}
			}
		}
	}
}

// Seven nodes keep the old exporter, and the cases differ in node n0.
// Projections cannot merge stored series. A day on which the query sees two of them as one is therefore not projected,
// and neither is a step at midnight across which that happens, or at which the stored metric names change. Series that
// differ in the name of the label are one only to a query that names it.
func TestProjectionsOfMixedExporters(t *testing.T) {
	oldName := []string{"Hostname", "n0"}
	newName := []string{"hostname", "n0"}
	bothNames := []string{"Hostname", "n0", "hostname", "n0"}
	upgrade := func(at int64, metric string, labels []string) []exporter {
		return []exporter{{0, at, util, oldName}, {at, threeDays, metric, labels}}
	}
	const last = threeDays - 2*hour
	all := []string{projectedRead(2*hour, last)}
	butMidnight := []string{projectedRead(2*hour, day-2*hour), projectedRead(day+2*hour, last)}
	// A step at midnight needs the projections of both adjacent days, so the second day takes both its midnights along.
	butSecondDay := []string{projectedRead(2*hour, day-2*hour), projectedRead(2*day+2*hour, last)}
	otherNodes := blocktest.Write(t, func(app storage.AppenderV2) {
		for node := 1; node < 8; node++ {
			exporter{0, threeDays, util, []string{"Hostname", fmt.Sprint("n", node)}}.appendTo(t, app, node)
		}
	})
	for _, c := range []struct {
		name           string
		node           []exporter
		unnamed, named []string // What is read from projections, by whether the query names the label.
	}{
		{"new label", upgrade(0, util, newName), all, all},
		{"both labels", upgrade(0, util, bothNames), all, all},
		{"two different labels", upgrade(0, util, []string{"Hostname", "pod", "hostname", "n0"}), all, all},
		{"new metric and label", upgrade(0, utilRatio, newName), all, all},
		{"new metric", upgrade(0, utilRatio, oldName), all, all},
		{"label renamed at midnight", upgrade(day, util, newName), all, butMidnight},
		{"second label added at midnight", upgrade(day, util, bothNames), all, butMidnight},
		{"label renamed at noon", upgrade(36*hour, util, newName), all, butSecondDay},
		// The pod label keeps the old and the new series distinct, so there is nothing to merge.
		{"label renamed with a new pod", upgrade(36*hour, util, []string{"hostname", "n0", "pod", "p"}), all, all},
		{"metric renamed at noon", upgrade(36*hour, utilRatio, oldName), butSecondDay, butSecondDay},
		// Unless the query names the label, the series are distinct. But the first day lacks utilRatio and the second has
		// it, so the stored metric names change at the midnight between them.
		{"both renamed at noon", upgrade(36*hour, utilRatio, newName), butMidnight, butSecondDay},
		{
			// n9 gives every day both metric names, so only the series of n0 rules out the step at midnight.
			"metric renamed at midnight in a mixed fleet",
			append(upgrade(day, utilRatio, oldName), exporter{0, threeDays, utilRatio, []string{"hostname", "n9"}}),
			butMidnight, butMidnight,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			s := &projectedServer{lifecycle: newLifecycle(t)}
			s.Upload(func(app storage.AppenderV2) {
				for _, e := range c.node {
					e.appendTo(t, app, 0)
				}
			})
			s.UploadDir(otherNodes)
			s.settle()
			for _, template := range []string{
				`sum(UTIL)`, `sum without (UUID) (UTIL)`, `sum(UTIL + TOTAL)`, `topk(3, UTIL)`, `max by (UUID) (RATIO)`,
				`sum by (HOST) (UTIL)`, `sum by (HOST, hostname) (RATIO)`, `sum without (HOST) (UTIL)`,
				`topk(9, UTIL{HOST!="n1"})`, `sum(UTIL{HOST=~"n[012]"} + TOTAL)`, `sum(UTIL * on (HOST, pod) TOTAL)`,
				`sum by (node) (label_replace(UTIL, "node", "$1", "HOST", "(.*)"))`,
			} {
				reads := c.unnamed
				hosts := []string{"Hostname"}
				if strings.Contains(template, "HOST") {
					reads = c.named
					hosts = append(hosts, "hostname")
				}
				for _, host := range hosts {
					expand := strings.NewReplacer("HOST", host, "UTIL", util, "RATIO", utilRatio, "TOTAL", unaliased)
					query := expand.Replace(template)
					// The reference result comes from raw samples, and so do the steps that are not projected.
					streamed := s.panel("/api/v1/query_range", query, "max_source_resolution", "0s").Body
					projected := s.panel("/api/v1/query_range", query, "max_source_resolution", "5m").Body
					require.JSONEq(t, streamed, projected, query)
					analyzed := s.explainPanel(query, "analyze", "true", "max_source_resolution", "5m")
					for _, read := range reads {
						require.Contains(t, analyzed, read, query)
					}
				}
			}
		})
	}
}
