package authtest

import (
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/stretchr/testify/require"
)

// Issuer is an OIDC issuer with one signing key.
type Issuer struct {
	URL     string
	Down    atomic.Bool  // Makes all requests fail.
	Fetches atomic.Int64 // Requests for the discovery document.

	t   testing.TB
	key atomic.Pointer[jose.JSONWebKey]
}

// NewIssuer starts an issuer that stops when the test ends.
func NewIssuer(t testing.TB) *Issuer {
	i := &Issuer{t: t}
	i.Rotate()
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Any path but that of discovery serves the keys. Clients must skip the first key, whose type is unknown.
		var body any = map[string]any{"keys": []any{map[string]string{"kty": "unsupported"}, i.key.Load().Public()}}
		if r.URL.Path == "/.well-known/openid-configuration" {
			i.Fetches.Add(1)
			body = map[string]string{"issuer": "http://" + r.Host, "jwks_uri": "http://" + r.Host + "/keys"}
		}
		if i.Down.Load() {
			w.WriteHeader(http.StatusBadGateway)
		}
		_ = json.NewEncoder(w).Encode(body)
	}))
	t.Cleanup(s.Close)
	i.URL = s.URL
	return i
}

// Rotate replaces the signing key.
func (i *Issuer) Rotate() {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	require.NoError(i.t, err)
	i.key.Store(&jose.JSONWebKey{Key: key, KeyID: rand.Text()})
}

// Sign returns a JWT for the subject "alice" and the audience "varve" that expires in 2100. claims override these.
func (i *Issuer) Sign(claims map[string]any) string {
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.RS256, Key: i.key.Load()}, nil)
	require.NoError(i.t, err)
	defaults := map[string]any{"iss": i.URL, "sub": "alice", "aud": "varve", "exp": 4102444800}
	token, err := jwt.Signed(signer).Claims(defaults).Claims(claims).Serialize()
	require.NoError(i.t, err)
	return token
}
