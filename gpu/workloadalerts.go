package gpu

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// metricWorkloadAlerts is 1 for each firing hardware alert and each workload that holds the hardware. The start of the
// alert would be a more useful value, but can precede the workload. Like ALERTS, the metric is recorded only live and
// never recomputed, so its name lacks the model's prefix.
const metricWorkloadAlerts = "ALERTS_FOR_WORKLOAD"

// sharedAlertLabels are the labels of an alert that a team may see. web/src/lib/model.ts has the same list.
var sharedAlertLabels = []string{
	"alertname", "severity", "cluster", "rack", "node", "gpu", "uuid", "xid", "device", "port", "kind", "cdu", "loop",
}

// hardwareLabels name the subject of an alert, the most specific first.
var hardwareLabels = []string{"uuid", "node", "rack"}

// WorkloadAlerts records which workloads the hardware alerts affect, for credentials that are restricted to a team. The
// alerts themselves cannot have the team's labels, because they would fire again whenever a GPU changes hands.
// It is not safe for concurrent use.
type WorkloadAlerts struct {
	// Names of the alerts to record. All are built in: a tenant's own alert could be about any team.
	shared map[string]bool
	out    *output.Writer
}

// NewWorkloadAlerts returns a recorder for one tenant.
func (m *Model) NewWorkloadAlerts() *WorkloadAlerts {
	shared := map[string]bool{}
	for _, r := range m.builtin {
		shared[r.Name] = r.Alerting
	}
	delete(shared, "GPUApplicationError") // It is about a job that has failed, which may be another team's.
	return &WorkloadAlerts{shared: shared, out: output.New()}
}

// Record writes one step, given the states of the model's rules after it. It runs no query unless an alert fires.
func (w *WorkloadAlerts) Record(
	ctx context.Context, query rules.QueryFunc, step rules.Steps, states []*rules.State, write output.WriteFunc,
) error {
	var found [][]string
	for label, alerts := range w.firing(states) {
		holders, err := readHolders(ctx, query, step, label, slices.Sorted(maps.Keys(alerts)))
		if err != nil {
			return err
		}
		for _, workload := range holders {
			for _, alert := range alerts[workload.Get(label)] {
				if alert.Get("cluster") == workload.Get("cluster") {
					found = append(found, workloadAlertLabels(alert, workload))
				}
			}
		}
	}
	w.out.Steps = step
	w.out.Time = step.Start
	for _, pairs := range found {
		w.out.MaxTotal(metricWorkloadAlerts, 1, pairs...) // Duplicate label sets yield a single 1.
	}
	return w.out.Flush(ctx, write)
}

// firing returns the firing hardware alerts by the name, and then the value, of their most specific hardware label.
func (w *WorkloadAlerts) firing(states []*rules.State) map[string]map[string][]labels.Labels {
	alerts := map[string]map[string][]labels.Labels{}
	for _, s := range states {
		if !w.shared[s.Rule.Name] {
			continue
		}
		for _, a := range s.Alerts {
			i := slices.IndexFunc(hardwareLabels, a.Labels.Has)
			hasOwner := a.Labels.Has("workload") || a.Labels.Has("namespace")
			if i < 0 || hasOwner || a.State() != "firing" {
				continue
			}
			label := hardwareLabels[i]
			if alerts[label] == nil {
				alerts[label] = map[string][]labels.Labels{}
			}
			name := a.Labels.Get(label)
			alerts[label][name] = append(alerts[label][name], a.Labels)
		}
	}
	return alerts
}

// readHolders returns the workloads that hold the GPUs, nodes or racks whose value of label is in names. Each result
// keeps that label, but none of the ledger's other hardware and state labels.
func readHolders(
	ctx context.Context, query rules.QueryFunc, step rules.Steps, label string, names []string,
) (holders []labels.Labels, _ error) {
	const namesPerQuery = 256 // The size of a query is limited.
	dropped := []string{"rack", "node", "gpu", "uuid", "model", "state", "ownership", "failed_node", "failure"}
	dropped = slices.DeleteFunc(dropped, func(name string) bool { return name == label })
	for batch := range slices.Chunk(names, namesPerQuery) {
		expr := fmt.Sprintf(`group without (%s) (%s{workload!="", %s=~%q})`,
			strings.Join(dropped, ", "), ledger.GPUSeconds, label, series.AnyOf(batch))
		// With the usual lookback, a former holder whose series has ended without a stale marker would match too.
		m, err := readExactly(ctx, query, expr, step)
		if err != nil {
			return nil, err
		}
		for _, s := range m {
			holders = append(holders, s.Metric)
		}
	}
	return holders, nil
}

func workloadAlertLabels(alert, workload labels.Labels) []string {
	pairs := []string{"alertstate", "firing"}
	for _, name := range sharedAlertLabels {
		pairs = append(pairs, name, alert.Get(name))
	}
	workload.Range(func(l labels.Label) { pairs = append(pairs, l.Name, l.Value) })
	return pairs
}
