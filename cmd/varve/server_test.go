package main

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// In a pod the host's name is none of a machine.
func TestPodsAreToldToNameTheirMachine(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
	for _, host := range []string{"", "--node.host=machine"} {
		args := []string{"--target=ingester", "--web.listen-address=127.0.0.1:0", "--grpc.listen-address=127.0.0.1:0", "--storage.path=" + t.TempDir()}
		if host != "" {
			args = append(args, host)
		}
		f, err := parseFlags(args, io.Discard, io.Discard)
		require.NoError(t, err)
		var log bytes.Buffer
		v, err := newVarve(t.Context(), f, slog.New(slog.NewTextHandler(&log, nil)))
		require.NoError(t, err)
		require.NoError(t, errors.Join(v.listener.Close(), v.cluster.Close(t.Context()), v.bucket.Close()))
		require.Equal(t, host == "", strings.Contains(log.String(), "spec.nodeName"), log.String())
	}
}

func TestStandaloneReadiness(t *testing.T) {
	f, err := parseFlags([]string{"--web.listen-address=127.0.0.1:0", "--storage.path=" + t.TempDir()}, io.Discard, io.Discard)
	require.NoError(t, err)
	v, err := newVarve(t.Context(), f, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	defer func() { require.NoError(t, errors.Join(v.stop(), v.listener.Close())) }()
	require.NoError(t, v.start(t.Context()))
	v.ingester.StopWrites() // Only affects readiness in a cluster.
	require.NoError(t, v.ready())
	require.NoError(t, v.readyForNext())
}
