package gpumodel

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
)

// sendersTimeout keeps the checks of senders from holding up the Status page, or the next step of the GPU model.
const sendersTimeout = 10 * time.Second

// SenderProblems returns those of the doctor's findings that come from how a tenant's senders label their series. They
// are cheap enough to look for in a fleet of any size. After an error, the result is valid but may be incomplete.
func (m *Model) SenderProblems(ctx context.Context, tenant string, survey Survey) ([]gpu.Problem, error) {
	ctx, cancel := context.WithTimeout(ctx, sendersTimeout)
	defer cancel()
	slot := m.senderChecks.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return nil, err
	}
	builtIn, err := m.builtIn()
	if err != nil {
		return nil, err
	}
	now := m.host.Now()
	sources, _ := survey(ctx, tenant)
	return builtIn.CheckSenders(ctx, m.host.Query, now, m.patient(tenant, sources))
}

// pairWatch looks for HA pairs that are not deduplicated, after each step of a tenant's GPU model.
type pairWatch struct {
	replicaLabels []string
	log           *slog.Logger

	pairs []gpu.UnmergedPair // Of the last check that has succeeded.
	err   error              // Of the last check. It does not fail the step.
}

// check updates w.pairs, and logs those that are new.
func (w *pairWatch) check(ctx context.Context, spec *gpu.Spec, query rules.QueryFunc, at time.Time) {
	checkCtx, cancel := context.WithTimeout(ctx, sendersTimeout)
	defer cancel()
	pairs, err := spec.UnmergedPairs(checkCtx, query, at, w.replicaLabels)
	if ctx.Err() != nil { // The model has been redefined or stopped.
		return
	}
	if w.err = err; err != nil {
		return
	}
	for _, p := range pairs {
		if !slices.ContainsFunc(w.pairs, func(known gpu.UnmergedPair) bool { return known.Labels == p.Labels }) {
			problem := p.Problem()
			w.log.Warn("HA pair is not deduplicated", "problem", problem.Summary, "fix", problem.Fix)
		}
	}
	w.pairs = pairs
}
