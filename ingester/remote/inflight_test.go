package remote

import (
	"context"
	"fmt"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	wire "github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// slow takes batches, and keeps each until it may go on.
type slow struct {
	took chan struct{}
	goOn chan struct{}
}

func (s slow) Append(context.Context, string, *series.Batch, *series.Appended) error {
	s.took <- struct{}{}
	<-s.goOn
	return nil
}

// However many distributors send batches to an ingester that is slow, it has no more in hand than it may. Batches of known series go on for longer.
func TestWritesInHandAreBounded(t *testing.T) {
	const bound = 1 << 20
	reg := prometheus.NewPedanticRegistry()
	ingester := slow{make(chan struct{}), make(chan struct{})}
	s := NewServer(ingester, bound, reg)
	client := &Client{}
	fresh, known := &series.Batch{}, &series.Batch{}
	for i := range 100 {
		e := series.Entry{Samples: series.Range{From: uint32(i), To: uint32(i + 1)}}
		e.Labels = series.FromStrings("__name__", "x", "i", fmt.Sprintf("%0100d", i))
		fresh.Samples, fresh.Entries = append(fresh.Samples, series.Sample{T: at(0)}), append(fresh.Entries, e)
		e.Ref = series.Ref{Epoch: 1, ID: uint64(i + 1)}
		known.Samples, known.Entries = append(known.Samples, series.Sample{T: at(0)}), append(known.Entries, e)
	}
	send := func(b *series.Batch) (chan error, bool) {
		ended := make(chan error, 1)
		go func() {
			_, err := s.Append(context.Background(), &client.Begin("a", b).in)
			ended <- err
		}()
		select {
		case <-ingester.took:
			return ended, true
		case err := <-ended:
			ended <- err
			return ended, false
		}
	}
	var inHand []chan error
	sendAll := func(b *series.Batch, most int) {
		for range 1000 {
			ended, taken := send(b)
			if !taken {
				err := wire.FromStatus("ingester a", <-ended)
				require.ErrorContains(t, err, fmt.Sprintf("at most %d are allowed", most))
				require.Equal(t, series.Unavailable, series.KindOf(err))
				return
			}
			inHand = append(inHand, ended)
		}
		t.Fatal("there is no bound")
	}
	sendAll(fresh, bound/2)
	sendAll(known, bound)
	used := s.inflight.used.Load()
	require.Greater(t, used, int64(bound)-1)
	require.Less(t, used, int64(bound+bound/8))
	require.Equal(t, 2.0, testutil.ToFloat64(s.inflight.refused))

	close(ingester.goOn)
	for _, ended := range inHand {
		require.NoError(t, <-ended)
	}
	require.Zero(t, s.inflight.used.Load())
	_, taken := send(fresh)
	require.True(t, taken, "there is room again")
}

// What is larger than the bound passes when nothing else is in hand.
func TestLargeWritesPass(t *testing.T) {
	s := NewServer(counting{}, 2, nil)
	_, err := s.Append(context.Background(), &ingesterpb.AppendRequest{Tenant: "a", Refs: []int64{1}, Times: []int64{1}, Values: []float64{1}})
	require.NoError(t, err)
	require.Zero(t, s.inflight.used.Load())
}
