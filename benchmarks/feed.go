package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// feed continues a load in several stores. Whereas a stream sends whole rounds, it sends each node's scrape when its
// time has come, as Prometheus does.
type feed struct {
	sender *sender
	stores []*store
	next   [][]int   // the next round, by HA replica and node
	end    time.Time // up to which the first replica's scrapes have been sent
}

func newFeed(l *load, stores []*store, round int) *feed {
	f := &feed{sender: &sender{load: l, enc: remotewrite.NewEncoder(remotewrite.Protocol1)}, stores: stores}
	for range l.replicas {
		f.next = append(f.next, slices.Repeat([]int{round}, l.nodes))
	}
	return f
}

// sendUntil sends the scrapes of the first HA replica up to end, and those of the second up to lag before it.
func (f *feed) sendUntil(ctx context.Context, end time.Time, lag time.Duration) error {
	if end.After(f.end) {
		f.end = end
	}
	if err := f.sendReplica(ctx, 0, end); err != nil {
		return err
	}
	return f.sendReplica(ctx, 1, end.Add(-lag))
}

func (f *feed) sendReplica(ctx context.Context, replica int, end time.Time) error {
	next := f.next[replica]
	for {
		var due []int
		for node, round := range next {
			if f.sender.scrapeTime(node, replica, round) <= end.UnixMilli() {
				due = append(due, node)
			}
		}
		if len(due) == 0 {
			return nil
		}
		for nodes := range slices.Chunk(due, f.sender.nodesPerRequest()) {
			f.sender.enc.Reset()
			for _, node := range nodes {
				f.sender.encodeScrapes(node, replica, oneRound(next[node]))
				next[node]++
			}
			req := f.sender.enc.Snappy()
			for _, s := range f.stores {
				if _, err := s.write(ctx, req); err != nil {
					return fmt.Errorf("%s: %w", s.name, err)
				}
			}
		}
	}
}
