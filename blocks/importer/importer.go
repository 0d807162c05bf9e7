// Package importer makes history of other stores history of a tenant: the TSDB blocks of Prometheus, Thanos, Mimir and
// Cortex become days as columns (see package days), which join what the tenant has already.
//
// planOf decides, a pure function, which blocks become which days. Run does that, day by day. Wherever it is stopped,
// a day is there as a whole or not at all, and the next run goes on with those that are missing.
package importer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/bucket"
	tell "github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config is what to import, and where to.
type Config struct {
	Source *bucket.Opened // see OpenSource
	Bucket *bucket.Opened // Varve's
	Tenant string         // in it
	// Labels are added to series that have none of that name.
	Labels   map[string]string
	Dir      string // for temporary files
	AtOnce   int    // how many days are written at one time
	DryRun   bool
	Now      func() time.Time
	Out      io.Writer // what was done
	Progress io.Writer // what is being done
}

// Run imports all days that the tenant has not yet. Where something is damaged, it returns an error in the end.
func Run(ctx context.Context, cfg Config) (err error) {
	if err := tenant.Validate(cfg.Tenant); err != nil {
		return err
	}
	im := &importing{Config: cfg, known: map[ulid.ULID]*block{}, past: map[int64]bool{}}
	if err := im.plan(ctx); err != nil {
		return err
	}
	im.there = im.todo.there
	if cfg.DryRun {
		im.tellPlan()
		im.tellRest()
		return im.faults()
	}
	work, free, err := disk.Scratch(filepath.Join(im.Dir, im.Tenant))
	if err != nil {
		return fmt.Errorf("%w; is another import to tenant %s at work?", err, im.Tenant)
	}
	defer func() { err = errors.Join(err, free()) }()
	im.dir = work
	for { // fewer days at one time need less room
		err := checkRoom(im.dir, im.todo.room(cfg.Source.LocalDir == "", im.AtOnce))
		if err == nil {
			break
		}
		if im.AtOnce--; im.AtOnce == 0 {
			return err
		}
	}
	im.progress = newProgress(cfg.Progress, cfg.Now, im.todo)
	err = im.all(ctx)
	if err == nil {
		err = im.checkMade(ctx)
	}
	im.progress.end()
	im.tellDone()
	if err != nil {
		if ctx.Err() != nil {
			err = errors.New("stopped before the end")
		}
		return fmt.Errorf("%w; the same command goes on from here", err)
	}
	im.tellRest()
	return im.faults()
}

type importing struct {
	Config
	dir    string // of this import
	known  map[ulid.ULID]*block
	unread error // about manifests that are damaged
	// deletions were made before this import. They do not hide what it brings.
	deletions []*days.Deletion
	todo      plan
	progress  *progress

	mu     sync.Mutex       // guards all below while days are written
	past   map[int64]bool   // days that this import is through with, by their begin
	made   []*days.Manifest // the new ones
	failed []error          // of days that could not be written
	there  int              // days that the tenant had before
}

// plan looks at the source and at the tenant's days.
func (im *importing) plan(ctx context.Context) error {
	blocks, err := find(ctx, im.Source, im.known)
	if err != nil {
		return err
	}
	for _, b := range blocks {
		im.known[b.ULID] = b
	}
	written, err := days.List(ctx, im.Bucket, im.Tenant, nil)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return err
	}
	im.unread = err
	if written, err = im.whole(ctx, written); err != nil {
		return err
	}
	if im.deletions, err = days.Deletions(ctx, im.Bucket, im.Tenant); err != nil {
		return err
	}
	im.todo = planOf(blocks, written, im.Now())
	im.todo.days = slices.DeleteFunc(im.todo.days, func(d day) bool { return im.past[d.from] })
	return nil
}

// whole returns the days of which the bucket has all files. Compactors delete files that no manifest names for some time.
// An import that was stopped leaves such, and the next one may upload them again just then.
func (im *importing) whole(ctx context.Context, all []*days.Manifest) ([]*days.Manifest, error) {
	found, folder := map[string]bool{}, days.FolderOf(im.Tenant)+"/"
	err := im.Bucket.Iter(ctx, folder, func(name string) error {
		found[name] = true
		return nil
	}, objstore.WithRecursiveIter())
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", folder, err)
	}
	return slices.DeleteFunc(slices.Clone(all), func(m *days.Manifest) bool {
		return slices.ContainsFunc(m.Objects(im.Tenant), func(name string) bool { return !found[name] })
	}), nil
}

// checkMade returns an error if files of this import are gone.
func (im *importing) checkMade(ctx context.Context) error {
	whole, err := im.whole(ctx, im.made)
	if lost := len(im.made) - len(whole); err == nil && lost > 0 {
		err = fmt.Errorf("files of %s were deleted since they were uploaded", tell.Many(lost, "day"))
	}
	return err
}

// reserve is disk space that is left to others.
const reserve = 1 << 30

// checkRoom returns an error if a folder's disk has not so many bytes.
func checkRoom(dir string, need int64) error {
	free, err := disk.Free(dir)
	if err == nil && free < need+reserve {
		err = fmt.Errorf("the disk of %s has %s free; %s are needed there, and %s are left to others", dir,
			tell.Bytes(free), tell.Bytes(need), tell.Bytes(reserve))
	}
	return err
}

// all writes all days. If a block turns out to be damaged, or is gone, it plans anew: blocks that it had replaced, or
// one that has replaced it meanwhile, take its place.
func (im *importing) all(ctx context.Context) (err error) {
	s := &shelf{
		source: im.Source, dir: im.dir, labels: im.Labels, show: im.progress.show, blocks: map[ulid.ULID]*place{},
	}
	defer func() { err = errors.Join(err, s.expect(nil)) }()
	for {
		if err := s.expect(im.todo.days); err != nil {
			return err
		}
		err := im.days(ctx, s)
		if !errors.Is(err, errGone) {
			return err
		}
		if err := im.plan(ctx); err != nil {
			return err
		}
		im.progress.replan(im.todo)
	}
}

// days writes the days of the plan. The error is errGone if a block of it cannot be had.
func (im *importing) days(ctx context.Context, s *shelf) error {
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(im.AtOnce)
	for _, d := range im.todo.days {
		group.Go(func() error {
			if groupCtx.Err() != nil {
				return groupCtx.Err()
			}
			if err := im.day(groupCtx, s, d); err != nil {
				return err
			}
			return s.done(d)
		})
	}
	return group.Wait()
}

// day writes and uploads a day.
func (im *importing) day(ctx context.Context, s *shelf, d day) (err error) {
	dir := filepath.Join(im.dir, tell.Day(d.from))
	if err := os.Mkdir(dir, 0o777); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	m, err := im.write(ctx, s, d, dir)
	if series.KindOf(err) == series.Corrupt {
		im.through(d, &days.Manifest{}, fmt.Errorf("write %s: %w", tell.Day(d.from), err))
		return nil
	}
	if err == nil && m.Samples > 0 {
		err = im.upload(ctx, dir, m)
	}
	if err == nil {
		im.through(d, m, nil)
	}
	return err
}

// through notes what has become of a day.
func (im *importing) through(d day, m *days.Manifest, fault error) {
	im.mu.Lock()
	defer im.mu.Unlock()
	im.past[d.from] = true
	if fault != nil {
		im.failed = append(im.failed, fault)
	}
	if m.Samples > 0 {
		im.made = append(im.made, m)
	}
	im.progress.done(d, m)
}

func (im *importing) upload(ctx context.Context, dir string, m *days.Manifest) error {
	if im.Bucket.LocalDir != "" {
		if err := checkRoom(im.Bucket.LocalDir, m.Bytes()); err != nil {
			return err
		}
	}
	im.progress.show(fmt.Sprintf("uploads %s, %s", tell.Day(m.From), tell.Bytes(m.Bytes())))
	ctx, cancel := context.WithTimeout(ctx, min(bucket.TimeFor(m.Bytes()), days.LongestUpload))
	defer cancel()
	return days.Upload(ctx, im.Bucket, im.Tenant, dir, m)
}

// write writes the files of a day into dir. Series stay as they are: compactors merge HA twins. The error is corrupt if
// the blocks cannot be read, though they looked whole.
func (im *importing) write(ctx context.Context, s *shelf, d day, dir string) (m *days.Manifest, err error) {
	in := days.Input{From: d.from, To: d.to, Sources: slices.Clone(d.sources), Now: im.Now().UnixMilli()}
	for _, deletion := range im.deletions {
		if deletion.From < d.to && deletion.To > d.from {
			in.Sources = append(in.Sources, deletion.ID)
		}
	}
	for _, b := range d.blocks {
		o, err := s.take(ctx, b)
		if errors.Is(err, errGone) || series.KindOf(err) == series.Corrupt {
			im.leave(b, err)
			return nil, errGone
		}
		if err != nil {
			return nil, err
		}
		if o.block != nil {
			p := o.part
			p.from, p.to = d.from, d.to
			in.Blocks = append(in.Blocks, p)
		}
	}
	im.progress.show(fmt.Sprintf("writes %s, of %s", tell.Day(d.from), tell.Many(len(in.Blocks), "block")))
	m, err = days.Write(ctx, dir, in)
	if bucket.Judge(err) != bucket.Passing {
		return nil, series.Errorf(series.Corrupt, "%w", err)
	}
	return m, err
}

// leave notes that a block cannot be had.
func (im *importing) leave(b *block, err error) {
	im.mu.Lock()
	defer im.mu.Unlock()
	if errors.Is(err, errGone) {
		delete(im.known, b.ULID)
	} else {
		b.damaged(err)
	}
}
