package ranges

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// run is the pieces [first, end) of an object, which come with one request.
type run struct {
	first, end int64
	done       chan struct{} // closed when what follows is known
	data       []byte        // nil if they are in the cache
	err        error
	left       bool // who fetched it gave up
}

// fetch returns a run that begins with, or has, the piece first, and no missing piece from end on.
func (o *object) fetch(first, end int64) (*run, error) {
	r := o.r
	for {
		r.mu.Lock()
		got := r.coming[o.key(first)]
		if got == nil {
			got = &run{first: first, end: first + 1, done: make(chan struct{}), left: true}
			if r.cache.has(o.key(first)) { // since the caller looked
				r.mu.Unlock()
				return got, nil
			}
			r.coming[o.key(first)] = got
			for ; got.end < end; got.end++ {
				next := o.key(got.end)
				if r.coming[next] != nil || r.cache.has(next) {
					break
				}
				r.coming[next] = got
			}
			r.mu.Unlock()
			o.bring(got)
			return got, got.err
		}
		r.mu.Unlock()
		select {
		case <-got.done:
		case <-o.ctx.Done():
			return nil, o.ctx.Err()
		}
		if !got.left {
			return got, got.err
		}
	}
}

// bring fetches a run for all who wait for it, and for the cache.
func (o *object) bring(got *run) {
	defer func() {
		o.r.mu.Lock()
		for at := got.first; at < got.end; at++ {
			delete(o.r.coming, o.key(at))
		}
		o.r.mu.Unlock()
		close(got.done)
	}()
	select {
	case o.r.requests <- struct{}{}:
		defer func() { <-o.r.requests }()
	case <-o.ctx.Done():
		got.err = o.ctx.Err()
		return
	}
	to := &arrival{o: o, at: got.first * pieceSize, end: min(got.end*pieceSize, o.size)}
	to.data = make([]byte, min(to.end-to.at, mostPieces*pieceSize))
	got.err = o.get(to)
	got.left = o.ctx.Err() != nil && got.err != nil
	if got.err == nil && got.end-got.first <= mostPieces {
		got.data = to.data
	}
}

// arrival takes the bytes of a run, and puts each piece into the cache when it is whole.
type arrival struct {
	o       *object
	at, end int64  // the bytes of the object that have not come
	data    []byte // all pieces of a short run; a long run uses it again and again
	used    int64  // bytes of data that whole pieces take
}

// readPiece reads up to the end of the next piece.
func (a *arrival) readPiece(body io.Reader) error {
	number := a.at / pieceSize
	piece := a.data[a.used:][:a.o.sizeOf(number)]
	n, err := io.ReadFull(body, piece[a.at%pieceSize:])
	a.at += int64(n)
	a.o.countFetched(n)
	if err == nil {
		a.o.r.cache.write(a.o.key(number), piece)
		a.used = (a.used + pieceSize) % (mostPieces * pieceSize)
	}
	return err
}

// mostTries is how often one part of an object is asked for.
const mostTries = 4

// get reads a part of the object from the bucket. When nothing comes for some time, or the response ends early, it asks
// for the rest again, with twice the patience each time. (Providers repeat requests that fail at once.)
func (o *object) get(to *arrival) error {
	for tries, patience := 1, o.r.patience; ; tries, patience = tries+1, 2*patience {
		err := o.try(to, patience)
		switch {
		case err == nil:
			return nil
		case o.ctx.Err() != nil:
			return o.ctx.Err()
		}
		o.r.metrics.failures.Inc()
		if tries == mostTries || o.r.bkt.IsObjNotFoundErr(err) || bucket.IsRefusal(err) {
			return o.failed(err, to.at)
		}
	}
}

// try makes one request, and gives up when no further piece has come for as long as patience.
func (o *object) try(to *arrival, patience time.Duration) error {
	ctx, cancel := context.WithCancelCause(o.ctx)
	defer cancel(nil)
	timer := time.AfterFunc(patience, func() { cancel(fmt.Errorf("nothing came for %s", patience)) })
	defer timer.Stop()
	o.countRequest()
	body, err := o.r.bkt.GetRange(ctx, o.name, to.at, to.end-to.at)
	if err == nil {
		defer body.Close()
	}
	for err == nil && to.at < to.end {
		err = to.readPiece(body)
		timer.Reset(patience)
	}
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return err
}

// failed returns the error of an object that cannot be read from a byte on. It is a corrupt one if its size is another, or
// if it is not there: another try would find no more.
func (o *object) failed(err error, from int64) error {
	if o.r.bkt.IsObjNotFoundErr(err) {
		return series.Errorf(series.Corrupt, "read %s: %w", o.name, err)
	}
	if bucket.IsRefusal(err) || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		if is, err := o.r.bkt.Attributes(o.ctx, o.name); err == nil && is.Size != o.size {
			return series.Errorf(series.Corrupt, "read %s: it has %d bytes instead of %d", o.name, is.Size, o.size)
		}
	}
	return series.Errorf(series.Unavailable, "read %s from byte %d of %d: %w", o.name, from, o.size, err)
}
