package importer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"sync"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/bucket"
	tell "github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// shelf has the blocks that are open, for several days at one time. Those of a folder are read in place, others are
// copied to this machine.
type shelf struct {
	source *bucket.Opened
	dir    string // for copies; it is there
	labels map[string]string
	show   func(what string)

	mu     sync.Mutex // guards blocks, and days of each
	blocks map[ulid.ULID]*place
}

// place is that of a block.
type place struct {
	days int // that still need it

	mu     sync.Mutex // held while the block is opened
	opened *opened    // nil: not yet
}

type opened struct {
	part
	block *tsdb.Block // nil: it has nothing
	dir   string      // of a copy; empty if there is none
}

// expect makes room for the blocks of some days, none of which is at work, and closes all others.
func (s *shelf) expect(all []day) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.blocks {
		p.days = 0
	}
	for _, d := range all {
		for _, b := range d.blocks {
			if s.blocks[b.ULID] == nil {
				s.blocks[b.ULID] = &place{}
			}
			s.blocks[b.ULID].days++
		}
	}
	for id, p := range s.blocks {
		if p.days == 0 {
			err = errors.Join(err, p.opened.close())
			delete(s.blocks, id)
		}
	}
	return err
}

// done closes the blocks that nobody needs after this day.
func (s *shelf) done(d day) (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, b := range d.blocks {
		p := s.blocks[b.ULID]
		if p.days--; p.days == 0 {
			err = errors.Join(err, p.opened.close())
			delete(s.blocks, b.ULID)
		}
	}
	return err
}

// errGone says that a block was deleted since it was listed.
var errGone = errors.New("the block is gone")

// take opens a block. Of a damaged one the error is corrupt: it was read to its end twice.
func (s *shelf) take(ctx context.Context, b *block) (*opened, error) {
	s.mu.Lock()
	p := s.blocks[b.ULID]
	s.mu.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	for attempt := 1; p.opened == nil; attempt++ {
		o, err := s.open(ctx, b)
		if err == nil {
			p.opened = o
			break
		}
		there, existsErr := s.source.Exists(ctx, path.Join(b.ULID.String(), bucket.MetaFile))
		switch {
		case existsErr == nil && !there:
			return nil, errGone
		case bucket.Judge(err) == bucket.Passing:
			return nil, fmt.Errorf("read block %s: %w", b.ULID, err)
		case attempt == 2:
			return nil, series.Errorf(series.Corrupt, "%w", err)
		}
	}
	return p.opened, nil
}

func (s *shelf) open(ctx context.Context, b *block) (o *opened, err error) {
	o = &opened{}
	defer func() {
		if err != nil {
			err = errors.Join(err, o.close())
		}
	}()
	defer func() { // readers of the index are not written for malice
		if p := recover(); p != nil {
			err = series.Errorf(series.Corrupt, "open block: %v", p)
		}
	}()
	from := filepath.Join(s.source.LocalDir, b.ULID.String())
	if s.source.LocalDir == "" {
		s.show(fmt.Sprintf("fetches block %s (%s)", b.ULID, tell.Bytes(b.bytes)))
		if o.dir, err = s.fetch(ctx, b); err != nil {
			return o, err
		}
		from = o.dir
	}
	if o.block, err = tsdb.OpenBlock(nil, from, nil, nil); err != nil {
		return o, err
	}
	s.show(fmt.Sprintf("checks block %s (%s)", b.ULID, tell.Bytes(b.bytes)))
	if err = bucket.Verify(ctx, o.block); err != nil {
		return o, err
	}
	if err = s.withoutDeleted(ctx, o); err != nil || o.block == nil {
		return o, err
	}
	o.part, err = partOf(ctx, o.block, labelsOf(b.Meta, s.labels))
	return o, err
}

func (s *shelf) fetch(ctx context.Context, b *block) (dir string, err error) {
	ctx, cancel := context.WithTimeout(ctx, bucket.TimeFor(b.bytes))
	defer cancel()
	if dir, err = os.MkdirTemp(s.dir, "block-*"); err != nil {
		return "", err
	}
	return dir, bucket.Fetch(ctx, s.source, "", b.Meta, dir)
}

// withoutDeleted puts a copy in the place of a block of Prometheus of which series were deleted: their samples are
// still there, and a file says that they do not count. Nothing is in the place of a block of which all was deleted.
func (s *shelf) withoutDeleted(ctx context.Context, o *opened) error {
	if o.block.Meta().Stats.NumTombstones == 0 {
		return nil
	}
	compactor, err := tsdb.NewLeveledCompactor(ctx, nil, slog.New(slog.DiscardHandler), []int64{1}, nil, nil)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(s.dir, "rest-*")
	if err != nil {
		return err
	}
	ids, deleted, err := o.block.CleanTombstones(dir, compactor)
	if err != nil || !deleted {
		return errors.Join(err, os.RemoveAll(dir))
	}
	err = o.close()
	if o.dir, o.block = dir, nil; err != nil || len(ids) == 0 {
		return err
	}
	o.block, err = tsdb.OpenBlock(nil, filepath.Join(dir, ids[0].String()), nil, nil)
	return err
}

func (o *opened) close() (err error) {
	if o == nil {
		return nil
	}
	if o.block != nil {
		err = o.block.Close()
	}
	if o.dir != "" {
		err = errors.Join(err, os.RemoveAll(o.dir))
	}
	return err
}
