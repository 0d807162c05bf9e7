package capacity

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
)

// The workload of a Slurm job is only a number, which is unique within its cluster. Its run has its name.

var byJob = []string{"cluster", "workload"}

// jobNames has the amounts with the label job_name, by their keys for byJob.
type jobNames map[string]tally.Amounts

func jobNamesQuery(s *tally.Scope, matchers ...string) string {
	by := append(slices.Clip(byJob), "job_name")
	return s.Peak(run.MetricInfo, by, append(slices.Clip(matchers), `job_name!=""`)...)
}

// readJobNames returns the names that some workloads have in a scope.
func readJobNames(ctx context.Context, query rules.QueryFunc, s tally.Scope, workloads []string) (jobNames, error) {
	var found tally.Amounts
	rd := tally.NewReader(ctx, query)
	for chunk := range slices.Chunk(workloads, namesPerQuery) {
		rd.StartInstant(&found, jobNamesQuery(&s, tally.IsOneOf("workload", chunk)), s.End)
	}
	_, err := rd.Wait() // Ignore the warnings: the queries that found the workloads have had the same ones.
	return found.Groups(byJob...), err
}

// readOtherJobNames sets d.otherJobNames, once the rest of d has been read.
func (r *Request) readOtherJobNames(ctx context.Context, query rules.QueryFunc, d *data) (err error) {
	var listed tally.Amounts
	if r.shows(oversizedTable) {
		listed = append(listed, d.candidates.steps...)
	}
	if r.shows(tokensTable) {
		listed = append(listed, d.tokens.tokens...)
	}
	scope := r.Scope
	if r.shows("failures") {
		for _, f := range d.nodeFailures {
			listed = append(listed, f.workloads()...)
		}
		scope.Start = r.spanOfFailures(d.nodeFailures).Start // A failure may have ended a job before the range.
	}
	workloads := listed.Groups("workload")
	delete(workloads, "")
	d.otherJobNames, err = readJobNames(ctx, query, scope, keys(workloads))
	return err
}

// addColumn appends the column name to a table that has one workload in each row.
func (names jobNames) addColumn(t *Table) *Table {
	for k, row := range t.Rows {
		t.Rows[k] = append(row, names[t.keyOf(row, byJob)].List("job_name"))
	}
	t.Columns = append(t.Columns, Column{ID: "name", Title: "Name"})
	return t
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
