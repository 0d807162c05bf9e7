package quorum

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/slots"
)

// AddVersions adds the versions of the tenant's samples on the ingesters to dst. They reflect every acknowledged write.
// See package [versions].
//
// It fails unless the reachable ingesters form a read quorum and all of them respond promptly. Responses from a mere
// quorum would not do: a sample on its way to a second replica may already be counted by one ingester, while the read
// that follows goes to the other two.
func (s *Store) AddVersions(ctx context.Context, tenant string, dst versions.Hours) error {
	mint, maxt := dst.Bounds()
	r, err := s.newRead(ctx, slots.All(), mint, maxt)
	if err != nil {
		return err
	}
	if err := r.checkQuorum(); err != nil {
		return err
	}
	var (
		group errgroup.Group
		mu    sync.Mutex // guards dst
	)
	for _, i := range r.queried {
		group.Go(func() error {
			own := versions.Hours{First: dst.First, Values: make([]uint64, len(dst.Values))}
			if err := s.fetchVersions(ctx, &r.view.Members[i], tenant, own); err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			for k, v := range own.Values {
				dst.Values[k] += v
			}
			return nil
		})
	}
	return group.Wait()
}

func (s *Store) fetchVersions(ctx context.Context, m *Member, tenant string, dst versions.Hours) error {
	timeout := s.cfg.hedgeDelay()
	if m.Suspect || s.timeouts.isSlow(m.Name) {
		timeout = s.timeouts.short()
	}
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errTimeout)
	defer cancel()
	if err := m.Ingester.AddVersions(ctx, tenant, dst); err != nil {
		if errors.Is(context.Cause(ctx), errTimeout) {
			s.timeouts.markSlow(m.Name) // Spare the read that follows from waiting for it again.
		}
		return fmt.Errorf("get versions from %s: %w", m.Name, err)
	}
	return nil
}
