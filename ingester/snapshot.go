package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// UploadSnapshot uploads all pending blocks and a copy of each tenant's head, without interrupting reads or writes. If
// it returns nil, every sample acknowledged before the call is in the bucket, except for quarantined data. The heads
// are left intact, so their samples are uploaded again after compaction, and the compactor removes the duplicates.
func (i *Ingester) UploadSnapshot(ctx context.Context) error {
	i.headSnapshotMu.Lock()
	defer i.headSnapshotMu.Unlock()
	return i.uploadAll("upload snapshot of", func(h *tenantHead) error { return h.uploadHeadSnapshot(ctx) })
}

// uploadHeadSnapshot implements UploadSnapshot for one tenant.
func (h *tenantHead) uploadHeadSnapshot(ctx context.Context) (err error) {
	if err := h.writeErr(); err != nil {
		return err
	}
	dir := filepath.Join(h.dir, headSnapshotDir)
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o777)); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	// A backlog can span days, and writing each of its ranges from the head would visit every series.
	if h.minHeadTime() < h.db.Head().MinTime() {
		if err := h.compactor.compactOOO(ctx); err != nil {
			return err
		}
	}
	h.gate.wait() // headRanges must include the samples of in-flight appends.
	ranges, err := h.headRanges(ctx)
	if err != nil {
		return err
	}
	for _, r := range ranges {
		// Upload each range before writing the next, so that a snapshot needs disk space for only one block at a time.
		if err := h.compactor.snapshot(ctx, dir, r); err != nil {
			return err
		}
		if err := h.shipper.uploadAndDelete(ctx, dir); err != nil {
			return err
		}
	}
	// Last, to include samples that were compacted out of the head in the meantime.
	return h.shipper.uploadPending(ctx, h.db, true)
}

// uploadAndDelete uploads the blocks in dir, and deletes them.
func (s *shipper) uploadAndDelete(ctx context.Context, dir string) error {
	s.uploadMu.Lock()
	defer s.uploadMu.Unlock()
	for _, name := range blockDirs(dir) {
		path := filepath.Join(dir, name)
		if err := errors.Join(s.uploadBlockDir(ctx, path), os.RemoveAll(path)); err != nil {
			return err
		}
	}
	return nil
}

// checkHeadSnapshotSpace returns an error if a snapshot is close to using up the disk space that writes need.
func (i *Ingester) checkHeadSnapshotSpace() error {
	if free := i.freeBytes.Load(); free < 2*i.cfg.MinFreeDisk {
		return series.Errorf(series.Unavailable, "insufficient disk space: %d bytes free in %s, need %d",
			free, i.cfg.Dir, 2*i.cfg.MinFreeDisk)
	}
	return nil
}

// uploadBlockDir uploads a block that TSDB has not loaded. The caller must hold uploadMu.
func (s *shipper) uploadBlockDir(ctx context.Context, dir string) (err error) {
	b, err := tsdb.OpenBlock(s.log, dir, nil, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	started := time.Now()
	if err := s.upload(ctx, b); err != nil {
		return err
	}
	elapsed := time.Since(started).Round(time.Millisecond)
	s.log.Info("uploaded snapshot", "block", b.Meta().ULID, "series", b.Meta().Stats.NumSeries, "duration", elapsed)
	return nil
}

// headRanges splits the head's time range at block boundaries.
func (h *tenantHead) headRanges(ctx context.Context) (ranges []headRange, err error) {
	head, width := h.db.Head(), h.ing.cfg.BlockDuration.Milliseconds()
	rest := headRange{head, h.minHeadTime(), max(head.MaxTime(), head.MaxOOOTime()), h.ing.checkHeadSnapshotSpace}
	for rest.mint <= rest.maxt && err == nil {
		r := rest
		r.mint, r.maxt = firstBlockRange(rest.mint, rest.maxt, width)
		ranges = append(ranges, r)
		rest.mint = r.maxt + 1
		if rest.maxt-rest.mint > dayMillis { // A sample from a wrong clock may be thousands of empty ranges away.
			rest.mint, err = h.compactor.firstChunkTime(ctx, rest)
		}
	}
	return ranges, err
}

// firstChunkTime returns a time in r before which it has no samples, in Unix ms.
func (c *headCompactor) firstChunkTime(ctx context.Context, r headRange) (int64, error) {
	if err := c.lock(); err != nil {
		return 0, err
	}
	defer c.mu.Unlock()
	first := r.maxt
	var metas []chunks.Meta
	err := bucket.EachSeries(ctx, r, &metas, func(storage.SeriesRef, labels.Labels) error {
		for _, m := range metas {
			first = min(first, m.MinTime)
		}
		return nil
	})
	return max(first, r.mint), err
}

// snapshot writes r to a block in dir, unless r is empty. It leaves the head intact.
func (c *headCompactor) snapshot(ctx context.Context, dir string, r headRange) error {
	if err := c.lock(); err != nil {
		return err
	}
	defer c.mu.Unlock()
	writer, err := c.newBlockWriter(ctx, nil, nil)
	if err != nil {
		return err
	}
	if _, err := writer.Write(dir, r, r.mint, r.maxt+1, nil); err != nil {
		return fmt.Errorf("write head from %s to %s: %w", formatTime(r.mint), formatTime(r.maxt), err)
	}
	return nil
}

// newBlockWriter returns a compactor that writes the tenant's blocks. reg and pool may be nil.
func (t *tenantEnv) newBlockWriter(
	ctx context.Context, reg prometheus.Registerer, pool chunkenc.Pool,
) (*tsdb.LeveledCompactor, error) {
	width := t.ing.cfg.BlockDuration.Milliseconds()
	return tsdb.NewLeveledCompactorWithOptions(ctx, reg, t.log, []int64{width}, pool, tsdb.LeveledCompactorOptions{
		MaxBlockChunkSegmentSize: t.ing.cfg.chunkSegmentSize(),
		FloatChunkEncoding:       func() chunkenc.Encoding { return chunkenc.EncXOR2 },
	})
}

// headRange is a tsdb.BlockReader for the head's samples in [mint, maxt]. Unlike tsdb.RangeHead, it includes
// out-of-order samples.
type headRange struct {
	head       *tsdb.Head
	mint, maxt int64
	// checkSpace is called for each series. An error aborts the write.
	checkSpace func() error
}

func (r headRange) Index() (tsdb.IndexReader, error) {
	index := tsdb.NewHeadAndOOOIndexReader(r.head, r.mint, r.mint, r.maxt, 0)
	return filteredIndex{index, func(_ *[]chunks.Meta, err error) error { return cmp.Or(r.checkSpace(), err) }}, nil
}

// filteredIndex passes the result of each Series call through filter, which may change the chunks or the error.
type filteredIndex struct {
	tsdb.IndexReader
	filter func(metas *[]chunks.Meta, err error) error
}

func (x filteredIndex) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	return x.filter(metas, x.IndexReader.Series(ref, b, metas))
}

func (r headRange) Chunks() (tsdb.ChunkReader, error) {
	return tsdb.NewHeadAndOOOChunkReader(r.head, r.mint, r.maxt, nil, nil, 0), nil
}

func (r headRange) Tombstones() (tombstones.Reader, error) { return tombstones.NewMemTombstones(), nil }

func (r headRange) Meta() tsdb.BlockMeta { return tsdb.BlockMeta{MinTime: r.mint, MaxTime: r.maxt + 1} }

func (r headRange) Size() int64 { return 0 }
