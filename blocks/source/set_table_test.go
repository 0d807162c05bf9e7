package source

import (
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func TestSetTableMatchesMapDespiteCollisions(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		table := NewSetTable[*LabelSet]()
		table.hash = func(key SetKey) uint64 { return uint64(key.Len()) }
		model := map[SetKey]*LabelSet{}
		part := rapid.SampledFrom([]string{"", "a", "b"})
		for range 50 {
			key := SetKey{before: part.Draw(t, "before"), after: part.Draw(t, "after")}
			require.Same(t, model[key], table.Get(key))
			switch {
			case rapid.Bool().Draw(t, "delete"):
				delete(model, key)
				table.Delete(key)
			case model[key] == nil:
				model[key] = &LabelSet{key: key}
				table.Add(model[key])
			}
		}
		for key, want := range model {
			require.Same(t, want, table.Get(key))
		}
	})
}
