package gpumodel

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/ruler/quarantine"
)

const (
	// spendRetryDelay is the time between the steps that try to record the same hour.
	spendRetryDelay = 5 * time.Minute
	spendTimeout    = 15 * time.Minute
)

// spendRecorder records the series of a tenant's spend once for each whole hour, beside the steps of its model. Its
// state only saves work: what keeps an hour from being written twice is that the hour has samples.
type spendRecorder struct {
	*Model
	tenant  string
	samples *spending.Recorder

	mu        sync.Mutex
	isRunning bool
	last      spendAttempt
}

// spendAttempt is the outcome of one try to record an hour.
type spendAttempt struct {
	hour, step time.Time
	isDone     bool
	// unwritten is what has failed to be written. Some of it may be stored, so a retry must write the same values.
	unwritten promql.Matrix
	err       error
}

func (m *Model) newSpendRecorder(tenantID string) *spendRecorder {
	// Reports query on goroutines of their own, which the Recover in run does not cover.
	query := func(ctx context.Context, q rules.Query) (result promql.Matrix, _ error) {
		err := m.guard.Recover(ctx, ID(tenantID), quarantine.NoVersion, func(ctx context.Context) (err error) {
			result, err = m.host.QueryBehindModel(ctx, q)
			return err
		})
		return result, err
	}
	samples := spending.NewRecorder(billing.Source{
		Settings: m.opts.Settings, Reload: m.opts.Reload, Query: query,
		EvaluationGaps: m.Gaps, Omissions: m.Omissions, Bucket: m.host.Bucket, Now: m.host.Now,
	})
	return &spendRecorder{Model: m, tenant: tenantID, samples: samples}
}

// isWanted reports whether the tenant has prices or an organization.
func (r *spendRecorder) isWanted() bool {
	return r.opts.Settings != nil && r.opts.Settings().Covers(r.tenant)
}

func (r *spendRecorder) lastError() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.last.err
}

// startIfDue starts to record the last whole hour before a step. recordErr is the step's failure to record the model.
func (r *spendRecorder) startIfDue(ctx context.Context, step live.Step, recordErr error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.isWanted() {
		r.last = spendAttempt{}
		return
	}
	// Until a later step reports the gap, nothing would tell that the ledger lacks a failed step.
	hasFailed := func(s *rules.State) bool { return !s.Rule.Alerting && rules.Retryable(s.Err) }
	lacksStep := (recordErr != nil && !isRejection(recordErr)) || slices.ContainsFunc(step.Evaluator.States, hasFailed)
	if lacksStep || r.isRunning || ctx.Err() != nil {
		return
	}

	attempt := spendAttempt{step: time.UnixMilli(step.Start)}
	attempt.hour = r.opts.Settings().HourOf(attempt.step)
	if attempt.hour.Equal(r.last.hour) {
		if r.last.isDone || attempt.step.Sub(r.last.step) < spendRetryDelay {
			return
		}
		attempt.unwritten = r.last.unwritten
	}
	r.isRunning = true
	step.Go(func() { r.run(ctx, attempt) })
}

// run makes an attempt, and publishes its outcome.
func (r *spendRecorder) run(stepCtx context.Context, attempt spendAttempt) {
	// The values of stepCtx would give these queries the slots and the memory that are reserved for the model.
	ctx, cancel := context.WithTimeout(tenant.NewContext(context.Background(), r.tenant), spendTimeout)
	defer cancel()
	defer context.AfterFunc(stepCtx, cancel)()

	record := func(ctx context.Context) error { return r.record(ctx, &attempt) }
	err := r.guard.Recover(ctx, ID(r.tenant), quarantine.NoVersion, record)
	r.host.Fail(stepCtx, "spending", "failed to record the series of spend", err, "tenant", r.tenant)
	if stepCtx.Err() == nil { // Otherwise the model has been redefined or stopped.
		attempt.err = err
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.isRunning = false
	r.last = attempt
}

func (r *spendRecorder) record(ctx context.Context, attempt *spendAttempt) error {
	release, err := r.spendReads.Acquire(ctx)
	if err != nil {
		return err
	}
	defer release()

	var othersErr error
	if attempt.unwritten == nil {
		isRecorded, err := r.samples.HasSamples(ctx, attempt.hour)
		if err != nil || isRecorded {
			attempt.isDone = err == nil
			return err
		}
		accounts, err := r.samples.AccountSamples(ctx, attempt.hour)
		if err != nil {
			return err
		}
		// Budgets alert on the accounts, so no other failure may hold them up. The next hour makes up for a missing bill.
		costs, costsErr := r.samples.TokenSamples(ctx, attempt.hour)
		bills, billsErr := r.samples.BillSamples(ctx, attempt.hour)
		attempt.unwritten, othersErr = slices.Concat(accounts, costs, bills), errors.Join(costsErr, billsErr)
	}
	if len(attempt.unwritten) > 0 {
		if err := r.host.WriteResults(ctx, attempt.unwritten); err != nil {
			return errors.Join(err, othersErr)
		}
	}
	attempt.unwritten, attempt.isDone = nil, true
	return othersErr
}
