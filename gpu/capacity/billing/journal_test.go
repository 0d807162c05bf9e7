package billing

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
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
