package head

import (
	"context"
	"errors"
	"runtime"

	"golang.org/x/sync/errgroup"
)

// sampleStorer stores replayed samples on all cores, while its caller decodes the next ones. A series belongs to one
// worker, so it gets its samples in the order of the log, and has the same chunks as before the restart.
type sampleStorer struct {
	group   errgroup.Group
	workers []*storeWorker
}

type storeWorker struct {
	// The caller fills one batch while the worker stores the other, so they take little memory however long the log is.
	filling      []loggedSample
	fillingBytes int
	full, empty  chan []loggedSample
	added        buffered // Valid once the worker has ended.
}

type loggedSample struct {
	Sample
	series *Series
}

// replayBytes is the size of the batches that are being filled, for all workers together.
const replayBytes = 1 << 20

// startStorer starts the workers. The caller must call finish, and must not use the state of any series until then,
// unless the series is new.
func startStorer(ctx context.Context, h *Head) *sampleStorer {
	st := &sampleStorer{}
	for range runtime.GOMAXPROCS(0) {
		w := &storeWorker{full: make(chan []loggedSample, 1), empty: make(chan []loggedSample, 2)}
		w.empty <- nil
		st.workers = append(st.workers, w)
		st.group.Go(func() error { return w.run(ctx, h) })
	}
	return st
}

// add queues a sample of s, which has the given ID. It retains the sample's histogram.
func (st *sampleStorer) add(id uint64, s *Series, sample *Sample) {
	// Series with adjacent IDs are adjacent in memory, and cores should not share cache lines.
	w := st.workers[uint32(id/idsPerPage)%uint32(len(st.workers))]
	w.filling = append(w.filling, loggedSample{*sample, s})
	w.fillingBytes += sample.Size()
	if w.fillingBytes*len(st.workers) >= replayBytes {
		w.full <- w.filling
		w.filling = <-w.empty
		w.fillingBytes = 0
	}
}

// finish waits until all samples have been stored. It describes those that were, even if it fails.
func (st *sampleStorer) finish() (buffered, error) {
	for _, w := range st.workers {
		w.full <- w.filling
		close(w.full)
	}
	err := st.group.Wait()
	added := nothingBuffered()
	for _, w := range st.workers {
		added.add(w.added)
	}
	return added, err
}

// run stores batches until there are no more. After an error, it only hands them back.
func (w *storeWorker) run(ctx context.Context, h *Head) (err error) {
	app := &Appender{ctx: ctx, head: h, added: nothingBuffered()}
	for batch := range w.full {
		if err == nil {
			err = storeBatch(app, batch)
		}
		clear(batch) // Frees the histograms.
		w.empty <- batch[:0]
	}
	w.added = app.added
	return err
}

func storeBatch(app *Appender, batch []loggedSample) error {
	for i := range batch {
		if i%prefetchSize == 0 {
			prefetch(batch[i:min(i+prefetchSize, len(batch))])
		}
		_, _, err := app.store(batch[i].series, &batch[i].Sample)
		if err == nil {
			continue
		}
		// In a conflict, the second value was accepted after damage had lost the first. Either will do.
		if _, conflict := errors.AsType[*ConflictError](err); !conflict {
			return err
		}
	}
	return nil
}

// prefetchSize is the number of series that are loaded into the CPU's cache at a time.
const prefetchSize = 64

// prefetch reads the start, the middle and the end of each series, and then both ends of its buffer. A replay mostly
// waits for memory, and in these short loops the CPU waits for many series at once. If it were inlined, the compiler
// would drop the reads.
//
//go:noinline
func prefetch(samples []loggedSample) (ignored uint64) {
	for i := range samples {
		s := samples[i].series
		ignored += s.id + s.sums[0] + uint64(s.filed)
	}
	for i := range samples {
		if open := samples[i].series.buf.open(); len(open) > 0 {
			ignored += uint64(open[0] + open[len(open)-1])
		}
	}
	return ignored
}
