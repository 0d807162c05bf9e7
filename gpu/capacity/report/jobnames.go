package report

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/run"
)

// The workload of a Slurm job is only a number, which is unique within its cluster. Its run has its name.

var byJob = []string{"cluster", "namespace", "workload"}

// jobNames has the amounts with the label job_name, by their keys for byJob.
type jobNames map[string]tally.Amounts

// readJobNames returns the names that workloads have in a span.
func readJobNames(r *reader, of tally.Span, matchers ...string) jobNames {
	return r.inParts(of, func(s *tally.Scope) string {
		by := append(slices.Clip(byJob), "job_name")
		return s.Peak(run.MetricInfo, by, append(slices.Clip(matchers), `job_name!=""`)...)
	}).Groups(byJob...)
}

// jobNamesOf is like readJobNames for only some workloads.
func jobNamesOf(r *reader, of tally.Span, workloads []string) jobNames {
	names := jobNames{}
	workloads = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(workloads))), func(w string) bool {
		return w == ""
	})
	for chunk := range slices.Chunk(workloads, tally.NamesPerQuery) {
		maps.Copy(names, readJobNames(r, of, tally.IsOneOf("workload", chunk)))
	}
	return names
}

// withJobNames appends the column name to a table that has one workload in each row.
func withJobNames(r *reader, of tally.Span, t *table.Table) *table.Table {
	var workloads []string
	for _, row := range t.Rows {
		workloads = append(workloads, t.Texts(row, []string{"workload"})...)
	}
	return jobNamesOf(r, of, workloads).addColumn(t)
}

func (names jobNames) addColumn(t *table.Table) *table.Table {
	return t.With(labelColumns("name")[0], func(row []any) any { return names[keyOf(t, row, byJob)].List("job_name") })
}

// list returns the workloads of some amounts as people read them, as in "protein-finetune (48230), serve". jobName in
// web/src/lib/runs.ts prints a single one the same way.
func (names jobNames) list(amounts tally.Amounts) string {
	var texts []string
	groups := amounts.Groups(byJob...)
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		workload := groups[key][0].Get("workload")
		if name := names[key].List("job_name"); name != "" {
			texts = append(texts, fmt.Sprintf("%s (%s)", name, workload))
		} else if workload != "" {
			texts = append(texts, workload)
		}
	}
	return strings.Join(texts, ", ")
}
