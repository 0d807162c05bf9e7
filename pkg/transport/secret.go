package transport

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"time"
)

// Secret holds the keys that are derived from a cluster's shared secrets with HKDF-SHA256 (RFC 5869). A member proves
// that it has the first secret and accepts peers that have any of them, which allows rotation. It is immutable.
type Secret struct {
	// GossipKeys has one AES-256 key per secret.
	GossipKeys [][]byte
	// TLS configures mutual TLS 1.3, for both servers and clients. Each secret yields an Ed25519 CA, and the first CA
	// signs a certificate for a key that exists only in this process.
	TLS *tls.Config
}

// ParseSecret parses a file with one base64-encoded secret of at least 32 random bytes per line. Blank lines and #
// comments are ignored. Errors never include the file's content.
func ParseSecret(text []byte) (*Secret, error) {
	const hint = "generate one with: openssl rand -base64 32"
	var secrets [][]byte
	for i, line := range strings.Split(string(text), "\n") {
		line, _, _ = strings.Cut(line, "#")
		line = strings.TrimSpace(line)
		if line == "" {
			continue
		}
		secret, err := decodeSecret(line)
		if err != nil {
			return nil, fmt.Errorf("line %d: %w; %s", i+1, err, hint)
		}
		secrets = append(secrets, secret)
	}
	if len(secrets) == 0 {
		return nil, errors.New("no secret found; " + hint)
	}
	return deriveKeys(secrets)
}

// decodeSecret rejects short secrets, because anyone who can reach a cluster port can test guesses offline.
func decodeSecret(line string) ([]byte, error) {
	const minBytes = 32
	secret, err := base64.StdEncoding.DecodeString(line)
	switch {
	case err != nil:
		return nil, errors.New("secret is not base64")
	case len(secret) < minBytes:
		return nil, fmt.Errorf("secret has %d bytes, need at least %d", len(secret), minBytes)
	}
	return secret, nil
}

// memberName is the name in every derived certificate. It stands for any member, since all have the same privileges.
const memberName = "member.varve.invalid"

func deriveKeys(secrets [][]byte) (*Secret, error) {
	cas := x509.NewCertPool()
	s := &Secret{TLS: &tls.Config{
		MinVersion: tls.VersionTLS13, ServerName: memberName, SessionTicketsDisabled: true,
		RootCAs: cas, ClientCAs: cas, ClientAuth: tls.RequireAndVerifyClientCert,
	}}
	for i, secret := range secrets {
		gossipKey, err := hkdf.Key(sha256.New, secret, nil, "varve gossip key v1", 32)
		if err != nil {
			return nil, err
		}
		seed, err := hkdf.Key(sha256.New, secret, nil, "varve cluster CA v1", ed25519.SeedSize)
		if err != nil {
			return nil, err
		}
		// The key depends only on the secret, so all members derive the same CA without exchanging certificates.
		ca, err := issue(ed25519.NewKeyFromSeed(seed), nil)
		if err != nil {
			return nil, err
		}
		s.GossipKeys = append(s.GossipKeys, gossipKey)
		cas.AddCert(ca.Leaf)

		// Every CA is trusted, but only the first signs this member's certificate.
		if i > 0 {
			continue
		}
		_, key, err := ed25519.GenerateKey(nil)
		if err != nil {
			return nil, err
		}
		member, err := issue(key, ca)
		if err != nil {
			return nil, err
		}
		s.TLS.Certificates = []tls.Certificate{*member}
	}
	return s, nil
}

// issue returns a member certificate for key that is signed by ca or, if ca is nil, a self-signed CA certificate.
// Certificates do not expire, because any holder of the secret could issue new ones anyway.
func issue(key ed25519.PrivateKey, ca *tls.Certificate) (*tls.Certificate, error) {
	template := &x509.Certificate{NotBefore: time.Unix(0, 0), NotAfter: time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)}
	if ca == nil {
		template.Subject = pkix.Name{CommonName: "Varve cluster CA"}
		template.IsCA = true
		template.BasicConstraintsValid = true
		template.KeyUsage = x509.KeyUsageCertSign
		ca = &tls.Certificate{Leaf: template, PrivateKey: key}
	} else {
		template.DNSNames = []string{memberName}
		template.KeyUsage = x509.KeyUsageDigitalSignature
	}
	der, err := x509.CreateCertificate(rand.Reader, template, ca.Leaf, key.Public(), ca.PrivateKey)
	if err != nil {
		return nil, fmt.Errorf("create certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, err
}
