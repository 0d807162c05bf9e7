// Package mapped keeps large slices and maps in temporary files instead of the heap.
//
// Nothing bounds the number of series in a block, so a job that keeps something for each of them allocates that here.
// The files are mapped into memory. The kernel caches as much of them as there is room for, and can always take that
// memory back, so a job that outgrows the memory only gets slower.
//
// The garbage collector does not see the files. Elements must therefore hold no pointers, and a slice must not be used
// after it has been appended to or freed, or after its Space has been closed.
package mapped

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"runtime/debug"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/varvedb/varve/pkg/invariants"
)

// maxHeapBytes is the size up to which a slice stays in the heap, so that small jobs need no files.
const maxHeapBytes = 1 << 20

// Space owns the files of one job, and belongs to the goroutine that has created it. A nil Space uses only the heap.
//
// As in the heap, an allocation returns no error. If the disk is full or fails, the job panics, and Close reports that.
type Space struct {
	dir           string
	mappings      map[unsafe.Pointer][]byte // By their start.
	panicsOnFault bool                      // The goroutine's earlier setting.
}

// NewSpace returns a Space with files in dir, or in os.TempDir if that is empty. The caller must defer Close.
func NewSpace(dir string) *Space {
	return &Space{dir: dir, mappings: map[unsafe.Pointer][]byte{}, panicsOnFault: debug.SetPanicOnFault(true)}
}

// allocationError is the value of a panic that Close recovers.
type allocationError struct{ error }

// Close removes all files. If one of them has caused a panic, it recovers and sets *err. It must be deferred directly.
func (s *Space) Close(err *error) {
	debug.SetPanicOnFault(s.panicsOnFault)
	defer func() {
		for start := range s.mappings {
			s.unmap(start)
		}
	}()
	switch p := recover().(type) {
	case nil:
	case allocationError:
		*err = fmt.Errorf("create temporary file: %w", p.error)
	case interface{ Addr() uintptr }: // See debug.SetPanicOnFault.
		if !s.contains(p.Addr()) {
			panic(p)
		}
		*err = fmt.Errorf("access temporary file in %q: the disk is full or has failed", s.dir)
	default:
		panic(p)
	}
}

func (s *Space) contains(address uintptr) bool {
	for start, data := range s.mappings {
		if address-uintptr(start) < uintptr(len(data)) {
			return true
		}
	}
	return false
}

// Make is like make([]T, n).
func Make[T any](s *Space, n int) []T {
	t := reflect.TypeFor[T]()
	size := n * int(t.Size())
	if s == nil || size <= maxHeapBytes {
		return make([]T, n)
	}
	if invariants.Enabled && hasPointers(t) {
		invariants.Failf("%v has pointers, and cannot be kept in a file", t)
	}
	data, err := mapFile(s.dir, size)
	if err != nil {
		panic(allocationError{err})
	}
	start := unsafe.Pointer(unsafe.SliceData(data))
	s.mappings[start] = data
	return unsafe.Slice((*T)(start), n)
}

// Append is like append. list must start where a result of Make or Append does, or be nil.
func Append[T any](s *Space, list []T, values ...T) []T {
	if needed := len(list) + len(values); needed > cap(list) {
		grown := Make[T](s, max(needed, 2*cap(list)))[:len(list)]
		copy(grown, list)
		Free(s, list)
		list = grown
	}
	return append(list, values...)
}

// Free removes the file of a slice, if it has one. Calling it is optional.
func Free[T any](s *Space, list []T) {
	if s != nil {
		s.unmap(unsafe.Pointer(unsafe.SliceData(list)))
	}
}

func (s *Space) unmap(start unsafe.Pointer) {
	if data, ok := s.mappings[start]; ok {
		delete(s.mappings, start)
		_ = unix.Munmap(data) // It fails only for an invalid address.
	}
}

// mapFile maps a new file of zeros. The file has no name, so it ends with its mapping, even if the process is killed.
func mapFile(dir string, size int) (_ []byte, err error) {
	file, err := os.CreateTemp(dir, "mapped-*")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	if err := os.Remove(file.Name()); err != nil {
		return nil, err
	}
	// With a sparse file, a full disk would show only as a fault.
	zeros := make([]byte, 64<<10)
	for written := 0; written < size; written += len(zeros) {
		if _, err := file.Write(zeros); err != nil {
			return nil, err
		}
	}
	return unix.Mmap(int(file.Fd()), 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
}

func hasPointers(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Array:
		return hasPointers(t.Elem())
	case reflect.Struct:
		for field := range t.Fields() {
			if hasPointers(field.Type) {
				return true
			}
		}
		return false
	default:
		return t.Kind() > reflect.Complex128 // Booleans and numbers come first.
	}
}
