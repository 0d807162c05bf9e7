package rpc

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// blockingAppender blocks every Append until release is closed.
type blockingAppender struct {
	entered chan struct{}
	release chan struct{}
}

func (s blockingAppender) Append(context.Context, string, *series.Batch, *series.AppendResult) error {
	s.entered <- struct{}{}
	<-s.release
	return nil
}

// Requests with labels are rejected at half the limit, and requests by reference at the full limit.
func TestInflightLimit(t *testing.T) {
	const limit = 1 << 20
	reg := prometheus.NewPedanticRegistry()
	ingester := blockingAppender{entered: make(chan struct{}), release: make(chan struct{})}
	s := NewWriteServer(ingester, limit, reg)
	client := &WriteClient{}
	labeled, byRef := &series.Batch{}, &series.Batch{}
	for i := range 100 {
		e := series.Entry{Samples: series.Range{From: uint32(i), To: uint32(i + 1)}}
		e.Labels = series.FromStrings("__name__", "x", "i", fmt.Sprintf("%0100d", i))
		labeled.Samples = append(labeled.Samples, series.Sample{T: at(0)})
		labeled.Entries = append(labeled.Entries, e)
		e.Ref = series.Ref{Epoch: 1, ID: uint64(i + 1)} // The client then omits the labels.
		byRef.Samples = append(byRef.Samples, series.Sample{T: at(0)})
		byRef.Entries = append(byRef.Entries, e)
	}
	tenant := "a"
	send := func(b *series.Batch) (chan error, bool) {
		done := make(chan error, 1)
		go func() {
			_, err := s.Append(context.Background(), &client.NewCall(tenant, b, nil).in)
			done <- err
		}()
		select {
		case <-ingester.entered:
			return done, true
		case err := <-done:
			done <- err
			return done, false
		}
	}
	var pending []chan error
	sendAll := func(b *series.Batch, wantLimit int) {
		for range 1000 {
			done, admitted := send(b)
			if !admitted {
				err := transport.FromStatus("ingester a", <-done)
				require.ErrorContains(t, err, fmt.Sprintf("(limit %d)", wantLimit))
				require.Equal(t, series.Unavailable, series.KindOf(err))
				return
			}
			pending = append(pending, done)
		}
		t.Fatal("limit not enforced")
	}
	sendAll(labeled, limit/2)
	sendAll(byRef, limit)
	// The check excludes a request's own size, so the last one admitted can overshoot the limit. The eighth is only a
	// loose bound on the size of one request. Each sendAll has ended with one rejection.
	used := s.inflight.quota.Used()
	require.Greater(t, used, int64(limit)-1)
	require.Less(t, used, int64(limit+limit/8))
	require.Equal(t, 2.0, testutil.ToFloat64(s.inflight.rejected))

	tenant = "b"
	done, admitted := send(labeled)
	require.True(t, admitted, "another tenant is below its share")
	pending = append(pending, done)

	close(ingester.release)
	for _, done := range pending {
		require.NoError(t, <-done)
	}
	require.Zero(t, s.inflight.quota.Used())
	_, admitted = send(labeled)
	require.True(t, admitted, "request should be admitted after the others finish")
}

// A request larger than the limit is admitted if no other is in flight.
func TestInflightLimitOversizedRequest(t *testing.T) {
	s := NewWriteServer(countingAppender{}, 2, nil)
	in := &ingesterpb.AppendRequest{Tenant: "a", Refs: []int64{1}, Timestamps: []int64{1}, Values: []float64{1}}
	_, err := s.Append(context.Background(), in)
	require.NoError(t, err)
	require.Zero(t, s.inflight.quota.Used())
}

// Each request has 100 kB, which resolve to 64 MB of labels.
func TestResolvedLabelsAreReserved(t *testing.T) {
	const numSeries, labelBytes = 1000, 64_000
	shared := strings.Repeat("x", labelBytes)
	b := &series.Batch{}
	for i := range numSeries {
		e := series.Entry{Samples: series.Range{From: uint32(i), To: uint32(i + 1)}}
		e.Labels = series.FromStrings("__name__", "x", "i", fmt.Sprint(i), "shared", shared)
		b.Samples = append(b.Samples, series.Sample{T: at(0)})
		b.Entries = append(b.Entries, e)
	}
	in := &new(WriteClient).NewCall("a", b, nil).in

	s := NewWriteServer(countingAppender{}, 16<<20, nil)
	account := s.inflight.quota.Open(fair.Client{Tenant: "a"})
	defer account.Close()
	first, err := s.inflight.admit(account, in)
	require.NoError(t, err)
	second, err := s.inflight.admit(account, in)
	require.NoError(t, err, "neither has resolved its labels yet")

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	require.NoError(t, new(request).decode(in, &first))
	runtime.ReadMemStats(&after)
	require.InEpsilon(t, numSeries*labelBytes, first.bytes, 0.01)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(2*numSeries*labelBytes))

	err = new(request).decode(in, &second)
	require.ErrorIs(t, err, errOverloaded)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.Less(t, second.bytes, int64(2*maxArenaBytes))

	first.release()
	second.release()
	require.Zero(t, s.inflight.quota.Used())
}
