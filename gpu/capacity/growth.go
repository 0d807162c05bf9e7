package capacity

import (
	"context"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/series"
)

const growthTable = "growth"

// reportOfGrowth returns a report that has only the workloads of a team or a department that grew most.
func (h *Handler) reportOfGrowth(ctx context.Context, req Request) (*Report, error) {
	teams := []string{req.Team}
	switch {
	case req.department == noDepartment:
		return nil, series.Errorf(series.Invalid, "the table growth needs a team or a department other than none")
	case req.department != "":
		teams = req.DepartmentsAt(req.End.Add(-time.Nanosecond))[req.department]
	case req.Team == "":
		return nil, series.Errorf(series.Invalid, "the table growth needs a team or a department")
	}
	if err := req.checkDepartment(); err != nil {
		return nil, err
	}
	growths, warnings, err := spending.ReadGrowth(ctx, h.opts.Query, req.Book, teams)
	if err != nil {
		return nil, err
	}
	if len(growths) == 0 {
		if err := req.CheckNames(ctx, h.opts.Query); err != nil {
			return nil, err
		}
	}

	byKey := map[string]spending.Growth{}
	var rows, workloads []string
	for _, g := range growths {
		key := strings.Join([]string{g.Cluster, g.Team, g.Workload}, tally.KeySeparator)
		byKey[key] = g
		rows = append(rows, key)
		workloads = append(workloads, g.Workload)
	}
	column := func(id, title, unit string, value func(spending.Growth) float64) measure {
		return measure{Column{ID: id, Title: title, Unit: unit}, func(key string) float64 { return value(byKey[key]) }}
	}
	measures := append([]measure{
		column("before", "Before", unitHours, func(g spending.Growth) float64 { return g.Before }),
		column("after", "After", unitHours, func(g spending.Growth) float64 { return g.After }),
		column("growth", "Growth", unitHours, func(g spending.Growth) float64 { return g.After - g.Before }),
	}, req.ifPriced(
		column("growthCost", "Cost of growth", unitCurrency, func(g spending.Growth) float64 { return g.Cost }),
	)...)
	t := tableInOrder(growthTable, "Workloads that grew most", byWorkload, rows, measures)
	t.Note = "The last two weeks are compared with the two before them, at the current prices."
	t.TotalRows, t.IsEstimate = len(t.Rows), req.IsEstimate

	req.Start = req.End.Add(-2 * spending.GrowthWindow)
	names, err := readJobNames(ctx, h.opts.Query, req.Scope, workloads)
	if err != nil {
		return nil, err
	}
	report := req.emptyReport(req.Span(), req.End, append(req.DescribeEstimate(), warnings...))
	report.ProvisionalFrom = req.FirstProvisional(req.Start, req.End)
	report.Tables = []*Table{names.addColumn(t)}
	return report, nil
}
