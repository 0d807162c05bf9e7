package tenant

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestValidate(t *testing.T) {
	for _, good := range []string{"anonymous", "a", "team-1_x.y", "!*'()", "...", strings.Repeat("x", 128)} {
		require.NoError(t, Validate(good), good)
	}
	for _, bad := range []string{
		"", ".", "..", "../x", "a/b", `a\b`, "a b", "a\x00", "é", "a|b", "~lock", "__varve__", strings.Repeat("x", 129),
	} {
		require.Equal(t, series.Invalid, series.KindOf(Validate(bad)), "%q", bad)
	}
}

func TestFromHeader(t *testing.T) {
	parse := func(values ...string) ([]string, error) {
		return FromHeader(http.Header{http.CanonicalHeaderKey(Header): values})
	}
	for value, want := range map[string][]string{"": nil, "a": {"a"}, "b|a|b": {"a", "b"}} {
		got, err := parse(value)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	// Each row lists the values of the header, which must be set only once. The last row exceeds maxPerRequest.
	for _, bad := range [][]string{
		{"", "a"}, {"|"}, {"a", "a"}, {"../b"}, {"a|.."}, {"a|"}, {"__varve__"}, {"*"}, {strings.Repeat("a|", 100) + "a"},
	} {
		_, err := parse(bad...)
		require.Equal(t, series.Invalid, series.KindOf(err), bad)
	}
}

func TestFromContext(t *testing.T) {
	_, err := FromContext(context.Background())
	require.Equal(t, series.Internal, series.KindOf(err))
	_, err = FromContext(NewContext(context.Background(), "a", "b"))
	require.Equal(t, series.Internal, series.KindOf(err))
	got, err := FromContext(NewContext(context.Background(), "a"))
	require.NoError(t, err)
	require.Equal(t, "a", got)
}
