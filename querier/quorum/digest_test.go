package quorum

import (
	"context"
	"errors"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
)

// divisibleIngester offers a digest read.
type divisibleIngester struct {
	source.Recent
	selection *divisibleSelection
}

func (d divisibleIngester) Scan(context.Context, source.Request) (source.Selection, error) {
	return d.selection, nil
}

// divisibleSelection has streams that fail.
type divisibleSelection struct {
	source.Selection
	digests []source.Digest
	series  int
	share   *source.Share // What it was asked for. Nil stands for everything.
}

func (d *divisibleSelection) Digests() []source.Digest { return d.digests }
func (d *divisibleSelection) Summary() source.Summary  { return source.Summary{Series: d.series} }
func (d *divisibleSelection) HAReplicas() []string     { return []string{"a"} }
func (d *divisibleSelection) Close()                   {}

func (d *divisibleSelection) Streams(context.Context, source.IDRange) []source.Stream {
	return []source.Stream{func() (*source.Batch, error) { return nil, errors.New("disk failure") }}
}

func (d *divisibleSelection) StreamsOf(ctx context.Context, ids source.IDRange, share source.Share) []source.Stream {
	d.share = &share
	return d.Streams(ctx, ids)
}

// scanDivisible scans three ingesters, of which the last is preferred. They agree on group 1, the first differs on
// group 2, and none knows the checksum of group 3. Each group has ten series.
func scanDivisible(t *testing.T, output *source.Output, series int) (*Store, source.Selection, []*divisibleSelection) {
	fx := newFixture(t, 3).withZones(3)
	fx.store.cfg.Zone = "zone-2"
	var members []*divisibleSelection
	for i := range fx.view.Members {
		member := &divisibleSelection{series: series, digests: []source.Digest{
			{Group: 1, Series: 10, Known: true}, {Group: 2, Series: 10, Known: true}, {Group: 3, Series: 10},
		}}
		fx.view.Members[i].Ingester = divisibleIngester{selection: member}
		members = append(members, member)
	}
	members[0].digests[1].Checksum++

	req := fx.request()
	req.Output = output
	sel, err := fx.store.Scan(t.Context(), req)
	require.NoError(t, err)
	t.Cleanup(sel.Close)
	return fx.store, sel, members
}

func TestDigestReadFetchesEqualCopiesOnce(t *testing.T) {
	const series = source.FewSeries + 1
	store, sel, members := scanDivisible(t, &source.Output{}, series)
	streams := sel.Streams(t.Context(), source.IDRange{})
	disputed := []source.Group{2, 3}
	require.Equal(t, &source.Share{Joint: disputed}, members[0].share)
	require.Equal(t, &source.Share{Joint: disputed}, members[1].share)
	require.Equal(t, &source.Share{Sole: []source.Group{1}, Joint: disputed}, members[2].share)

	require.Equal(t, []string{"a"}, sel.HAReplicas())
	require.Equal(t, 3*series, sel.Summary().Series)
	require.Equal(t, 10, sel.Summary().Matched)
	require.Equal(t, 20, sel.Summary().Refetched)
	require.EqualValues(t, 10, testutil.ToFloat64(store.metrics.matched))
	require.EqualValues(t, 20, testutil.ToFloat64(store.metrics.refetched))

	// The others are a quorum, but they do not send group 1.
	_, err := streams[0]()
	require.ErrorIs(t, err, replicas.ErrUnconfirmed)
	require.EqualValues(t, 1, testutil.ToFloat64(store.metrics.hedged.WithLabelValues(hedgeFailure)))
	require.EqualValues(t, 1, testutil.ToFloat64(store.metrics.failures.WithLabelValues("ingester-02")))
}

func TestReadIsNotDivided(t *testing.T) {
	for _, c := range []struct {
		name   string
		output *source.Output
		series int
	}{
		{"few series", &source.Output{}, source.FewSeries},
		{"not requested", nil, source.FewSeries + 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, sel, members := scanDivisible(t, c.output, c.series)
			_, err := sel.Streams(t.Context(), source.IDRange{})[0]()
			require.NoError(t, err, "the other two have sent everything")
			require.Nil(t, members[0].share)
		})
	}
}
