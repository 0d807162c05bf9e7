package querier_test

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/querier"
)

// compacted lets a compactor do its work, long after the last sample: all days are there as one then, and no part is.
func compacted(t testing.TB) func(*bucket.Client) {
	return func(b *bucket.Client) {
		cfg := compactor.DefaultConfig(2 * time.Hour)
		cfg.Dir, cfg.MinFreeDisk = filepath.Join(t.TempDir(), "compactor"), 1
		now := time.Now().Add(100 * time.Hour)
		c, err := compactor.New(cfg, compactor.Options{
			Bucket: b, Now: func() time.Time { return now },
			ReplicaLabels: func(string) []string { return querier.DefaultConfig().ReplicaLabels },
		})
		if err != nil {
			t.Fatal(err)
		}
		for range 2 { // days are written, and their parts go
			for c.RunOnce(t.Context()) {
			}
			now = now.Add(3 * time.Hour)
		}
	}
}
