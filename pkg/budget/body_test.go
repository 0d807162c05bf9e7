package budget

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

func TestUnfinishedBodiesAffectOnlyTheirTenant(t *testing.T) {
	t.Parallel()
	handler := NewPool(MaxBufferedMemory).BufferBody(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
	})
	post := func(name string, body io.Reader) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		handler(w, httptest.NewRequestWithContext(tenant.NewContext(t.Context(), name), http.MethodPost, "/", body))
		return w
	}

	unfinished, sender := io.Pipe()
	result := make(chan int)
	go func() { result <- post("slow", unfinished).Code }()
	// The empty write returns when the handler reads again, by which time it has reserved the whole body.
	for _, size := range []int{MaxBufferedBody, 0} {
		_, err := sender.Write(make([]byte, size))
		require.NoError(t, err)
	}
	large := strings.Repeat("x", MaxBufferedBody)
	require.Equal(t, http.StatusServiceUnavailable, post("slow", strings.NewReader(large)).Code)
	ordinary := strings.Repeat("x", MaxBufferedBody/8)
	require.Equal(t, len(ordinary), post("other", strings.NewReader(ordinary)).Body.Len())

	require.NoError(t, sender.Close())
	require.Equal(t, http.StatusOK, <-result)
	require.Equal(t, http.StatusOK, post("slow", strings.NewReader(large)).Code)
}
