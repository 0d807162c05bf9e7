package billing

import (
	"bytes"
	"compress/gzip"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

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
	ledger := billedDay{Lines: []lineItem{
		{Labels: newLabelSet(map[string]string{"cluster": "c", "team": "a<"}), Seconds: 60},
	}}
	require.Empty(t, ledger.minus(s.Days[0]))

	// A line must inherit nothing from those of the day before.
	s, err = decode(`{"days": [{"lines": [{"labels": {"team": "a"}, "seconds": 1, "per_hour": 2, "cause": "late"}]},
		{"lines": [{}]}, {"lines": null}]}`)
	require.NoError(t, err)
	require.Equal(t, []billedDay{
		{Lines: []lineItem{{Labels: `{"team":"a"}`, Seconds: 1, PerHour: 2, Cause: "late"}}},
		{Lines: []lineItem{{Labels: "{}"}}}, {},
	}, s.Days)

	_, err = decode(`{"days": [{"lines": [{"labels": {"team": 1}}]}]}`)
	require.ErrorContains(t, err, "labels of a line")
	_, err = decode(`{"format": 1, "days": [`)
	require.Error(t, err)
	_, err = decode(`{"days": "of another type", "format": 2}`)
	require.ErrorIs(t, err, format.ErrNewer)
}

func TestChecksumOfStatementIsVerified(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	j := journal{bucket: bkt, tenant: "a"}
	require.NoError(t, j.append(t.Context(), &statement{Month: "2026-11"}))
	data := bytes.Clone(bkt.Objects()[j.name(1)])
	_, err := decodeStatement(data)
	require.NoError(t, err)

	data[len(data)-8]++ // The last eight bytes are the checksum and the length.
	_, err = decodeStatement(data)
	require.ErrorContains(t, err, "checksum")
}

func TestStatementWithDamagedFormatIsReadFromItsCopy(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	j := journal{bucket: bkt, tenant: "a"}
	require.NoError(t, j.append(t.Context(), &statement{Month: "2026-11"}))

	var data bytes.Buffer
	w, err := gzip.NewWriterLevel(&data, gzip.NoCompression)
	require.NoError(t, err)
	_, err = w.Write([]byte(`{"format":1,"month":"2026-11"}`))
	require.NoError(t, errors.Join(err, w.Close()))
	damaged := bytes.Replace(data.Bytes(), []byte(`"format":1`), []byte(`"format":3`), 1)
	require.NoError(t, bkt.Upload(t.Context(), j.name(1), bytes.NewReader(damaged)))

	s, err := j.read(t.Context(), 1)
	require.NoError(t, err)
	require.Equal(t, "2026-11", s.Month)
}
