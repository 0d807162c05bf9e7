package main

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// liveMemory returns the bytes of the live heap and of stacks. Only a test that is not parallel can rely on it.
func liveMemory() int64 {
	runtime.GC()
	runtime.GC() // This empties the pools.
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc + stats.StackInuse)
}

func TestWritesGoOnDuringAFloodOfHeaders(t *testing.T) {
	credentials := fmt.Sprintf("- {name: sender, tenants: [a], scopes: [write], token_sha256: %x}",
		sha256.Sum256([]byte("t")))
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--memory.limit=512MiB",
		"--auth.credentials-file="+writeConfig(t, credentials))
	s.waitReady(t, http.StatusOK, "ready")
	write := func(metric, connection string) {
		p := &patient{at: time.Now(), encoder: remotewrite.NewEncoder(remotewrite.Protocol1)}
		p.add(metric, 1, 0)
		code, body := s.requestWith(t, http.MethodPost, "/api/v1/write", string(p.encoder.Snappy()),
			"Authorization", "Bearer t", "Connection", connection)
		require.Equal(t, http.StatusNoContent, code, body)
	}
	write("before", "keep-alive")

	before := liveMemory()
	unfinished := "POST /api/v1/write HTTP/1.1\r\nHost: x\r\nPadding: " + strings.Repeat("x", 110_000)
	for i := range scaled(1000, 5000) {
		conn, err := net.Dial("tcp", s.listener.Addr().String())
		require.NoError(t, err)
		defer conn.Close()
		_, _ = io.WriteString(conn, unfinished) // The server may have closed it already.
		if i%100 == 99 {
			write(fmt.Sprint("during", i), "close") // The next write needs a new connection.
		}
	}
	// A connection that has just been closed keeps its memory until its goroutine runs. The wait must be shorter than the
	// timeout for headers, which would end the flood.
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		assert.Less(c, liveMemory()-before, s.flags.memory.connections)
	}, 5*time.Second, 100*time.Millisecond)
}
