package rangecache

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// flight is an in-flight request for the segments [first, end) of an object, shared by all readers that need them. A
// segment is the unit of caching: segmentSize bytes, or fewer at the end of the object.
type flight struct {
	first, end int64
	done       chan struct{} // closed once the fields below are set
	data       []byte        // nil if the data must be read from the cache
	err        error
	abandoned  bool // the reader that started the flight gave up, so waiters must start another
}

// fetch waits for the flight that includes the segment with index first. If there is none, it starts one, which also
// covers the following segments up to end (exclusive) or to the first that is already cached or in flight. A new
// flight holds up to buffered segments in memory; if it is longer, its data goes only to the cache.
func (o *object) fetch(first, end, buffered int64) (*flight, error) {
	r := o.reader
	for {
		r.mu.Lock()
		fl := r.inflight[o.key(first)]
		if fl == nil {
			// The flight counts as abandoned until execute has an outcome that also holds for the waiters.
			fl = &flight{first: first, end: first + 1, done: make(chan struct{}), abandoned: true}
			if r.cache.has(o.key(first)) { // already cached; fl.data is nil, so the caller reads the cache
				r.mu.Unlock()
				return fl, nil
			}
			r.inflight[o.key(first)] = fl
			for ; fl.end < end; fl.end++ {
				next := o.key(fl.end)
				if r.inflight[next] != nil || r.cache.has(next) {
					break
				}
				r.inflight[next] = fl
			}
			r.mu.Unlock()
			o.execute(fl, buffered)
			return fl, fl.err
		}
		r.mu.Unlock()

		if err := loop.Receive(o.ctx, fl.done); err != nil {
			return nil, err
		}
		if !fl.abandoned {
			return fl, fl.err
		}
	}
}

// execute downloads a flight's segments and wakes its waiters.
func (o *object) execute(fl *flight, buffered int64) {
	defer func() {
		o.reader.mu.Lock()
		for segment := fl.first; segment < fl.end; segment++ {
			delete(o.reader.inflight, o.key(segment))
		}
		o.reader.mu.Unlock()
		close(fl.done)
	}()

	permit := o.reader.requests.Request(fair.Reader(o.ctx))
	defer permit.Release()
	if fl.err = permit.Wait(o.ctx); fl.err != nil {
		return
	}

	dl := &download{obj: o, off: fl.first * segmentSize, end: min(fl.end*segmentSize, o.size)}
	dl.data = make([]byte, min(dl.end-dl.off, buffered*segmentSize))
	fl.err = o.getWithRetries(dl)
	gaveUp := o.ctx.Err() != nil || errors.Is(fl.err, bucket.ErrHanging) // A waiter may be more patient.
	fl.abandoned = gaveUp && fl.err != nil
	if fl.err == nil && fl.end-fl.first <= buffered {
		fl.data = dl.data
	}
}

// download tracks a flight's progress across retries and caches each completed segment.
type download struct {
	obj      *object
	off, end int64  // remaining byte range of the object
	data     []byte // longer downloads wrap around and overwrite it
	dataOff  int64  // offset of the current segment in data
}

// readSegment reads the rest of the current segment.
func (d *download) readSegment(body io.Reader) error {
	idx := d.off / segmentSize
	segment := d.data[d.dataOff:][:d.obj.segmentLen(idx)]
	n, err := io.ReadFull(body, segment[d.off%segmentSize:])
	d.off += int64(n)
	d.obj.countFetched(n)
	if err != nil {
		return err
	}
	d.obj.reader.cache.write(d.obj.key(idx), segment)
	d.dataOff = (d.dataOff + segmentSize) % int64(len(d.data))
	return nil
}

const maxAttempts = 4

// getWithRetries completes a download. After a stall or truncated response it requests the remainder and doubles the
// timeout. It does not back off, because the bucket's client already retries requests that fail immediately.
func (o *object) getWithRetries(dl *download) error {
	stallTimeout := o.reader.stallTimeout
	for attempts := 1; ; attempts++ {
		err := o.attempt(dl, stallTimeout)
		switch {
		case err == nil:
			return nil
		case o.ctx.Err() != nil:
			return o.ctx.Err()
		}
		o.reader.metrics.failures.Inc()
		isPermanent := o.reader.bkt.IsObjNotFoundErr(err) || bucket.IsRejection(err)
		if isPermanent || attempts == maxAttempts {
			return o.readError(err, dl.off)
		}
		stallTimeout *= 2
	}
}

// attempt makes one request and cancels it if a segment takes longer than stallTimeout.
func (o *object) attempt(dl *download, stallTimeout time.Duration) error {
	ctx, cancel := context.WithCancelCause(o.ctx)
	defer cancel(nil)
	timer := time.AfterFunc(stallTimeout, func() { cancel(fmt.Errorf("download stalled for %s", stallTimeout)) })
	defer timer.Stop()

	o.countRequest()
	body, err := o.reader.bkt.GetRange(ctx, o.name, dl.off, dl.end-dl.off)
	if err != nil {
		return causeIfCanceled(ctx, err)
	}
	defer body.Close()
	for dl.off < dl.end {
		if err := dl.readSegment(body); err != nil {
			return causeIfCanceled(ctx, err)
		}
		timer.Reset(stallTimeout)
	}
	return nil
}

// causeIfCanceled replaces the error of a canceled request by the reason for canceling it, such as a stall.
func causeIfCanceled(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

func (o *object) missingError(err error) error {
	return series.Errorf(series.Corrupt, `%s is missing (run "varve bucket verify"): %w`, o.name, err)
}

// readError classifies a failed read. A missing object or a size mismatch is series.Corrupt, because retrying cannot
// help.
func (o *object) readError(err error, from int64) error {
	if o.reader.bkt.IsObjNotFoundErr(err) {
		return o.missingError(err)
	}
	// An object that is too short makes the store reject the range or end the body early. Those errors have other
	// causes too, so only the actual size proves corruption.
	if bucket.IsRejection(err) || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		if attrs, err := o.reader.bkt.Attributes(o.ctx, o.name); err == nil && attrs.Size != o.size {
			return series.Errorf(series.Corrupt, "read %s: size is %d bytes, expected %d", o.name, attrs.Size, o.size)
		}
	}
	return series.Errorf(series.Unavailable, "read %s from byte %d of %d: %w", o.name, from, o.size, err)
}
