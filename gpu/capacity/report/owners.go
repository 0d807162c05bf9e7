package report

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

var ownerTables = []*Definition{
	{ID: "users", params: ofDividedList, build: users, notes: costNotes, ranksOwners: true},
	{ID: "workloads", params: ofDividedList, build: workloads, notes: costNotes, ranksOwners: true},
}

var isAllocated = tally.InState(tally.AllocatedStates...)

func allocated(r *reader, metric string, seconds tally.Amounts, by []string) gpuTime {
	return timeOf(r, metric, seconds.Where("state", tally.AllocatedStates...), by...)
}

// wasteHasCost reports whether waste can be ranked by money, which needs a price for all of it.
func wasteHasCost(r *reader) bool {
	return chargesOf(r).Used.Where("state", wastedStates...).Cost() > 0
}

// ownerOrder returns the measure by which teams, users and workloads are sorted.
func ownerOrder(used gpuTime) measure {
	states := wastedStates
	byCost := used.r.req.Rows.Sort == "cost"
	if byCost {
		states = tally.ChargedStates
	}
	// The query is empty if there are no prices. The hours then stand in for the cost.
	if cost := used.cost("", "", states...); cost.column.Query != "" && (byCost || wasteHasCost(used.r)) {
		return cost
	}
	return used.hours("", "", states...)
}

// partsOfBills returns a table of what the users or the workloads of teams cost and waste.
func partsOfBills(title string, used gpuTime, more ...measure) *table.Table {
	measures := slices.Concat(ifPriced(used.r, used.cost("cost", "Cost", tally.ChargedStates...)), used.allocation(), more)
	t := newTable(title, used.by, keys(used.groups), measures, ownerOrder(used))
	t.Bill = []string{"team"}
	return t
}

func users(r *reader) *table.Table {
	seconds := r.priced(ledger.WorkloadSeconds, strings.Fields("cluster team user model state"), isAllocated)
	return partsOfBills("Users", timeOf(r, ledger.WorkloadSeconds, seconds, "team", "user"))
}

func workloads(r *reader) *table.Table {
	count, named := leadingWorkloads(r)
	by := append(slices.Clip(tally.ByWorkload), "user", "model", "state")
	seconds := r.priced(ledger.WorkloadSeconds, by, append(named, isAllocated)...)
	used := timeOf(r, ledger.WorkloadSeconds, seconds, tally.ByWorkload...)

	t := tableOfWorkloads(used, readUsage(r, workloadUsage, tally.ByWorkload, named...))
	t = readJobNames(r, r.book.Span(), named...).addColumn(t)
	t = t.With(labelColumns("user")[0], func(row []any) any {
		return used.groups[keyOf(t, row, tally.ByWorkload)].List("user")
	})
	t.TotalRows = count
	return t
}

func tableOfWorkloads(used gpuTime, u usage) *table.Table {
	return partsOfBills("Workloads", used, u.efficiency(used.r, tally.ByWorkload...)...)
}

// maxUnranked is the most workloads that are read for a table that shows fewer.
const maxUnranked = 5000

// leadingWorkloads ranks the workloads if there are many, because a year can have millions. It then returns their
// number, and a matcher for those that can be in the rows up to the end of the page. Otherwise all must be read.
func leadingWorkloads(r *reader) (count int, matchers []string) {
	rows, limit := r.req.Rows, r.req.Limit
	none := timeOf(r, ledger.WorkloadSeconds, nil, tally.ByWorkload...)
	figure := ownerOrder(none).column.Query
	if rows.Sort != "" && !RanksOwners(rows.Sort) {
		empty := tableOfWorkloads(none, usage{metrics: workloadUsage})
		i := empty.Index(rows.Sort)
		if i < 0 {
			if rows.Sort != "name" && rows.Sort != "user" { // Refuse an unknown column before reading everything.
				r.refuse("sort must be the ID of a column of the table workloads, got %q", rows.Sort)
			}
			return 0, nil
		}
		figure = empty.Columns[i].Query
	}
	wantsLargest := figure != "" && !rows.IsAscending && len(rows.Words) == 0
	// A limit of 0 shows all rows. No single query has the figures of a department.
	if !wantsLargest || limit == 0 || limit >= maxUnranked-rows.Offset || r.book.Department != "" {
		return 0, nil
	}
	all := r.book.Total(ledger.WorkloadSeconds, tally.ByWorkload, isAllocated)
	if count = int(r.instant("count("+all+")", r.book.End).Sum()); count <= maxUnranked {
		return count, nil
	}

	// topk breaks ties arbitrarily. So that pages do not overlap, each page runs the same query, and keeps the ties at
	// its end.
	largest := func(expr string) tally.Amounts {
		return r.instant(fmt.Sprintf("topk(%d, %s)", maxUnranked, expr), r.book.End)
	}
	top := largest(figure)
	if end := rows.Offset + limit; len(top) < end { // The other workloads have no series for the figure.
		top = append(top, largest(all)...)
	} else {
		slices.SortFunc(top, func(a, b tally.Amount) int { return cmp.Compare(b.Value, a.Value) })
		least := top[end-1].Value * (1 - 1e-9) // The table adds up in another order, and may round differently.
		top = slices.DeleteFunc(top, func(x tally.Amount) bool { return x.Value < least })
	}
	// This matches the name alone, so it may also read namesakes of the top workloads, as in other clusters.
	return count, []string{tally.IsOneOf("workload", keys(top.Groups("workload")))}
}
