package main

import (
	"encoding/binary"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// flipPostingsBit damages the last list of postings in a TSDB index, which may be memory-mapped.
func flipPostingsBit(t *testing.T, path string) {
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	// The file ends with the offset of the table that follows the postings, and a checksum.
	at := binary.BigEndian.Uint64(content[len(content)-12:]) - 6
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	defer f.Close()
	_, err = f.WriteAt([]byte{content[at] ^ 1}, int64(at))
	require.NoError(t, err)
}

func TestCorruptLocalBlockIsReadFromBucket(t *testing.T) {
	t.Parallel()
	for name, path := range map[string]string{
		"query": "query?query=x", "series": "series?match[]=x", "label values": "label/__name__/values?match[]=x",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			s, _ := startServer(t, "--storage.path="+dir)
			s.waitReady(t, http.StatusOK, "")
			s.writeSample(t)
			code, body := s.request(t, http.MethodPost, "/ingester/flush", "")
			require.Less(t, code, 300, body)
			indexes, err := filepath.Glob(filepath.Join(dir, "ingester", "*", "*", "index"))
			require.NoError(t, err)
			require.Len(t, indexes, 1)
			flipPostingsBit(t, indexes[0])

			code, body = s.request(t, http.MethodGet, "/api/v1/"+path, "")
			require.Equal(t, http.StatusOK, code, body)
			require.Contains(t, body, `"x"`)
			require.NotContains(t, body, "warnings")
		})
	}
}
