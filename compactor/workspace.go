package compactor

import (
	"context"
	"errors"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// workspace is the directory for one shard. It holds only the files of the metrics that are being written: an input
// file is downloaded when it is first read and deleted when package build releases it, and an output file is deleted
// as soon as it is uploaded.
type workspace struct {
	c      *Compactor
	tenant string
	dir    string
	reader *scan.Reader
	blocks []*block.Manifest // All inputs so far.

	files      sync.Map     // Holds an *inputFile by object name.
	inputBytes atomic.Int64 // Size of the input files on disk.
}

// inputFile is the local copy of an object.
type inputFile struct {
	mu      sync.Mutex // Held while downloading.
	present bool
	corrupt bool // The last download found the object missing or corrupt.
}

// newWorkspace returns a workspace whose directory does not exist until write is called.
func (c *Compactor) newWorkspace(tenant string) *workspace {
	w := &workspace{c: c, tenant: tenant}
	// Every metric needs the series tables of all inputs, so the cache is as large as the memory allows.
	w.reader = scan.NewReader(w, c.cfg.cacheBytes()/int64(c.cfg.Concurrency), nil)
	return w
}

func (w *workspace) inputDir() string { return filepath.Join(w.dir, "inputs") }

// close reports corrupt inputs to the compactor and removes the directory.
func (w *workspace) close() error {
	for _, m := range w.blocks {
		if slices.ContainsFunc(m.Objects(w.tenant), func(object string) bool { return w.file(object).corrupt }) {
			w.c.markCorrupt(m)
		}
	}
	return os.RemoveAll(w.dir)
}

// open returns blocks in the bucket as build inputs.
//
// It reads nothing, but records them in w.blocks, from which newTask learns what the job depends on.
func (w *workspace) open(blocks ...*block.Manifest) (inputs []build.Block) {
	w.blocks = append(w.blocks, blocks...)
	for _, m := range blocks {
		inputs = append(inputs, build.Block{Manifest: m, Reader: w.reader, Tenant: w.tenant})
	}
	return inputs
}

func (w *workspace) file(object string) *inputFile {
	f, _ := w.files.LoadOrStore(object, &inputFile{})
	return f.(*inputFile)
}

// At implements scan.ObjectReader.
func (w *workspace) At(ctx context.Context, object string, size int64) io.ReaderAt {
	f := w.file(object)
	local := scan.Dir(w.inputDir()).At(ctx, object, size)
	return readerAtFunc(func(p []byte, off int64) (int, error) {
		if err := w.download(ctx, f, object, size); err != nil {
			return 0, err
		}
		return local.ReadAt(p, off)
	})
}

type readerAtFunc func(p []byte, off int64) (int, error)

func (f readerAtFunc) ReadAt(p []byte, off int64) (int, error) { return f(p, off) }

// Prefetch implements scan.ObjectReader. It downloads the whole object, because only then can its hash be verified.
func (w *workspace) Prefetch(ctx context.Context, object string, size, _, _ int64) error {
	return w.download(ctx, w.file(object), object, size)
}

// Evict implements scan.ObjectReader.
func (w *workspace) Evict(object string, size int64) {
	f := w.file(object)
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.present {
		f.present = false
		w.inputBytes.Add(-size)
		_ = os.Remove(filepath.Join(w.inputDir(), path.Base(object))) // If this fails, close reports it.
	}
}

func (w *workspace) download(ctx context.Context, f *inputFile, object string, size int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.present {
		return nil
	}

	err := w.fetch(ctx, object, size)
	f.present = err == nil
	f.corrupt = series.KindOf(err) == series.Corrupt
	if err != nil && !f.corrupt { // Readers treat unclassified errors as corruption.
		return series.Errorf(series.Unavailable, "%w", err)
	}
	return err
}

// fetch copies an object to the input directory if the disk has room, and counts it in inputBytes.
func (w *workspace) fetch(ctx context.Context, object string, size int64) error {
	// Besides the file itself, leave room for output of the same size as the inputs.
	outputBytes := w.inputBytes.Add(size)
	if err := disk.Require(w.dir, w.c.cfg.MinFreeDisk+size+outputBytes); err != nil {
		w.inputBytes.Add(-size)
		return err
	}
	if err := catalog.FetchFile(ctx, w.c.opts.Bucket, object, size, w.inputDir()); err != nil {
		w.inputBytes.Add(-size)
		return err
	}
	return nil
}

// write writes shard i of a plan whose inputs were opened in w, and uploads its files as they are completed.
// It returns the shard's manifest, called a part. parts are those of the other shards, whose decisions it follows.
func (w *workspace) write(
	ctx context.Context, plan *build.Plan, i int, parts []*block.Manifest,
) (part *block.Manifest, err error) {
	if err := os.MkdirAll(w.c.cfg.Dir, 0o777); err != nil {
		return nil, err
	}
	if w.dir, err = os.MkdirTemp(w.c.cfg.Dir, "job-*"); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, w.close()) }()
	if err := os.Mkdir(w.inputDir(), 0o777); err != nil {
		return nil, err
	}

	var uploaded []block.File
	err = disk.Guard(ctx, w.dir, w.c.cfg.MinFreeDisk, func(ctx context.Context) (err error) {
		upload := func(f block.File) error {
			uploaded = append(uploaded, f)
			return w.upload(ctx, f)
		}
		out := build.Output{Dir: w.dir, OnFile: upload, OnTie: w.newTieReporter()}
		part, err = plan.WriteShard(ctx, out, i, parts)
		return err
	})
	if err != nil {
		w.c.discard(ctx, w.tenant, uploaded)
	}
	return part, err
}

// newTieReporter returns a build.Output.OnTie that counts all series, and logs the first. Queries cannot warn about a
// tie once it is merged, so this is its only trace.
func (w *workspace) newTieReporter() func(labels.Labels, int64) {
	var logOnce sync.Once
	return func(tied labels.Labels, t int64) {
		w.c.metrics.ties.Inc()
		logOnce.Do(func() {
			w.c.opts.Logger.Warn("replicas disagree on a sample and no value has a majority, keeping one of the values",
				"tenant", w.tenant, "example", tied.String(), "at", time.UnixMilli(t).UTC())
		})
	}
}

// discard deletes new files that no manifest has listed. Otherwise each retry of a job would leave orphans, which stay
// for a whole undo window.
func (c *Compactor) discard(ctx context.Context, tenant string, files []block.File) {
	for _, f := range files {
		if bucket.Delete(ctx, c.opts.Bucket, path.Join(block.TenantPrefix(tenant), f.Name)) != nil {
			return // The rest become orphans.
		}
	}
}

// upload moves an output file to the bucket.
func (w *workspace) upload(ctx context.Context, f block.File) error {
	uploadErr := catalog.UploadFile(ctx, w.c.opts.Bucket, w.tenant, w.dir, f)
	removeErr := os.Remove(filepath.Join(w.dir, path.Base(f.Name)))
	return errors.Join(uploadErr, removeErr)
}
