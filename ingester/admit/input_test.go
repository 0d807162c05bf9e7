package admit

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDecideAllowance(t *testing.T) {
	refusal := Decision{Retry, FullMemory}
	free := Memory{Limit: 8000}
	for name, c := range map[string]struct {
		isUsedUp bool
		own      Holding
		s        Series
		t        Tenant
		m        Memory
		want     Decision
	}{
		"a GPU's first series":        {m: free},
		"a flooding GPU cannot retry": {isUsedUp: true, m: free, want: Decision{Reject, FullMemory}},
		"history can retry":           {isUsedUp: true, s: Series{IsHistorical: true}, m: free, want: refusal},
		"no room for label names":     {s: Series{HasNewName: true}, t: Tenant{LabelNames: MaxLabelNames}, want: refusal},

		"below an eighth of the free bytes": {own: Holding{Bytes: 19}, t: Tenant{Allowances: Holding{Bytes: 80}}, m: free},
		"at an eighth of the free bytes": {
			own: Holding{Bytes: 20}, t: Tenant{Allowances: Holding{Bytes: 80}}, m: free, want: refusal,
		},
		"below an eighth of the free series": {own: Holding{Series: 9}, t: Tenant{MaxSeries: 160}},
		"at an eighth of the free series":    {own: Holding{Series: 10}, t: Tenant{MaxSeries: 160}, want: refusal},

		"memory is below 87%": {m: Memory{Limit: 1000, Full: true, Level: 869}},
		"memory is at 87%":    {m: Memory{Limit: 1000, Full: true, Level: 870}, want: refusal},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, c.want, DecideAllowance(refusal, c.isUsedUp, c.own, c.s, c.t, c.m))
		})
	}
}
