package api

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
)

type deadlineRecorder struct {
	*httptest.ResponseRecorder
	deadline time.Time
}

func (r *deadlineRecorder) SetWriteDeadline(t time.Time) error {
	r.deadline = t
	return nil
}

// A query can be preempted after it has produced its result, but before it has written the first byte.
// Preemption cancels a query in order to free its memory for writes.
func TestPreemptionBeforeFirstWrite(t *testing.T) {
	cases := []struct {
		name    string
		code    int
		aborted bool
	}{
		{name: "a result is aborted", code: http.StatusOK, aborted: true},
		{name: "an error is still sent", code: http.StatusServiceUnavailable, aborted: false},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			ctx, b, err := budget.NewPool(1<<20).Admit(context.Background(), 1<<20)
			require.NoError(t, err)
			recorder := &deadlineRecorder{ResponseRecorder: httptest.NewRecorder()}
			w := newDeadlineWriter(recorder, time.Hour)
			stop := w.abortOnInterruption(ctx)
			b.Preempt()
			stop() // Waits for the callback that Preempt has triggered.
			w.WriteHeader(c.code)
			_, err = w.Write([]byte("{}"))
			require.NoError(t, err)
			// An abort moves the write deadline to the present. The recorder does not enforce it, so Write has
			// succeeded.
			require.Equal(t, c.aborted, !recorder.deadline.After(time.Now()))
			b.Close()
		})
	}
}
