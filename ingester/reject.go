package ingester

import (
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// rejectOrFail rejects the current sample if the head's error is a conflict. Any other error fails the request.
func (a *batchAppender) rejectOrFail(s *head.Sample, err error) error {
	if conflict, ok := errors.AsType[*head.ConflictError](err); ok {
		a.rejectConflict(conflict.Stored, *s)
		return nil
	}
	return series.Errorf(series.KindOf(err), "append %s at %s: %w", a.labels(), series.FormatTime(s.T), err)
}

// refuse passes the limiter's admission verdict on the current sample to the sender.
func (a *batchAppender) refuse(r *refusal) {
	var reason series.Reason
	switch r.Cause {
	case admit.LabelNames:
		reason = series.ReasonTooManyLabels
	case admit.ActiveSeries:
		reason = series.ReasonSeriesLimit
	case admit.FullMemory, admit.HeadSize:
		reason = series.ReasonMemoryFull
		a.head.metrics.memoryRejections.Inc()
		// If refusals keep the head's newest timestamp from advancing, no series becomes idle, so request an eviction.
		stalled := a.head.scheduler.progress.refuse(a.now)
		if stalled || r.Cause == admit.HeadSize {
			a.head.requestEviction()
		}
	}
	if r.Verdict == admit.Retry {
		a.shed("create series", r.explain)
		return
	}
	a.reject(reason, func() string { return r.explain().Error() })
}

// shed refuses the current sample, because the named operation on its series is not possible yet, and asks the sender
// to retry. cause is only called if its result is needed.
func (a *batchAppender) shed(operation string, cause func() error) {
	a.res.Shed++
	a.res.NotStored(a.entryIdx, a.sampleIdx, series.NotRejected)
	if a.res.ShedErr == nil {
		a.res.ShedErr = series.Errorf(series.Unavailable, "%s %s: %w", operation, a.labels(), cause())
	}
}

func (a *batchAppender) rejectOutsideWindow(at int64) {
	a.head.tooOld.add(at, a.now)
	a.reject(series.ReasonTooOld, func() string {
		newest := a.window.reference
		from := "the tenant's newest sample"
		if newest == a.now {
			from = "the current time"
		}
		behind := model.Duration(time.Duration(newest-at) * time.Millisecond)
		return fmt.Sprintf("timestamp %s is %s behind %s, outside the out-of-order time window of %s",
			series.FormatTime(at), behind, from, model.Duration(a.head.cfg.OutOfOrderTimeWindow))
	})
}

func (a *batchAppender) rejectExpired(at int64, rule *retention.Rule) {
	a.head.tooOld.add(at, a.now)
	a.reject(series.ReasonTooOld, func() string {
		return fmt.Sprintf("timestamp %s is past the raw retention of rule %s", series.FormatTime(at), rule.Text)
	})
}

func (a *batchAppender) rejectConflict(stored, sent head.Sample) {
	a.reject(series.ReasonConflict, func() string {
		return fmt.Sprintf("duplicate sample for timestamp %s: stored value %s, new value %s",
			series.FormatTime(sent.T), stored.String(), sent.String())
	})
}

// reject permanently rejects the current sample. message is only called if its text is needed.
func (a *batchAppender) reject(reason series.Reason, message func() string) {
	a.res.NotStored(a.entryIdx, a.sampleIdx, reason)
	a.res.Rejected.Add(reason, 1, func() string { return a.labels().String() + ": " + message() })
}
