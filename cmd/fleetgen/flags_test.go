package main

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestInjectFlag(t *testing.T) {
	var out bytes.Buffer
	require.NoError(t, run(t.Context(), []string{
		"failures", "--failures=0", "--convention=slurm", "--from=2026-01-01T00:00:00Z", "--to=2026-01-02T00:00:00Z",
		"--inject=xid=119@2026-01-01T10:00:00+01:00/30m:node-00002/5", "--inject=hang@+1h:r0002",
	}, &out))
	require.Equal(t, "2026-01-01T09:00:00Z 2026-01-01T09:30:00Z gpu-eu-01-node-00002 gpu=5 kind=xid xid=119\n",
		out.String())
	require.ErrorContains(t, run(t.Context(), []string{"failures", "--inject=hang"}, &out), "want KIND")
}
