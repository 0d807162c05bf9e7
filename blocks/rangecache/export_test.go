package rangecache

import "time"

const (
	SegmentSize  = segmentSize
	MaxOpenFiles = maxOpenFiles
)

// SetStallTimeout sets the timeout of the first download attempt.
func SetStallTimeout(r *Reader, d time.Duration) { r.stallTimeout = d }
