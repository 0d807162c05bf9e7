package head

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"os"

	"github.com/prometheus/prometheus/tsdb/fileutil"
)

// chunkSorter takes the chunks of a block's series in the order of the chunk files, and returns them by rank, which is
// the position of a series in the block. Reading the chunk files by rank would fetch each page from disk many times,
// unless all fit in the page cache.
//
// It distributes the chunks among temporary files, each for a range of ranks. Only one of those has to be in the page
// cache at a time, and each is deleted once read, so the block takes over their space. A file has a frame per series:
//
//	payload = rank:uvarint chunkList
type chunkSorter struct {
	unread  []sortFile
	lists   []chunkList        // Those of the file that is being read. Each file has len(lists) ranks.
	mapped  *fileutil.MmapFile // That file, or nil.
	scratch []byte
}

type sortFile struct {
	file *os.File
	out  *bufio.Writer
}

const (
	maxSortFiles    = 128
	minRanksPerFile = 1024
	sortBufferBytes = 32 << 10 // For each file.
)

// open creates the files for the given number of series. Even if it fails, the caller must call close.
func (s *chunkSorter) open(dir string, numSeries int) error {
	s.lists = make([]chunkList, max(minRanksPerFile, numSeries/maxSortFiles+1))
	for first := 0; first < numSeries; first += len(s.lists) {
		f, err := os.CreateTemp(dir, "sorting-*")
		if err != nil {
			return err
		}
		s.unread = append(s.unread, sortFile{file: f, out: bufio.NewWriterSize(f, sortBufferBytes)})
	}
	return nil
}

func (s *chunkSorter) add(rank uint32, list chunkList) error {
	var encoded [binary.MaxVarintLen32]byte
	s.scratch = appendFrame(s.scratch[:0], binary.AppendUvarint(encoded[:0], uint64(rank)), list)
	_, err := s.unread[int(rank)/len(s.lists)].out.Write(s.scratch)
	return err
}

// get returns chunks that are valid until the next call. It must be called for each rank in turn, after the last add.
func (s *chunkSorter) get(rank int) (chunkList, error) {
	if rank%len(s.lists) == 0 {
		if err := s.readNextFile(); err != nil {
			return nil, err
		}
	}
	list := s.lists[rank%len(s.lists)]
	if list == nil {
		return nil, errors.New("a temporary file has been truncated")
	}
	return list, nil
}

func (s *chunkSorter) readNextFile() (err error) {
	s.unmap()
	next := s.unread[0]
	s.unread = s.unread[1:]
	if err := errors.Join(next.out.Flush(), next.file.Close()); err != nil {
		return err
	}
	if s.mapped, err = fileutil.OpenMmapFile(next.file.Name()); err != nil {
		return err
	}
	clear(s.lists)
	intact := guardRead(func() bool {
		for rest := s.mapped.Bytes(); len(rest) > 0; rest = rest[frameSize(rest):] {
			payload, ok := parseFrame(rest)
			if !ok {
				return false
			}
			rank, list := cutUvarint(payload)
			s.lists[int(rank)%len(s.lists)] = list
		}
		return true
	})
	if !intact {
		return fmt.Errorf("temporary file %s is corrupt", next.file.Name())
	}
	return os.Remove(next.file.Name())
}

func (s *chunkSorter) unmap() {
	if s.mapped != nil {
		s.mapped.Close() // The file was only read, so an error loses nothing.
		s.mapped = nil
	}
}

// close leaves any unread files in their directory.
func (s *chunkSorter) close() {
	s.unmap()
	for _, f := range s.unread {
		f.file.Close()
	}
}
