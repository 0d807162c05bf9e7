package bucket

import (
	"context"
	"errors"
	"io"

	"github.com/varvedb/varve/pkg/series"
)

// resumingReader reads the byte range [offset, end) of an object. A truncated response can look like a successful
// one, so when a body ends, it compares the offset with the object size and requests any missing bytes.
//
// Providers do not tell which version of an object they return, so the missing bytes could come from a newer one.
// An object that may be overwritten must therefore be read with ReadObject, which starts over instead of resuming.
type resumingReader struct {
	io.ReadCloser
	ctx         context.Context
	bucket      remoteBucket
	name        string
	offset, end int64 // end may be unknownEnd
	trustEOF    bool  // the caller detects truncation; see DecodeObject
	noResume    bool  // the caller starts over after errIncomplete; see ReadObject
	resumes     int
}

const maxResumes = 3

var errIncomplete = errors.New("response truncated or object overwritten")

// unknownEnd stands for the end of the object until resume has asked for its size.
const unknownEnd = -1

// Read returns only io.EOF, context errors and series.Unavailable errors.
func (b *resumingReader) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.offset += int64(n)
	complete := err == io.EOF && (b.trustEOF || b.offset == b.end)
	if err == nil || complete {
		return n, err
	}
	return n, b.resume(b.bucket.Redact(err))
}

// resume reopens the object at the current offset. It returns io.EOF if no bytes remain.
func (b *resumingReader) resume(cause error) error {
	if err := b.ctx.Err(); err != nil {
		return err
	}
	attrs, err := b.bucket.Attributes(b.ctx, b.name)
	deleted := b.bucket.IsObjNotFoundErr(err)
	switch {
	case deleted && b.noResume:
		return series.Errorf(series.Unavailable, "%w at byte %d: %w", errIncomplete, b.offset, err)
	case deleted && cause == io.EOF:
		return io.EOF // the object was deleted after it was opened, so its size cannot be checked
	case err != nil:
		return series.Errorf(series.Unavailable, "stat object %s at offset %d: %w", b.name, b.offset, err)
	}
	if b.end < 0 || b.end > attrs.Size {
		b.end = attrs.Size
	}
	// The size may be that of a newer version. It confirms only a response that ended normally, and with that size.
	confirmed := cause == io.EOF && b.offset == attrs.Size
	if b.noResume && !confirmed {
		return series.Errorf(series.Unavailable, "%w at byte %d of %d: %w", errIncomplete, b.offset, b.end, cause)
	}
	if b.offset >= b.end {
		return io.EOF
	}

	b.resumes++
	if b.resumes > maxResumes {
		return series.Errorf(series.Unavailable,
			"read %s: response truncated at byte %d of %d: %w", b.name, b.offset, b.end, cause)
	}
	// Use the underlying bucket, so that the new body is not wrapped in another resumingReader.
	rest, err := b.bucket.Bucket.GetRange(b.ctx, b.name, b.offset, b.end-b.offset)
	if err != nil {
		return series.Errorf(series.Unavailable, "read %s from byte %d: %w", b.name, b.offset, b.bucket.Redact(err))
	}
	_ = b.Close()
	b.ReadCloser = rest
	return nil
}
