package disk

import (
	"context"
	"fmt"
	"time"

	"github.com/varvedb/varve/pkg/loop"
)

// Caches and work directories may share a file system with an ingester's WAL. Their contents can be rebuilt, so they
// stay out of a reserve of free space, and give up what they hold when other files need it.
const (
	// DefaultReserve is twice the free space at which an ingester rejects writes by default, in bytes.
	DefaultReserve = 512 << 20
	// PollInterval is how often caches and work directories check the free space.
	PollInterval = time.Second
)

// Require returns an error unless need bytes are free on dir's file system.
func Require(dir string, need int64) error {
	free, err := Free(dir)
	if err != nil {
		return err
	}
	if free < need {
		return fmt.Errorf("insufficient disk space in %s: %d MiB free, %d MiB required", dir, free>>20, need>>20)
	}
	return nil
}

// Guard runs work, which writes to dir, and cancels it once less than reserve bytes are free. The caller must then
// delete what it has written.
func Guard(ctx context.Context, dir string, reserve int64, work func(context.Context) error) error {
	if err := Require(dir, reserve); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	shortage := make(chan error, 1)
	go func() {
		defer cancel()
		shortage <- awaitShortage(ctx, dir, reserve)
	}()
	err := work(ctx)
	cancel()
	// A shortage explains a failure better than "context canceled", but does not undo a success.
	if cause := <-shortage; cause != nil && err != nil {
		return cause
	}
	return err
}

// awaitShortage polls Require and returns its first error, or nil once ctx is done.
func awaitShortage(ctx context.Context, dir string, reserve int64) error {
	for loop.Sleep(ctx, PollInterval) == nil {
		if err := Require(dir, reserve); err != nil {
			return err
		}
	}
	return nil
}
