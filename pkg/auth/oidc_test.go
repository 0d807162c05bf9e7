package auth_test

import (
	"crypto/ed25519"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/auth"
)

// A JWT without a key ID is accepted only if there is no doubt about its key.
func TestLimitsOfJWTs(t *testing.T) {
	private := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: private}, nil)
	require.NoError(t, err)
	for _, c := range []struct {
		name       string
		keys, size int
		want       string
	}{
		{"only key", 1, 1 << 10, "x:[a]"},
		{"two keys", 2, 1 << 10, "401"},
		{"largest size", 1, 16 << 10, "x:[a]"},
		{"too large", 1, 16<<10 + 2, "401"}, // Base64 cannot be just one byte longer.
	} {
		t.Run(c.name, func(t *testing.T) {
			keys := slices.Repeat([]jose.JSONWebKey{{Key: private.Public(), KeyID: "k"}}, c.keys)
			issuer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				url := "http://" + r.Host
				_ = json.NewEncoder(w).Encode(map[string]any{"issuer": url, "jwks_uri": url, "keys": keys})
			}))
			defer issuer.Close()

			var token, padding string
			for len(token) < c.size {
				padding += strings.Repeat("x", max(1, (c.size-len(token))/2))
				all := claims{"iss": issuer.URL, "aud": "varve", "exp": 3e9, "groups": "x", "pad": padding}
				token, err = jwt.Signed(signer).Claims(all).Serialize()
				require.NoError(t, err)
			}
			require.Len(t, token, c.size)
			require.Equal(t, c.want, newFixture(t, auth.Config{}, oidcEntry("x", issuer.URL)).bearer(token))
		})
	}
}
