package head

import (
	"math"
	"slices"
	"unsafe"
)

// buffer holds the encoded samples of a series in one allocation: a header, the closed chunks, and then the bytes of
// the open chunk of floats. It takes 8 bytes of a Series, where two slices would take 48, and most series have no bytes
// for most of the time. The zero value is empty.
type buffer struct {
	header *bufferHeader // Points to the start of the allocation, or is nil.
}

// bufferHeader has the sizes of a buffer in bytes, without the header itself.
//
// INVARIANT: closed <= length <= capacity, and capacity bytes follow the header.
type bufferHeader struct{ closed, length, capacity uint32 }

const bufferHeaderSize = int(unsafe.Sizeof(bufferHeader{}))

// bytes returns both parts, and the spare capacity. The buffer must have a header.
func (b buffer) bytes() []byte {
	allocation := unsafe.Slice((*byte)(unsafe.Pointer(b.header)), bufferHeaderSize+int(b.header.capacity))
	return allocation[bufferHeaderSize:][:b.header.length]
}

// reallocate replaces the buffer with a copy of the given parts that has at least the given capacity.
func (b *buffer) reallocate(closed chunkList, open []byte, capacity int) {
	if capacity == 0 {
		b.header = nil
		return
	}
	allocation := slices.Grow([]byte(nil), bufferHeaderSize+capacity) // Unlike make, this reveals the size class.
	if uint64(cap(allocation)) > math.MaxUint32 {
		panic("head: a series has more chunks in memory than fit into a page of a chunk file")
	}
	allocation = append(append(allocation[:bufferHeaderSize], closed...), open...)
	b.header = (*bufferHeader)(unsafe.Pointer(&allocation[0]))
	*b.header = bufferHeader{
		closed:   uint32(len(closed)),
		length:   uint32(len(closed) + len(open)),
		capacity: uint32(cap(allocation) - bufferHeaderSize),
	}
}

// closed returns the closed chunks. Their bytes never change, so they can be read without the lock of the series.
func (b buffer) closed() chunkList {
	if b.header == nil {
		return nil
	}
	return slices.Clip(b.bytes()[:b.header.closed])
}

// open returns the bytes of the open chunk, which the caller may change. They are valid until the buffer changes.
func (b buffer) open() []byte {
	if b.header == nil {
		return nil
	}
	return b.bytes()[b.header.closed:]
}

// extend adds n bytes, n > 0, to the end of the open chunk, and leaves it to the caller to set them.
func (b *buffer) extend(n int) {
	// A buffer grows by a quarter and then some, because doubling would leave a quarter of all buffers unused.
	const minGrowth = 16
	if b.header == nil {
		b.reallocate(nil, nil, n)
	} else if length, capacity := int(b.header.length)+n, int(b.header.capacity); length > capacity {
		b.reallocate(b.closed(), b.open(), max(length, capacity+capacity/4+minGrowth))
	}
	b.header.length += uint32(n)
}

// appendOpen appends to the open chunk.
func (b *buffer) appendOpen(data []byte) {
	if len(data) == 0 {
		return
	}
	b.extend(len(data))
	all := b.bytes()
	copy(all[len(all)-len(data):], data)
}

// appendClosed appends to the closed chunks, and keeps the open one. list must not refer to the buffer.
func (b *buffer) appendClosed(list chunkList) {
	if len(list) == 0 {
		return
	}
	b.extend(len(list))
	rest := b.open()
	copy(rest[len(list):], rest)
	copy(rest, list)
	b.header.closed += uint32(len(list))
}

// dropOpen removes the open chunk.
func (b *buffer) dropOpen() {
	if b.header != nil {
		b.header.length = b.header.closed
	}
}

// dropClosed removes the first n bytes of the closed chunks, and frees all spare capacity.
func (b *buffer) dropClosed(n int) {
	closed, open := b.closed()[n:], b.open()
	b.reallocate(closed, open, len(closed)+len(open))
}
