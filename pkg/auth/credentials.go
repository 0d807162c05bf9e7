package auth

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/prometheus/prometheus/model/labels"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/pkg/tenant"
)

// Credential is an entry of the credentials file, which is a YAML list. See docs/guides/security.md for the fields.
type Credential struct {
	Name       string   `yaml:"name"`
	Tenants    []string `yaml:"tenants,flow"`
	Scopes     []Scope  `yaml:"scopes,flow"`
	Matchers   string   `yaml:"matchers,omitempty"`
	Department string   `yaml:"department,omitempty"`
	Expires    Expiry   `yaml:"expires,omitempty"`

	// Exactly one of these identifies the client. They are written last, so that an entry that is cut short is invalid
	// instead of losing its restrictions.
	Certificate string `yaml:"certificate,omitempty"`
	OIDC        *OIDC  `yaml:"oidc,omitempty"`
	TokenSHA256 string `yaml:"token_sha256,omitempty"`
}

// Expiry is the time at which a credential expires.
type Expiry struct{ time.Time }

// MarshalYAML implements yaml.Marshaler.
func (e Expiry) MarshalYAML() (any, error) { return e.Time, nil }

// UnmarshalYAML implements yaml.Unmarshaler. Its error does not quote the value, which could be a misplaced token.
func (e *Expiry) UnmarshalYAML(n *yaml.Node) error {
	t, ok := input.Time(n.Value)
	if !ok {
		const reason = "expires: invalid time, expected a value such as 2027-06-30, or a time with its zone, " +
			"such as 2027-06-30T12:00:00Z"
		return &input.LineError{Line: n.Line, Reason: reason}
	}
	e.Time = t
	return nil
}

// NewToken returns a token with at least 128 random bits, and the value for Credential.TokenSHA256. Such a token cannot
// be guessed, so it needs no slow password hash, which would let anyone exhaust the server's CPU.
func NewToken() (token, hash string) {
	token = "varve_" + rand.Text()
	sum := sha256.Sum256([]byte(token))
	return token, hex.EncodeToString(sum[:])
}

type digest = [sha256.Size]byte

// grant gives a principal's permissions to a client until a given time.
type grant struct {
	Principal
	expires time.Time // Zero for never.
}

func (g *grant) expired(now time.Time) bool { return !g.expires.IsZero() && !now.Before(g.expires) }

// expireBy makes g expire at t, unless it expires earlier.
func (g *grant) expireBy(t time.Time) {
	if !g.expired(t) {
		g.expires = t
	}
}

// orRenewal chooses between the grant that a client has matched so far, which may be nil, and the next match. The first
// applies. Once it has expired, only one with the same name replaces it, because another may grant more.
func (g *grant) orRenewal(next *grant, now time.Time) *grant {
	if g == nil || (g.expired(now) && next.Name == g.Name) {
		return next
	}
	return g
}

// Validate returns an error for the first invalid field.
func (c *Credential) Validate() error {
	g, err := c.grant()
	if err != nil {
		return err
	}
	return tenant.CheckMatchers(g.Matchers)
}

func (c *Credential) grant() (_ *grant, err error) {
	if c.Name == "" || strings.Contains(c.Name, ":") { // Basic authentication ends the user name at a colon.
		return nil, errors.New("name is required and must not contain a colon")
	}
	if len(c.Tenants) == 0 || len(c.Scopes) == 0 {
		return nil, errors.New("tenants and scopes are required")
	}
	for _, name := range c.Tenants {
		if err := tenant.Validate(name); err != nil && name != AnyTenant {
			return nil, err
		}
	}
	if err := validateScopes(c.Scopes); err != nil {
		return nil, err
	}

	g := &grant{Principal: Principal{Name: c.Name, Tenants: c.Tenants, Scopes: c.Scopes}, expires: c.Expires.Time}
	if slices.Contains(c.Scopes, Metrics) && !g.HasTenant(AnyTenant) {
		return nil, fmt.Errorf("the metrics scope reveals all tenants, so tenants must be [%q]", AnyTenant)
	}
	if c.Department != "" {
		return g, g.confine(c)
	}
	if c.Matchers == "" {
		return g, nil
	}

	g.Matchers, err = promparser.Parser{}.ParseMetricSelector(c.Matchers)
	if err != nil {
		return nil, fmt.Errorf("matchers: %w", err)
	}
	if len(g.Matchers) == 0 {
		return nil, errors.New("matchers: the selector is empty")
	}
	if slices.ContainsFunc(g.Matchers, func(m *labels.Matcher) bool { return m.Name == tenant.Label }) {
		return nil, fmt.Errorf("matchers: %s is not a stored label; list the tenants instead", tenant.Label)
	}
	if slices.ContainsFunc(c.Scopes, func(s Scope) bool { return s != Read }) {
		return nil, errors.New("a credential with matchers can have only the read scope")
	}
	return g, nil
}

// confine limits g to the reports of the credential's department.
func (g *grant) confine(c *Credential) (err error) {
	if g.Department, err = input.Name(c.Department); err != nil {
		return fmt.Errorf("department: %w", err)
	}
	switch {
	case g.Department == "" || strings.EqualFold(g.Department, "none"):
		return errors.New("department must name a department of the organization file")
	case c.Matchers != "":
		return errors.New("a credential cannot have both a department and matchers")
	case slices.ContainsFunc(c.Scopes, func(s Scope) bool { return s != Read }):
		return errors.New("a credential with a department can have only the read scope")
	}
	return nil
}

func validateScopes(scopes []Scope) error {
	for _, s := range scopes {
		if !slices.Contains(AllScopes(), s) {
			return fmt.Errorf("unknown scope %q: expected one of %q", s, AllScopes())
		}
	}
	return nil
}

// credentials is a parsed credentials file.
type credentials struct {
	tokens       map[digest]*grant
	certificates []certificateGrant
	oidc         []oidcGrant
	issuers      map[string]*issuer
	verified     *lru.Cache[digest, *grant] // The grants of valid JWTs, by their hash. Each has the size 1.
	// refused names the entries that fail tenant.CheckMatchers. They load, so that they affect only their own clients.
	refused error
}

type certificateGrant struct {
	*grant
	name string
}

// ValidateCredentials checks the content of a credentials file without contacting OIDC issuers.
func ValidateCredentials(content []byte) error {
	all, err := parseCredentials(content)
	if err != nil {
		return err
	}
	return all.refused
}

// AppendCredential extends a credentials file with a single write, which preserves its comments, owner and mode, and is
// safe for concurrent use. It leaves the file unchanged if the result would not load.
func AppendCredential(path string, c Credential) error {
	// The file is a top-level YAML list, so appending a list of one element extends it.
	entry, err := yaml.Marshal([]Credential{c})
	if err != nil {
		return err
	}
	content, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if !utf8.Valid(content) { // The entry would have another encoding than the rest.
		return errors.New("save the file as UTF-8 first")
	}
	if len(content) > 0 && content[len(content)-1] != '\n' {
		entry = append([]byte("\n"), entry...)
	}
	if _, err := parseCredentials(append(content, entry...)); err != nil {
		return err
	}

	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o644) // Hashes of random tokens are not secret.
	if err != nil {
		return err
	}
	_, err = f.Write(entry)
	return errors.Join(err, f.Sync(), f.Close())
}

func parseCredentials(content []byte) (*credentials, error) {
	file, err := input.ParseYAML(content)
	if err != nil {
		return nil, secret.YAMLError(err) // Someone may have pasted a token instead of its hash.
	}
	if file.Root == nil && !bytes.ContainsRune(content, '#') { // Most likely, the file is being rewritten.
		return nil, errors.New("the file is empty; to have no credentials, leave a comment in it")
	}
	var entries []Credential
	// A template with an unset variable must not lift a restriction.
	if err := cmp.Or(file.Decode(&entries), file.CheckBlanks()); err != nil {
		return nil, secret.YAMLError(err)
	}

	all := &credentials{
		tokens: map[digest]*grant{}, issuers: map[string]*issuer{}, verified: lru.New[digest, *grant](jwtCacheSize),
	}
	for i, c := range entries {
		place := fmt.Sprintf("line %d: credential %q", file.Root.Content[i].Line, c.Name)
		if err := all.add(&c); err != nil {
			return nil, fmt.Errorf("%s: %w", place, err)
		}
		if err := c.Validate(); err != nil {
			all.refused = errors.Join(all.refused, fmt.Errorf("%s: %w", place, err))
		}
	}
	return all, nil
}

func (all *credentials) add(c *Credential) error {
	g, err := c.grant()
	if err != nil {
		return err
	}

	token := c.TokenSHA256 != ""
	certificate := c.Certificate != ""
	oidc := c.OIDC != nil
	switch {
	case token && !certificate && !oidc:
		hash, err := hex.DecodeString(c.TokenSHA256)
		// The hash of the empty string would admit clients that send an empty token.
		if err != nil || len(hash) != sha256.Size || digest(hash) == sha256.Sum256(nil) {
			return errors.New(`token_sha256 must be the SHA-256 hash of a token in 64 hex digits; use "varve token create"`)
		}
		if other := all.tokens[digest(hash)]; other != nil {
			return fmt.Errorf("credential %q has the same token", other.Name)
		}
		all.tokens[digest(hash)] = g
	case certificate && !token && !oidc:
		all.certificates = append(all.certificates, certificateGrant{grant: g, name: c.Certificate})
	case oidc && !token && !certificate:
		if err := c.OIDC.validate(); err != nil {
			return fmt.Errorf("oidc: %w", err)
		}
		all.oidc = append(all.oidc, oidcGrant{grant: g, OIDC: c.OIDC})
		all.issuers[c.OIDC.Issuer] = newIssuer(c.OIDC.Issuer)
	default:
		return errors.New("exactly one of token_sha256, certificate and oidc is required")
	}
	return nil
}
