package billing

import (
	"bytes"
	"compress/gzip"
	"errors"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/format"
)

func TestOneOfTwoEqualStatementsIsStoredDespiteRetries(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	closeMonth := func() error {
		j := journal{bucket: blocktest.RepeatCreates(bkt), tenant: "a"}
		return j.append(t.Context(), &statement{Month: "2026-11"})
	}
	require.NoError(t, closeMonth())
	require.Len(t, bkt.Objects(), 2, "the statement and its copy")
	require.ErrorContains(t, closeMonth(), "another request")
}

func TestDecodeStatement(t *testing.T) {
	decode := func(text string) (*statement, error) {
		var data bytes.Buffer
		w := gzip.NewWriter(&data)
		_, err := w.Write([]byte(text))
		require.NoError(t, errors.Join(err, w.Close()))
		return decodeStatement(data.Bytes())
	}

	// Labels that are spelled otherwise than the ledger's would become a pair of billing corrections.
	s, err := decode(`{"days": [{"lines": [{"labels": {"team": "\u0061<", "cluster": "c"}, "seconds": 60}]}]}`)
	require.NoError(t, err)
	ledger := billedDay{Lines: lineWriter{}.lines(tally.Amounts{
		{Labels: labels.FromStrings("cluster", "c", "team", "a<"), Value: 60},
	})}
	require.Empty(t, ledger.minus(s.Days[0]))

	_, err = decode(`{"days": [{"lines": [{"labels": {"team": 1}}]}]}`)
	require.ErrorContains(t, err, "labels of a line")
	_, err = decode(`{"format": 1, "days": [`)
	require.Error(t, err)
	_, err = decode(`{"days": "of another type", "format": 2}`)
	require.ErrorIs(t, err, format.ErrNewer)
}
