package wire

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"
)

// checkEvery is how old the last look at the files may be at a handshake. Handshakes come in
// bursts when a member restarts, and certificates are renewed days before they expire.
const checkEvery = time.Second

// files are the files of a TLS, as they were when they last could be used.
type files struct {
	names TLS

	mu      sync.Mutex // guards all below
	checked time.Time
	stamps  []os.FileInfo
	current configs
	fault   string // of the last try, so that it is logged once
}

// configs are what the files say, for both sides. They are not changed once they are made.
type configs struct{ server, client *tls.Config }

func openFiles(t TLS) (*files, error) {
	f := &files{names: t}
	// Before reading: a change in between is then seen as one at the next look.
	f.stamps = stamp(t)
	var err error
	if f.current, err = read(t); err != nil {
		return nil, err
	}
	f.checked = time.Now()
	return f, nil
}

// latest gives what the files say now, or said when they last could be used.
func (f *files) latest() configs {
	f.mu.Lock()
	defer f.mu.Unlock()
	if time.Since(f.checked) < checkEvery {
		return f.current
	}
	f.checked = time.Now()
	stamps := stamp(f.names)
	if same(stamps, f.stamps) {
		return f.current
	}
	c, err := read(f.names)
	if err != nil {
		// The certificate may be new while the key is still on its way: the stamps stay, so that
		// the next look reads again.
		if err.Error() != f.fault {
			f.fault = err.Error()
			f.log(slog.LevelError, "changed TLS files cannot be used, the former ones stay in use", "err", err)
		}
		return f.current
	}
	f.stamps, f.current, f.fault = stamps, c, ""
	f.log(slog.LevelInfo, "TLS files were read again", "cert", f.names.CertFile, "ca", f.names.CAFile)
	return c
}

func (f *files) log(level slog.Level, message string, args ...any) {
	if f.names.Log != nil {
		f.names.Log.Log(context.Background(), level, message, args...)
	}
}

// stamp tells versions of the files apart. A file that is not there has no stamp.
func stamp(t TLS) []os.FileInfo {
	stamps := make([]os.FileInfo, 0, 3)
	for _, name := range []string{t.CertFile, t.KeyFile, t.CAFile} {
		info, err := os.Stat(name)
		if err != nil {
			info = nil
		}
		stamps = append(stamps, info)
	}
	return stamps
}

func same(a, b []os.FileInfo) bool {
	for i := range a {
		switch {
		case a[i] == nil || b[i] == nil:
			if a[i] != b[i] {
				return false
			}
		// The file itself, too: one renamed over the other may have its time and size.
		case !a[i].ModTime().Equal(b[i].ModTime()), a[i].Size() != b[i].Size(), !os.SameFile(a[i], b[i]):
			return false
		}
	}
	return true
}

func read(t TLS) (configs, error) {
	c := configs{
		server: &tls.Config{
			MinVersion: tls.VersionTLS12,
			// A ticket would let a client in that the CAs no longer vouch for.
			SessionTicketsDisabled: true,
		},
		client: &tls.Config{MinVersion: tls.VersionTLS12},
	}
	if t.CertFile != "" {
		cert, err := readPair(t.CertFile, t.KeyFile)
		if err != nil {
			return configs{}, err
		}
		c.server.Certificates = []tls.Certificate{cert}
		// A list would be searched for a certificate of a CA that the server names, and without
		// one the server would miss a certificate where it should say that it trusts another CA.
		c.client.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
	}
	if t.CAFile != "" {
		cas, err := readCAs(t.CAFile)
		if err != nil {
			return configs{}, err
		}
		c.server.ClientCAs, c.server.ClientAuth = cas, tls.RequireAndVerifyClientCert
		c.client.RootCAs = cas
	}
	return c, nil
}

func readPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, err := os.ReadFile(certFile)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("TLS: read the certificate: %w", err)
	}
	key, err := os.ReadFile(keyFile)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("TLS: read the key: %w", err)
	}
	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("TLS: certificate %s with key %s: %w", certFile, keyFile, err)
	}
	return pair, nil
}

// readCAs is stricter than x509.CertPool.AppendCertsFromPEM, which skips what it cannot parse: a
// CA that is left out shows only when its members are refused.
func readCAs(file string) (*x509.CertPool, error) {
	rest, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("TLS: read the CA file: %w", err)
	}
	pool, n := x509.NewCertPool(), 0
	for {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			break
		}
		if block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("TLS: CA file %s: a %s among the certificates", file, block.Type)
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("TLS: CA file %s: certificate %d: %w", file, n+1, err)
		}
		pool.AddCert(cert)
		n++
	}
	if bytes.Contains(rest, []byte("-----BEGIN")) {
		return nil, fmt.Errorf("TLS: CA file %s: what follows certificate %d is damaged or cut off", file, n)
	}
	if n == 0 {
		return nil, fmt.Errorf("TLS: CA file %s: no certificate in it", file)
	}
	return pool, nil
}
