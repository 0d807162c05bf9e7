package disk

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReadMappedNamesThePlaceOfAPanic(t *testing.T) {
	var page []byte
	var missing *error
	for _, read := range []func() error{
		func() error { panic("bug") },
		func() error { page[1]++; return nil },
		func() error { return *missing },
	} {
		require.ErrorContains(t, ReadMapped(read), "(mapped_test.go:")
	}
}
