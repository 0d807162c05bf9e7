package importer

import (
	"bytes"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
)

type writerFunc func([]byte)

func (f writerFunc) Write(p []byte) (int, error) {
	f(p)
	return len(p), nil
}

// Reading a page beyond the end of a mapped file faults, as a bad sector does.
func TestBlockThatIsTruncatedWhileOpenFailsOnlyItsDay(t *testing.T) {
	for _, stage := range []string{"verifying", "converting"} {
		for _, file := range []string{"index", "chunks/000001"} {
			t.Run(stage+"/"+file, func(t *testing.T) {
				source := t.TempDir()
				var all []storage.Series
				for i := range 200 {
					all = append(all, gauge(0, 24, "util", "gpu", strconv.Itoa(i)))
				}
				damaged := writeBlock(t, source, nil, all...)
				writeBlock(t, source, nil, gauge(24, 48, "util"))

				env := newTestEnv(t)
				var minutes atomic.Int64 // With a fast clock, each stage is printed.
				env.Now = func() time.Time { return baseTime.AddDate(1, 0, 0).Add(time.Duration(minutes.Add(1)) * time.Minute) }
				env.Progress = writerFunc(func(line []byte) {
					isDamaged := bytes.Contains(line, []byte(filepath.Base(damaged))) || bytes.Contains(line, []byte("06-15"))
					if isDamaged && bytes.Contains(line, []byte(stage)) {
						require.NoError(t, os.Truncate(filepath.Join(damaged, file), 0))
					}
				})
				require.Error(t, env.run(source, ""))
				require.Equal(t, map[string]int{"16 util{}": 144}, env.sampleCounts())
			})
		}
	}
}
