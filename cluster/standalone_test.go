package cluster

import (
	"context"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

type unwritableBucket struct{ objstore.Bucket }

func (unwritableBucket) Upload(context.Context, string, io.Reader, ...objstore.ObjectUploadOption) error {
	return io.ErrClosedPipe
}

func TestStandaloneReportsLossWithoutWriting(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	require.NoError(t, bkt.Upload(t.Context(), standaloneObject, strings.NewReader(`{"watermark":1}`)))
	s := NewStandalone(unwritableBucket{bkt}, t.TempDir(), time.UnixMilli(2), slog.New(slog.DiscardHandler))
	for range 2 {
		require.Error(t, s.update(t.Context(), 1))
		require.Equal(t, []series.LostRange{{From: 1, To: 2}}, s.LostRanges())
	}
}
