package state

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Active compactors own the jobs. The active ingesters, a and b, take over once no compactor has been alive for more
// than RestartTimeout. Until then, nobody owns a job. A starting compactor owns none, but restarts that timeout.
func TestCompactors(t *testing.T) {
	const (
		ingesters = "member a\nmember b\nmember dead dead=0\nmember leaving state=leaving\n"
		running   = ingesters + "member c roles=compactor"
		starting  = running + " state=starting"
		killed    = running + " dead=0"
		// Only the first read of the registry counts as seeing a compactor. Ingesters take over 10 minutes after that.
		recorded = ingesters + "entry b has-compactor"
	)
	type step struct {
		minute  int
		cluster string // In the syntax of TestDataDriven. Empty before the first read of the registry.
		owners  string
	}
	for _, tc := range []struct {
		name  string
		steps []step
	}{
		{"no compactor", []step{{0, "", ""}, {0, ingesters, "a b"}, {1, running, "c"}}},
		{"clean restart", []step{{0, running, "c"}, {1, ingesters, ""}, {9, starting, ""}, {19, ingesters, ""}}},
		{"killed", []step{{0, running, "c"}, {10, killed, ""}, {11, killed, "a b"}, {12, running, "c"}}},
		{"removed", []step{{0, running, "c"}, {10, recorded, ""}, {11, recorded, "a b"}}},
		{"ingester restarts", []step{{0, "", ""}, {1, recorded, ""}, {11, recorded, ""}, {12, recorded, "a b"}}},
		{"other compactor", []step{{0, running, "c"}, {1, killed + "\nmember d roles=(ingester,compactor)", "d"}}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := Initial(1)
			cfg := Config{NodeName: "a", ReplicationFactor: 1, RestartTimeout: 10 * time.Minute}
			for _, step := range tc.steps {
				in := Input{Now: noon.Add(time.Duration(step.minute) * time.Minute), StartedAt: noon}
				in.Gossip, in.Registry, _ = parseCluster(t, ingesters)
				if step.cluster != "" {
					in.Gossip, in.Registry, _ = parseCluster(t, step.cluster)
					in.RegistryReadAt = in.Now
				}
				s = Next(s, cfg, in)
				owners := map[string]bool{}
				for job := range 100 {
					for _, m := range in.Gossip.Members {
						if s.Compactors.Owns(fmt.Sprint(job), m.Name) {
							owners[m.Name] = true
						}
					}
				}
				require.Equal(t, step.owners, strings.Join(slices.Sorted(maps.Keys(owners)), " "), "minute %d", step.minute)
			}
		})
	}
}
