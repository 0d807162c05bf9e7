// Package loop pauses and wakes background loops, and runs the iterations of a loop concurrently.
package loop

import (
	"context"
	"time"
)

// Sleep returns nil after d, or the error of ctx if that is done first.
func Sleep(ctx context.Context, d time.Duration) error { return Wait(ctx, d, nil) }

// Wait is like Sleep, but also returns nil when it receives from wake, which may be nil.
func Wait(ctx context.Context, d time.Duration, wake <-chan struct{}) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
	case <-wake:
	}
	return nil
}

// Receive returns nil when it receives from events, or the error of ctx if that is done first.
func Receive[T any](ctx context.Context, events <-chan T) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-events:
		return nil
	}
}

// Backoff returns how long to wait after a failure: first, doubled for each earlier failure, but at most limit.
func Backoff(first, limit time.Duration, earlierFailures int) time.Duration {
	if first > limit>>earlierFailures { // Doubling first instead could overflow.
		return limit
	}
	return first << earlierFailures
}

// Notify wakes the loop that receives from wake, without blocking. wake must have a buffer of one.
func Notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
