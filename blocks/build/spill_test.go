package build

import (
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

func TestDamagedSpillYieldsNoLabels(t *testing.T) {
	want := []labels.Label{{Name: "node", Value: "n1"}}
	for name, damage := range map[string]struct {
		offset int64
		bytes  []byte
	}{
		"zeros":         {0, make([]byte, spillHeaderBytes)},
		"a huge length": {4, []byte{0xff, 0xff, 0xff, 0x7f}},
		"another label": {spillHeaderBytes + 4, []byte("m")},
	} {
		t.Run(name, func(t *testing.T) {
			s, err := newSpill(t.TempDir())
			require.NoError(t, err)
			defer s.close()
			damaged, intact := s.add(want), s.add(want)
			require.NoError(t, s.out.Flush())
			_, err = s.file.WriteAt(damage.bytes, damage.offset)
			require.NoError(t, err)

			_, err = s.get(nil, damaged)
			require.ErrorContains(t, err, "is corrupt at offset 0")
			got, err := s.get(nil, intact)
			require.NoError(t, err)
			require.Equal(t, want, got)
		})
	}
}
