package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/simulator/fleet"
)

func TestInjectFlag(t *testing.T) {
	in, err := parseInjection("xid=119@2026-01-01T10:00:00+01:00/30m:node-00002/5", time.Now())
	require.NoError(t, err)
	in.Start = in.Start.UTC()
	require.Equal(t, fleet.Injection{
		Kind: "xid", XID: 119, Target: "node-00002/5", Start: time.Date(2026, 1, 1, 9, 0, 0, 0, time.UTC),
		Duration: 30 * time.Minute,
	}, in)
	_, err = parseInjection("hang", time.Now())
	require.ErrorContains(t, err, "want KIND")
}
