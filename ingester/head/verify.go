package head

import (
	"context"
	"slices"
)

// Open does not read all chunk files, which would take minutes on a cold disk. That serves nothing unverified, because
// a view verifies each page that it reads. Verify finds the damage that no read meets.

// Verify reads the chunk files that Open has found, unless that has been done. If one is damaged, it sets
// Stats.NeedsRepair, so that the next checkpoint reports the loss. Appends, reads and checkpoints continue meanwhile.
// It fails only if ctx is done.
func (h *Head) Verify(ctx context.Context) error {
	if err := h.cutMu.Acquire(ctx, 1); err != nil {
		return err
	}
	defer h.cutMu.Release(1)
	return h.verify(ctx)
}

// verify is Verify for a caller that holds cutMu, which keeps the files mapped.
func (h *Head) verify(ctx context.Context) error {
	h.mu.Lock()
	files := h.unverified
	h.mu.Unlock()
	damaged := false
	for _, f := range files {
		endsSearch := func(p page) bool { return ctx.Err() != nil || f.isDamaged(p) }
		damaged = damaged || slices.ContainsFunc(f.pages, endsSearch)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.unverified = nil
	h.suspect = h.suspect || damaged
	return nil
}

// checkFileEnds reads the last page of each chunk file. That costs little, and finds the files that are missing or
// truncated before queries would fail on them.
func (h *Head) checkFileEnds() error {
	for _, f := range h.files {
		if n := len(f.pages); n > 0 && f.isDamaged(f.pages[n-1]) {
			return h.corruptPage(f, f.pages[n-1])
		}
	}
	return nil
}

// withRepair runs a step of Open. If the step fails on a damaged page, it drops all such pages and repeats the step.
func (h *Head) withRepair(ctx context.Context, step func() error) error {
	if err := step(); err == nil || !h.suspect {
		return err
	}
	if err := h.dropDamagedPages(ctx); err != nil {
		return err
	}
	return step()
}
