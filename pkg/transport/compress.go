package transport

import (
	"io"
	"sync"

	"github.com/klauspost/compress/s2"
	"google.golang.org/grpc/encoding"
)

// Compressor is the name of a gRPC compressor that uses S2, a faster and stronger variant of Snappy.
const Compressor = "s2"

// gRPC takes compressors only during initialization.
func init() { encoding.RegisterCompressor(&compressor{}) }

// compressedBlockBytes is the most that is compressed at a time. Readers reject more, so it must not grow.
const compressedBlockBytes = 128 << 10

// compressor implements encoding.Compressor.
type compressor struct{ writers, readers sync.Pool }

func (*compressor) Name() string { return Compressor }

func (c *compressor) Compress(dst io.Writer) (io.WriteCloser, error) {
	w, ok := c.writers.Get().(*s2.Writer)
	if !ok {
		w = s2.NewWriter(nil, s2.WriterConcurrency(1), s2.WriterBlockSize(compressedBlockBytes), s2.WriterFlushOnWrite())
	}
	w.Reset(dst)
	return pooledWriter{w, &c.writers}, nil
}

func (c *compressor) Decompress(src io.Reader) (io.Reader, error) {
	r, ok := c.readers.Get().(*s2.Reader)
	if !ok {
		r = s2.NewReader(nil, s2.ReaderMaxBlockSize(compressedBlockBytes))
	}
	r.Reset(src)
	return pooledReader{r, &c.readers}, nil
}

type pooledWriter struct {
	*s2.Writer
	pool *sync.Pool
}

func (w pooledWriter) Close() error {
	defer w.pool.Put(w.Writer)
	return w.Writer.Close()
}

// pooledReader is closed by gRPC once it has read the message.
type pooledReader struct {
	io.Reader
	pool *sync.Pool
}

func (r pooledReader) Close() error {
	r.pool.Put(r.Reader)
	return nil
}
