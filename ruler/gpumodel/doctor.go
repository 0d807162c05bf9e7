package ruler

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
)

// serveDoctor responds with a gpu.Diagnosis, whose problems begin with those that the rulers know of.
func (r *Ruler) serveDoctor(w http.ResponseWriter, req *http.Request, tenant string) error {
	ctx := req.Context()
	now := r.opts.Now()
	at, err := cliutil.ParseTime(req.URL.Query().Get("time"), now, now.Truncate(time.Second).UnixMilli())
	if err != nil {
		return invalid("%w", err)
	}
	slot := r.diagnoses.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return err
	}
	model, err := r.doctorModel()
	if err != nil {
		return err
	}
	status := r.clusterStatus(ctx, tenant)
	patient := r.patient(tenant, status)
	patient.OtherTenants = r.opts.OtherTenants(ctx, tenant)
	patient.LostMetrics = r.lostMetrics(ctx, tenant)
	diagnosis, err := model.Diagnose(ctx, r.opts.Query, time.UnixMilli(at), patient)
	if err != nil {
		return err
	}
	diagnosis.Problems = slices.Insert(diagnosis.Problems, 0, r.knownProblems(ctx, tenant, status.Warnings)...)
	return respond(w, diagnosis, nil)
}

// knownProblems converts the rulers' warnings and notes.
// A note is a record in the bucket of steps that were not computed, or of a lagging sender of samples.
func (r *Ruler) knownProblems(ctx context.Context, tenant string, warnings []string) (problems []gpu.Problem) {
	for _, warning := range warnings {
		problems = append(problems, warningProblem(warning))
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	notes, notesErr := r.readNotes(ctx, tenant)
	waiting, err := r.waitingForDeletions(ctx, tenant)
	if err := errors.Join(notesErr, err); err != nil {
		return append(problems, gpu.Problem{Summary: fmt.Sprint("failed to list gaps: ", err), Fix: "Check the bucket."})
	}
	return append(problems, modelProblems(tenant, append(waiting, notes...))...)
}

// warningProblem adds a fix to a ruler's warning.
func warningProblem(warning string) gpu.Problem {
	switch {
	case warning == NoAlertmanager || warning == NoDelivery:
		// Both warnings have the form "problem: remedy".
		summary, fix, _ := strings.Cut(warning, ": ")
		return gpu.Problem{Summary: strings.ToUpper(summary) + ".", Fix: "To have them delivered, " + fix + "."}
	case strings.HasPrefix(warning, notLoaded):
		return gpu.Problem{Summary: warning, Fix: "Correct the file, and check it with varve rules check."}
	case strings.Contains(warning, "the GPU model is incomplete"): // See modelDriver.describe.
		const fix = "Some of the model's results are rejected. If a limit has been reached, raise it, or find what to " +
			"drop with varve usage."
		return gpu.Problem{Summary: warning, Fix: fix}
	}
	return gpu.Problem{Summary: warning, Fix: "If this names no remedy, check that the rulers run, and read their logs."}
}

// modelProblems converts the notes about senders and the GPU model.
func modelProblems(tenant string, notes []note) (problems []gpu.Problem) {
	for _, n := range notes {
		// A note about a sender has no group.
		if n.Group == "" || n.Group == modelID(tenant) {
			problems = append(problems, n.problem())
		}
	}
	return problems
}
