package holders

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// What the bucket has of a time nobody needs to be asked for, whatever is wrong with him. That is looked up only where it matters.
func TestWhoHasAllInTheBucketIsNotMissed(t *testing.T) {
	for name, silence := range map[string]func(r *rig, i int){
		"gone":     func(r *rig, i int) { r.gone(i) },
		"fails":    func(r *rig, i int) { r.fakes[i].err = errors.New("down") },
		"hangs":    func(r *rig, i int) { r.fakes[i].hang = make(chan struct{}) },
		"has lost": func(r *rig, i int) { r.view.Members[i].Lost = r.view.Members[i].Holds },
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t, 3)
			r.give("m n 0", []point{{1, 7}})
			floors, asked := map[string]int64{}, atomic.Int64{}
			r.view.InBucket = func(_ context.Context, member string, upTo int64) bool {
				asked.Add(1)
				return upTo < floors[member]
			}
			if name == "hangs" {
				r.patience(time.Second)
			}
			silence(r, 0)
			got, _, err := r.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)
			require.Len(t, got, 1)
			require.Zero(t, asked.Load(), "one of three may be silent")

			silence(r, 1)
			query := func(ctx context.Context) error {
				got, warnings, err := r.query(ctx, eq("__name__", "m"))
				require.Empty(t, warnings)
				if err == nil {
					require.Len(t, got, 1, "the third one is asked")
					_, err = r.others(ctx)["label values"]()
					require.NoError(t, err)
				}
				return err
			}
			floors["ingester-00"], floors["ingester-01"] = 100, 100
			short, cancel := context.WithTimeout(t.Context(), time.Second) // those that hang are waited for
			defer cancel()
			require.Error(t, query(short), "the query is of up to 100")
			require.LessOrEqual(t, asked.Load(), int64(2), "each is looked up once")
			floors["ingester-01"] = 101
			require.NoError(t, query(t.Context()), "the other one is the only one that is missing")
		})
	}
}

// Exemplars, metadata and numbers of series are with the ingesters only.
func TestTheBucketHasSamplesOnly(t *testing.T) {
	r := newRig(t, 3)
	r.gone(0)
	r.gone(1)
	r.view.InBucket = func(_ context.Context, _ string, upTo int64) bool { return upTo <= 100 }
	others := r.others(t.Context())
	for name, want := range map[string]bool{"label values": true, "label names": true, "exemplars": false, "metadata": false, "stats": false} {
		_, err := others[name]()
		require.Equal(t, want, err == nil, "%s: %v", name, err)
	}
}
