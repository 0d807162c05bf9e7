package remotewrite

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/golang/snappy"

	"github.com/varvedb/varve/pkg/series"
)

// ErrTooLarge is wrapped by all errors about a request that exceeds a size limit. It maps to HTTP status 413.
var ErrTooLarge = errors.New("request too large")

// framedMagic starts the snappy framing format, which remote write does not use.
var framedMagic = []byte("\xff\x06\x00\x00sNaPpY")

// maxExpansion returns the largest possible decompressed size of n bytes. The densest snappy element encodes a 64-byte
// copy in 3 bytes.
func maxExpansion(n int) int { return n/3*64 + 64 }

// Decompress decodes a snappy block, reusing dst if it has enough capacity. Before it allocates, it passes the declared
// size to reserve, which may refuse it. Other errors are of kind Invalid, and wrap ErrTooLarge if the size exceeds
// maxDecoded.
func Decompress(dst, body []byte, maxDecoded int, reserve func(bytes int) error) ([]byte, error) {
	n, err := snappy.DecodedLen(body)
	switch {
	case len(body) == 0:
		return nil, decompressError(body, "empty body")
	case bytes.HasPrefix(body, framedMagic):
		return nil, decompressError(body, "got snappy framing format, remote write requires the block format")
	case err != nil:
		return nil, decompressError(body, "invalid snappy header: %w", err)
	case n > maxExpansion(len(body)):
		return nil, decompressError(body, "body is too short for its declared size of %d bytes", n)
	case n > maxDecoded:
		return nil, decompressError(body, "declared size %d exceeds the limit of %d: %w", n, maxDecoded, ErrTooLarge)
	}
	if err := reserve(n); err != nil {
		return nil, err
	}
	out, err := snappy.Decode(dst[:cap(dst)], body)
	if err != nil {
		return nil, decompressError(body, "%w", err)
	}
	return out, nil
}

func decompressError(body []byte, format string, args ...any) error {
	return series.Errorf(series.Invalid, "decompress body of %d bytes: %w", len(body), fmt.Errorf(format, args...))
}
