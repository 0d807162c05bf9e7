package main

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// bucketTrial finds out whether the bucket works for this process. With one that is refused, as its name or key is
// wrong, a process is not ready, so that whoever has just configured it notices. But where this disk remembers that the
// same bucket once worked, the process is ready whatever the bucket answers now: its samples are kept here, and nobody
// else may have room for them.
type bucketTrial struct {
	v      *varve
	note   string // the file that remembers which bucket worked
	worked bool
	found  atomic.Pointer[trialResult] // nil: nothing yet
}

type trialResult struct{ err error }

// trialEvery is how long a bucket that did not work is left alone, trialTime how long one may take to answer.
const (
	trialEvery = 10 * time.Second
	trialTime  = 15 * time.Second
)

// newBucketTrial returns nil where there is nothing to find out: a folder was looked at when it was opened, and a
// distributor does its work without the bucket.
func newBucketTrial(v *varve) *bucketTrial {
	if v.bucket.LocalDir != "" || v.flags.roles() == gossip.Distributor {
		return nil
	}
	t := &bucketTrial{v: v, note: filepath.Join(v.flags.Storage.Path, "bucket-worked")}
	before, _ := os.ReadFile(t.note) // one that cannot be read is none
	t.worked = string(before) == v.bucket.Location
	return t
}

// run tries the bucket until it works.
func (t *bucketTrial) run(ctx context.Context) {
	if t == nil {
		return
	}
	said := ""
	for {
		err := t.try(ctx)
		if err == nil || ctx.Err() != nil {
			return
		}
		if err.Error() != said {
			said = err.Error()
			t.v.log.Error("the bucket is tried again until it works", "err", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(trialEvery):
		}
	}
}

func (t *bucketTrial) try(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, trialTime)
	defer cancel()
	roles := t.v.flags.roles()
	err := t.v.bucket.Probe(ctx, roles.Has(gossip.Ingester) || roles.Has(gossip.Compactor))
	if err == nil && !t.worked {
		err = disk.WriteFile(t.note, []byte(t.v.bucket.Location))
	}
	t.found.Store(&trialResult{err})
	return err
}

// ready returns why the process is not ready as far as the bucket is concerned.
func (t *bucketTrial) ready() error {
	if t == nil || t.worked {
		return nil
	}
	found := t.found.Load()
	if found == nil {
		return series.Errorf(series.Unavailable, "the bucket %s has not answered yet", t.v.bucket.Location)
	}
	if series.KindOf(found.err) == series.Invalid {
		return found.err
	}
	return nil // it works, or is away, which passes
}
