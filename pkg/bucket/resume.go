package bucket

import (
	"context"
	"errors"
	"io"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// complete is a bucket elsewhere that never passes a part of an object for the whole. A response may end early and
// look like a good one. So the end of each body is compared with the size of the object, and what is missing is asked
// for again.
type complete struct{ objstore.Bucket }

// Get implements objstore.Bucket.
func (c complete) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	r, err := c.Bucket.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	return &body{ReadCloser: r, ctx: ctx, bucket: c.Bucket, name: name, end: -1}, nil
}

// GetRange implements objstore.Bucket.
func (c complete) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	r, err := c.Bucket.GetRange(ctx, name, off, length)
	if err != nil {
		return nil, err
	}
	end := int64(-1)
	if length >= 0 {
		end = off + length
	}
	return &body{ReadCloser: r, ctx: ctx, bucket: c.Bucket, name: name, at: off, end: end}, nil
}

// IsObjNotFoundErr implements objstore.Bucket. Not every provider looks for the error that is wrapped.
func (c complete) IsObjNotFoundErr(err error) bool {
	for ; err != nil; err = errors.Unwrap(err) {
		if c.Bucket.IsObjNotFoundErr(err) {
			return true
		}
	}
	return false
}

// body reads an object from one offset to another.
type body struct {
	io.ReadCloser
	ctx     context.Context
	bucket  objstore.BucketReader
	name    string
	at, end int64 // end is -1 while it is not known
	resumed int
}

// mostResumed is how often a body that ends early is asked for again.
const mostResumed = 3

// Read implements io.Reader. An error that is not io.EOF is of kind unavailable, or that of the context.
func (b *body) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.at += int64(n)
	if err == nil || err == io.EOF && b.at == b.end {
		return n, err
	}
	return n, b.resume(err)
}

// resume opens the rest of an object whose body has ended. It returns io.EOF if there is none.
func (b *body) resume(why error) error {
	if err := b.ctx.Err(); err != nil {
		return err
	}
	attributes, err := b.bucket.Attributes(b.ctx, b.name)
	switch {
	case b.bucket.IsObjNotFoundErr(err) && why == io.EOF:
		return io.EOF // it was deleted since
	case err != nil:
		return series.Errorf(series.Unavailable, "measure %s, of which %d bytes came: %w", b.name, b.at, err)
	}
	if b.end < 0 || b.end > attributes.Size {
		b.end = attributes.Size
	}
	if b.at >= b.end {
		return io.EOF
	}
	if b.resumed++; b.resumed > mostResumed {
		return series.Errorf(series.Unavailable, "read %s: the response ends at byte %d of %d: %w", b.name, b.at, b.end, why)
	}
	rest, err := b.bucket.GetRange(b.ctx, b.name, b.at, b.end-b.at)
	if err != nil {
		return series.Errorf(series.Unavailable, "read %s from byte %d: %w", b.name, b.at, err)
	}
	_ = b.ReadCloser.Close() // nobody needs more of it
	b.ReadCloser = rest
	return nil
}
