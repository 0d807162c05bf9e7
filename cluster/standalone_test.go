package cluster

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
)

type unwritableBucket struct{ objstore.Bucket }

func (unwritableBucket) Upload(context.Context, string, io.Reader, ...objstore.ObjectUploadOption) error {
	return io.ErrClosedPipe
}

func newStandalone(bkt objstore.Bucket, dir string, nowMillis int64) *Standalone {
	return NewStandalone(bkt, dir, time.UnixMilli(nowMillis), slog.New(slog.DiscardHandler))
}

func TestStandaloneReportsLossWithoutWriting(t *testing.T) {
	t.Parallel()
	bkt := objstore.NewInMemBucket()
	// An earlier disk had uploaded all samples before time 1, its watermark. A process starts on an empty disk at time
	// 2, so the time in between is lost. The argument of sync is the current watermark.
	require.NoError(t, bkt.Upload(t.Context(), standaloneObject, strings.NewReader(`{"watermark":1}`)))
	s := newStandalone(unwritableBucket{bkt}, t.TempDir(), 2)
	for range 2 {
		require.Error(t, s.sync(t.Context(), 1))
		require.Equal(t, []series.LostRange{{MinTime: 1, MaxTime: 2}}, s.LostRanges())
		require.ErrorContains(t, s.Ready(), standaloneObject, "the loss of this disk would go unnoticed")
	}
}

// A lost range survives both a restart without the bucket and the loss of the disk, until it is dismissed.
func TestStandaloneKeepsLostRanges(t *testing.T) {
	t.Parallel()
	bkt := objstore.NewInMemBucket()
	dir := t.TempDir()
	s := newStandalone(bkt, dir, 10)
	require.NoError(t, s.ReportLoss(series.LostRange{MinTime: 1, MaxTime: 3}))
	require.NoError(t, s.ReportLoss(series.LostRange{MinTime: 2, MaxTime: 4}))
	require.Error(t, s.Ready()) // The bucket has no record of this disk until the first sync.
	want := []series.LostRange{{MinTime: 1, MaxTime: 4}}
	s = newStandalone(bkt, dir, 20)
	require.Equal(t, want, s.LostRanges())
	require.NoError(t, s.sync(t.Context(), 15))
	require.NoError(t, s.Ready())
	// The disk remembers that its record was uploaded, so a restart is ready without a sync.
	require.NoError(t, newStandalone(unwritableBucket{bkt}, dir, 21).Ready())
	require.Equal(t, want, s.LostRanges())

	dir = t.TempDir()
	s = newStandalone(bkt, dir, 30)
	require.NoError(t, s.sync(t.Context(), 25))
	// A new disk loses the time from the old disk's last watermark to the start of the new process.
	require.Equal(t, append(want, series.LostRange{MinTime: 15, MaxTime: 30}), s.LostRanges())

	mux := http.NewServeMux()
	w := httptest.NewRecorder()
	s.Register(mux)
	mux.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/cluster/forget?lost_ranges=true", nil))
	require.Equal(t, http.StatusOK, w.Code)
	require.Empty(t, newStandalone(bkt, dir, 40).LostRanges())

	// An unreadable record counts as the loss of everything before the process started. A nil bucket stands for one on
	// the same disk.
	require.NoError(t, os.WriteFile(filepath.Join(dir, standaloneFile), []byte("{"), 0o666))
	require.Equal(t, []series.LostRange{{MaxTime: 50}}, newStandalone(nil, dir, 50).LostRanges(), "corrupt record")
}

func TestStandaloneLeavesNewerRecordAlone(t *testing.T) {
	t.Parallel()
	bkt := objstore.NewInMemBucket()
	running := newStandalone(bkt, t.TempDir(), 10)
	require.NoError(t, running.sync(t.Context(), 5))
	require.NoError(t, bkt.Upload(t.Context(), standaloneObject, strings.NewReader(`{"format":2}`)))
	before := bkt.Objects()
	// Any watermark but 5 would do: sync contacts the bucket only if its record has changed.
	require.ErrorIs(t, running.sync(t.Context(), 4), format.ErrNewer)
	successor := newStandalone(bkt, t.TempDir(), 20)
	require.ErrorIs(t, successor.sync(t.Context(), 15), format.ErrNewer)
	require.Error(t, successor.Ready())
	require.Equal(t, before, bkt.Objects())
}
