package rpc

import (
	"context"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// owner adapts WriteClient to replicate.Ingester.
type owner struct{ *WriteClient }

func (o owner) NewCall(tenant string, b *series.Batch, resend []int) replicate.Call {
	return o.WriteClient.NewCall(tenant, b, resend)
}

// Each of three ingesters already has conflicting values at some timestamps of one series. A sample is stored if two
// ingesters accept it, which must be decided per sample, even for an unsorted mix of floats and histograms.
func TestPerSampleQuorum(t *testing.T) {
	ls := series.FromStrings("__name__", "x")
	float := func(second int, v float64) series.Sample {
		return series.Sample{T: at(time.Duration(second) * time.Second), V: v}
	}
	hist := func(second int, count uint64) series.Histogram {
		h := &histogram.Histogram{Count: count, ZeroCount: count, Sum: 1}
		return series.Histogram{T: at(time.Duration(second) * time.Second), H: h}
	}
	batch := func(floats []series.Sample, histograms ...series.Histogram) *series.Batch {
		e := series.Entry{Labels: ls}
		e.Samples.To = uint32(len(floats))
		e.Histograms.To = uint32(len(histograms))
		return &series.Batch{Samples: floats, Histograms: histograms, Entries: []series.Entry{e}}
	}
	var members []slots.Member
	view := &replicate.View{}
	for i, existing := range []*series.Batch{
		batch([]series.Sample{float(1, -1)}, hist(11, 7)),
		batch([]series.Sample{float(3, -1), float(4, -1)}, hist(12, 7)),
		batch([]series.Sample{float(2, -1), float(4, -1)}),
	} {
		ingester := newIngester(t)
		require.NoError(t, ingester.Append(context.Background(), "a", existing, &series.AppendResult{}))
		members = append(members, slots.Member{Name: string(rune('a' + i))})
		view.Ingesters = append(view.Ingesters, replicate.NewOwner(members[i].Name, owner{dial(t, ingester)}))
	}
	view.Owners = slots.Assign(members, 3)

	send := func() (res series.AppendResult) {
		r := replicate.New(replicate.DefaultConfig(), func() *replicate.View { return view }, nil)
		defer r.Close()
		floats := []series.Sample{float(5, 1), float(2, 1), float(4, 1), float(3, 1), float(1, 1)}
		b := batch(floats, hist(13, 1), hist(11, 1), hist(12, 1))
		require.NoError(t, r.Append(context.Background(), "a", b, &res))
		return res
	}
	// Make ingester c unreachable. Only the floats at 2s and 5s and the histogram at 13s are accepted by both a and b.
	// The other five samples are shed: they get a retryable error.
	third := view.Ingesters[2]
	view.Ingesters[2] = replicate.NewOwner("c", nil)
	res := send()
	require.Equal(t, []int{2, 1, 5}, []int{res.Samples, res.Histograms, res.Shed},
		"samples that the unavailable replica could accept should be retryable: %v", res.ShedErr)
	// With c back, only the float at 4s conflicts on two ingesters.
	view.Ingesters[2] = third
	res = send()
	require.Equal(t, 4, res.Samples, res.Rejected.Error())
	require.Equal(t, 3, res.Histograms, res.Rejected.Error())
	require.Equal(t, 1, res.Rejected.Total(), res.Rejected.Error())
	require.Contains(t, res.Rejected.Error(), "conflicting_value: 1")
}
