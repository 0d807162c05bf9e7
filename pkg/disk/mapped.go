package disk

import (
	"fmt"
	"runtime/debug"
)

// ReadMapped calls read, which reads memory-mapped files on the calling goroutine, and returns its error. A bad sector,
// or a file that was truncated after it was mapped, would end the process with SIGBUS. ReadMapped returns an error
// instead, as it does if a decoder panics on corrupt bytes.
//
// Mapped bytes must be touched nowhere else, so read must copy those that it passes on. It must release its locks and
// readers with defer.
func ReadMapped(read func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("file is truncated, corrupt or on a bad sector: %v", p)
		}
	}()
	return read()
}
