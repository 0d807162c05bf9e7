package auth

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/varvedb/varve/pkg/httpapi"
)

const (
	maxJWTBytes = 16 << 10
	// A verified JWT is cached, because checking its signature takes as much CPU time as writing hundreds of samples.
	jwtCacheTime = time.Minute
	jwtCacheSize = 10_000

	// An issuer's keys are fetched when they are maxKeyAge old, so that withdrawn keys stop working, and when a JWT names
	// an unknown key. Anyone can send such a JWT, so fetches are at least minKeyAge apart.
	minKeyAge    = 10 * time.Second
	maxKeyAge    = 5 * time.Minute
	fetchTimeout = 5 * time.Second
)

// OIDC selects the JWTs that a credential applies to.
type OIDC struct {
	// Issuer is the "iss" claim, and the URL at which OpenID Connect Discovery 1.0 finds the signing keys.
	Issuer string `yaml:"issuer"`
	// Audience must be in the "aud" claim.
	Audience string `yaml:"audience"`
	// Claims maps top-level claims to the string that each must equal or, if the claim is a list, contain.
	Claims map[string]string `yaml:"claims"`
}

func (o *OIDC) validate() error {
	// Public issuers sign JWTs with any audience for anyone, so the audience alone is not enough.
	if o.Issuer == "" || o.Audience == "" || len(o.Claims) == 0 {
		return errors.New("issuer, audience and claims are required")
	}
	return checkSecureURL(o.Issuer)
}

func checkSecureURL(text string) error {
	u, err := url.Parse(text)
	secure := err == nil && (u.Scheme == "https" || (u.Scheme == "http" && IsLoopback(u.Hostname())))
	if !secure || u.Host == "" || u.User != nil {
		return errors.New("an issuer's URLs must use https, except on loopback, and have no user name")
	}
	return nil
}

// IsLoopback reports whether host is "localhost" or a loopback IP address.
func IsLoopback(host string) bool { return host == "localhost" || net.ParseIP(host).IsLoopback() }

func (o *OIDC) matches(claims map[string]any) bool {
	has := func(name, want string) bool {
		list, _ := claims[name].([]any)
		return claims[name] == any(want) || slices.Contains(list, any(want))
	}
	for name, want := range o.Claims {
		if !has(name, want) {
			return false
		}
	}
	return claims["iss"] == any(o.Issuer) && has("aud", o.Audience)
}

type oidcGrant struct {
	*grant
	*OIDC
}

// verifyJWT returns the grant of the first credential that applies to the token. It expires no later than the token.
func (all *credentials) verifyJWT(text string, now time.Time, log *slog.Logger) (*grant, error) {
	if len(all.oidc) == 0 || len(text) > maxJWTBytes {
		return nil, errInvalidToken
	}
	token, err := jwt.ParseSigned(text, []jose.SignatureAlgorithm{
		jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512,
		jose.ES256, jose.ES384, jose.ES512, jose.EdDSA,
	})
	if err != nil {
		return nil, errInvalidToken
	}

	// Until token.Claims has verified the signature, the claims serve only to choose the key.
	var standard jwt.Claims
	if err := token.UnsafeClaimsWithoutVerification(&standard); err != nil {
		return nil, errInvalidToken
	}
	signer := all.issuers[standard.Issuer]
	if signer == nil {
		return nil, errInvalidToken
	}
	key, err := signer.key(token.Headers[0].KeyID, now, log)
	if err != nil {
		return nil, err
	}
	var claims map[string]any
	if token.Claims(key, &claims) != nil {
		return nil, errInvalidToken
	}
	if standard.Expiry == nil || standard.Validate(jwt.Expected{Time: now}) != nil {
		return nil, httpapi.Unauthorized.Errorf("the JWT has expired, is not yet valid or has no expiration time")
	}

	var found *grant
	for _, entry := range all.oidc {
		if entry.matches(claims) {
			// The first match wins. If it has expired, only a later one with the same name replaces it.
			found = found.orRenewal(entry.grant, now)
		}
	}
	if found == nil {
		return nil, httpapi.Unauthorized.Errorf("no credential matches the audience and claims of the JWT")
	}

	// The caller caches this copy of the grant until it expires.
	g := *found
	g.Name += ":" + standard.Subject
	// Validate has allowed the same leeway for clock skew.
	g.expireBy(standard.Expiry.Time().Add(jwt.DefaultLeeway))
	g.expireBy(now.Add(jwtCacheTime))
	return &g, nil
}

// issuer caches the signing keys of an OIDC issuer.
type issuer struct {
	url      string
	fetching sync.Mutex
	latest   atomic.Pointer[keySet]
}

type keySet struct {
	keys      []jose.JSONWebKey // From the last successful fetch.
	attempted time.Time         // The time of the last fetch, successful or not.
	failed    bool              // Whether that fetch failed.
}

func newIssuer(url string) *issuer {
	i := &issuer{url: url}
	i.latest.Store(&keySet{})
	return i
}

func (s *keySet) find(id string) *jose.JSONWebKey {
	for i, key := range s.keys {
		if key.KeyID == id || (id == "" && len(s.keys) == 1) {
			return &s.keys[i]
		}
	}
	return nil
}

// key returns the key with the given ID. Known keys remain valid while the issuer is unreachable.
func (i *issuer) key(id string, now time.Time, log *slog.Logger) (*jose.JSONWebKey, error) {
	set := i.latest.Load()
	known := set.find(id)
	if known != nil && now.Sub(set.attempted) < maxKeyAge {
		return known, nil
	}

	// If another request is fetching, only requests with an unknown key wait for the result.
	if known == nil {
		i.fetching.Lock()
	} else if !i.fetching.TryLock() {
		return known, nil
	}
	defer i.fetching.Unlock()

	set = i.latest.Load() // The previous holder of the lock may have replaced it.
	if now.Sub(set.attempted) >= minKeyAge {
		keys, err := i.fetchKeys()
		if err != nil {
			log.Error("failed to fetch keys of OIDC issuer", "issuer", i.url, "err", err)
			keys = set.keys
		}
		set = &keySet{keys: keys, attempted: now, failed: err != nil}
		i.latest.Store(set)
	}
	if key := set.find(id); key != nil {
		return key, nil
	}
	// Senders drop samples on a 401, and only keys that were fetched after the request arrived prove the JWT invalid.
	if set.failed || set.attempted.Before(now) {
		return nil, httpapi.Unavailable.Errorf("unknown key, and cannot fetch the keys of the OIDC issuer now")
	}
	return nil, errInvalidToken
}

func (i *issuer) fetchKeys() (keys []jose.JSONWebKey, _ error) {
	// All requests share the result, so the one that started the fetch must not be able to cancel it.
	ctx, cancel := context.WithTimeout(context.Background(), fetchTimeout)
	defer cancel()
	var discovery struct {
		Issuer string `json:"issuer"`
		Keys   string `json:"jwks_uri"`
	}
	if err := getJSON(ctx, strings.TrimSuffix(i.url, "/")+"/.well-known/openid-configuration", &discovery); err != nil {
		return nil, err
	}
	if discovery.Issuer != i.url {
		return nil, fmt.Errorf("the discovery document names the issuer %q", discovery.Issuer)
	}
	var set struct{ Keys []json.RawMessage }
	if err := getJSON(ctx, discovery.Keys, &set); err != nil {
		return nil, err
	}
	for _, raw := range set.Keys {
		var key jose.JSONWebKey
		if key.UnmarshalJSON(raw) == nil && key.Use != "enc" { // RFC 7517 says to ignore unsupported keys.
			keys = append(keys, key)
		}
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf("%s has no signing keys", discovery.Keys)
	}
	return keys, nil
}

func getJSON(ctx context.Context, url string, v any) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err = errors.Join(err, checkSecureURL(url)); err != nil {
		return err
	}
	req.Close = true
	client := http.Client{CheckRedirect: func(r *http.Request, _ []*http.Request) error {
		return checkSecureURL(r.URL.String())
	}}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("get %s: %s", url, resp.Status)
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, 1<<20)).Decode(v); err != nil {
		return fmt.Errorf("decode %s: %w", url, err)
	}
	return nil
}
