package cluster

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester/rpc"
	"github.com/varvedb/varve/pkg/series"
)

// loggingIngester adapts a rpc.WriteClient to replicate.Ingester and logs write failures, which would otherwise be
// visible only to clients, if at all.
type loggingIngester struct {
	client     *rpc.WriteClient
	name       string
	log        *slog.Logger
	lastLogged atomic.Int64 // Time of the last logged failure (Unix ms); 0 while healthy.
}

// NewCall implements replicate.Ingester.
func (w *loggingIngester) NewCall(tenant string, b *series.Batch, resend []int) replicate.Call {
	return loggingCall{w.client.NewCall(tenant, b, resend), w}
}

type loggingCall struct {
	replicate.Call
	w *loggingIngester
}

// Do implements replicate.Call.
func (c loggingCall) Do(ctx context.Context) error {
	err := c.Call.Do(ctx)
	c.w.observe(err, time.Now())
	return err
}

const failureLogInterval = time.Minute

// observe logs at most one failure per failureLogInterval, and the first success after a failure.
func (w *loggingIngester) observe(err error, now time.Time) {
	lastLogged := w.lastLogged.Load()
	switch {
	case err == nil || series.KindOf(err) == series.Invalid: // A validation error is not the ingester's fault.
		if lastLogged != 0 && w.lastLogged.CompareAndSwap(lastLogged, 0) {
			w.log.Info("ingester is accepting writes again", "member", w.name)
		}
	case now.Sub(time.UnixMilli(lastLogged)) < failureLogInterval:
	case w.lastLogged.CompareAndSwap(lastLogged, now.UnixMilli()):
		w.log.Warn("failed to write to ingester", "member", w.name, "err", err)
	}
}
