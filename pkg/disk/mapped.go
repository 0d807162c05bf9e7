package disk

import (
	"fmt"
	"path"
	"runtime"
	"runtime/debug"
	"strings"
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
		switch p := recover().(type) {
		case nil:
		case interface{ Addr() uintptr }: // A memory fault.
			err = fmt.Errorf("file is truncated, corrupt or on a bad sector: %v", p)
		default:
			err = fmt.Errorf("file is corrupt, or its reader has a bug: panic in %s: %v", panicSite(), p)
		}
	}()
	return read()
}

// panicSite names the function and the line that panicked. The deferred function that recovers must call it directly.
func panicSite() string {
	const skip = 3 // Callers, panicSite and the deferred function.
	var pcs [16]uintptr
	frames := runtime.CallersFrames(pcs[:runtime.Callers(skip, pcs[:])])
	for {
		f, more := frames.Next()
		isRuntime := strings.HasPrefix(f.Function, "runtime.") || strings.HasPrefix(f.Function, "internal/runtime/")
		if !isRuntime || !more {
			return fmt.Sprintf("%s (%s:%d)", f.Function, path.Base(f.File), f.Line)
		}
	}
}
