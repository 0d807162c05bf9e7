package main

import (
	"context"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// On an operator's word queries do without what an ingester had that is gone, or has lost its disk. And one whose machine lost power has lost what was not on the disk yet, which it cannot know. Of some samples there may be one copy left
// then, which two of three would miss. So the registry keeps a note of that, beside the entries of ingesters, and
// while there is one queries ask all. Others answer it as any loss.

// scarce is what such a note is called.
func scarce(name string) string { return name + " (copies are scarce)" }

// apart returns the entries of ingesters, and the notes.
func apart(entries []registry.Entry) (ingesters, notes []registry.Entry) {
	for _, e := range entries {
		if e.Scarce {
			notes = append(notes, e)
		} else {
			ingesters = append(ingesters, e)
		}
	}
	return ingesters, notes
}

// noteScarce writes down that an ingester's copies of these slots are missing from now on.
func (f *flags) noteScarce(ctx context.Context, bkt objstore.Bucket, name string, of slots.Set) error {
	if f.ReplicationFactor < 2 || of.Empty() {
		return nil // there are no others
	}
	now := f.now()
	e := registry.Entry{Name: scarce(name), Cluster: f.bucketOwner(), Held: of, Written: now, Scarce: true}
	return new(registry.Writer).Write(ctx, bkt, e, now)
}

// noticePowerLoss notes that copies are scarce if the machine was started anew while this ingester was at work, and gives queriers time to read that. What cannot be noted now, as the bucket is away, is when it is called again.
func (o *ownEntry) noticePowerLoss(ctx context.Context) {
	lost, err := o.mark.powerLost()
	if err == nil && lost {
		o.log.Warn("the machine was started anew while this ingester was at work: what was not on its disk yet is with the others only")
		bounded, cancel := context.WithTimeout(ctx, 10*time.Second)
		err = o.flags.noteScarce(bounded, o.bucket, o.flags.Node.Name, o.ingester.Announced())
		cancel()
		if err == nil {
			err = sleep(ctx, o.flags.readWithin())
		}
	}
	if err == nil {
		err = o.mark.set()
	}
	if err != nil && ctx.Err() == nil {
		o.log.Warn("that copies are scarce is to be noted in the registry yet", "err", err)
	}
}
