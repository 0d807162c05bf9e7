package transport

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/input"
)

// reloadInterval is the minimum time between reloads, so that a burst of handshakes does not parse the files over and
// over. The delay is harmless, because certificates are renewed well before they expire.
const reloadInterval = time.Second

// reloader caches the last valid configuration loaded from the TLS files.
type reloader struct {
	cfg TLS

	mu      sync.Mutex // guards the fields below
	checked time.Time
	current configs
	lastErr string // suppresses repeated log lines
}

// configs is an immutable pair of TLS configurations.
type configs struct{ server, client *tls.Config }

func newReloader(t TLS) (*reloader, error) {
	current, err := loadConfigs(t)
	if err != nil {
		return nil, err
	}
	return &reloader{cfg: t, checked: time.Now(), current: current}, nil
}

// latest reloads the files if that is due, and returns the last valid configuration.
func (r *reloader) latest() configs {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.checked) < reloadInterval {
		return r.current
	}
	r.checked = time.Now()
	c, err := loadConfigs(r.cfg)
	if err != nil {
		// The certificate may have been replaced before its key.
		if err.Error() != r.lastErr {
			r.lastErr = err.Error()
			r.cfg.logger().Error("failed to reload TLS files, keeping previous configuration", "err", err)
		}
		return r.current
	}
	if !sameCertificates(c.server, r.current.server) {
		r.cfg.logger().Info("reloaded TLS files", "cert", r.cfg.CertFile, "ca", r.cfg.CAFile)
	}
	r.current = c
	r.lastErr = ""
	return c
}

func sameCertificates(a, b *tls.Config) bool {
	sameLeaf := func(x, y tls.Certificate) bool { return x.Leaf.Equal(y.Leaf) }
	return a.ClientCAs.Equal(b.ClientCAs) && slices.EqualFunc(a.Certificates, b.Certificates, sameLeaf)
}

func loadConfigs(t TLS) (configs, error) {
	c := configs{
		server: &tls.Config{
			MinVersion: tls.VersionTLS12,
			// Session resumption would admit clients whose CA is no longer trusted.
			SessionTicketsDisabled: true,
		},
		client: &tls.Config{MinVersion: tls.VersionTLS12},
	}
	if t.CertFile != "" {
		cert, err := loadKeyPair(t.CertFile, t.KeyFile)
		if err != nil {
			return configs{}, fmt.Errorf("load TLS certificate %s with key %s: %w", t.CertFile, t.KeyFile, err)
		}
		c.server.Certificates = []tls.Certificate{cert}
		// Always send the certificate. If it were set in Certificates, Go would omit it unless one of the server's CAs
		// had signed it, and the error would be a misleading "certificate required" instead of "unknown authority".
		c.client.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &cert, nil
		}
	}
	if t.CAFile != "" {
		cas, err := readCAs(t.CAFile)
		if err != nil {
			return configs{}, err
		}
		c.server.ClientCAs = cas
		c.server.ClientAuth = tls.RequireAndVerifyClientCert
		c.client.RootCAs = cas
	}
	return c, nil
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, certErr := input.ReadFile(certFile)
	key, keyErr := input.ReadFile(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}

// readCAs is stricter than x509.CertPool.AppendCertsFromPEM, which silently skips invalid entries. A skipped CA would
// go unnoticed until its clients were rejected.
func readCAs(file string) (*x509.CertPool, error) {
	content, err := input.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read TLS CA file: %w", err)
	}
	pool := x509.NewCertPool()
	n := 0
	const begin = "-----BEGIN"
	for bytes.Contains(content, []byte(begin)) {
		block, rest := pem.Decode(content)
		// pem.Decode, too, skips a malformed block if a valid one follows.
		consumed := content[:len(content)-len(rest)]
		if block == nil || bytes.Count(consumed, []byte(begin)) > 1 {
			return nil, fmt.Errorf("TLS CA file %s: invalid or truncated data after certificate %d", file, n)
		}
		content = rest
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("TLS CA file %s: unexpected %s block", file, block.Type)
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("TLS CA file %s: parse certificate %d: %w", file, n+1, err)
		}
		pool.AddCert(cert)
		n++
	}
	if n == 0 {
		return nil, fmt.Errorf("TLS CA file %s: no certificates found", file)
	}
	return pool, nil
}
