package transport

import (
	"errors"
	"fmt"
	"log/slog"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// TLS configures authentication and encryption between members. The zero value means plaintext.
//
// The PEM files are reloaded when they change, which affects only new connections. If a reload fails, the last valid
// configuration stays in use.
type TLS struct {
	// CertFile and KeyFile hold the member's certificate chain and key. The certificate is used as both server and
	// client, so any extended key usage must include serverAuth and clientAuth.
	CertFile, KeyFile string
	// CAFile holds the CAs that sign member certificates, and enables mutual TLS. If it is empty, servers accept any
	// client and clients trust the system roots.
	CAFile string
	// ServerName is a name shared by all member certificates. If it is empty, a certificate must match the dialed host,
	// which may be an IP address from gossip.
	ServerName string
	// Log, if non-nil, receives reload events and handshake failures.
	Log *slog.Logger
}

// Validate checks that t is consistent and that its files can be loaded.
func (t TLS) Validate() error {
	switch {
	case t.CertFile != "" && t.KeyFile == "":
		return fmt.Errorf("TLS certificate %s has no key file", t.CertFile)
	case t.KeyFile != "" && t.CertFile == "":
		return fmt.Errorf("TLS key %s has no certificate file", t.KeyFile)
	case t.ServerName != "" && !t.enabled():
		// A server name implies verification, so do not fall back to plaintext.
		return fmt.Errorf("TLS server name %q requires a certificate or CA file", t.ServerName)
	}
	_, err := loadConfigs(t)
	return err
}

func (t TLS) enabled() bool { return t.CertFile != "" || t.CAFile != "" }

func (t TLS) serverCredentials() (credentials.TransportCredentials, error) {
	f, err := t.newReloader()
	if err != nil {
		return nil, err
	}
	if f == nil {
		return insecure.NewCredentials(), nil
	}
	if t.CertFile == "" {
		return nil, errors.New("TLS server needs a certificate and key in addition to CA file " + t.CAFile)
	}
	return newServerCredentials(f), nil
}

func (t TLS) clientCredentials() (credentials.TransportCredentials, error) {
	f, err := t.newReloader()
	if err != nil {
		return nil, err
	}
	if f == nil {
		return plainCredentials{insecure.NewCredentials()}, nil
	}
	return &clientCredentials{files: f, name: t.ServerName}, nil
}

// newReloader validates t and loads its files. It returns nil for plaintext.
func (t TLS) newReloader() (*reloader, error) {
	if err := t.Validate(); err != nil {
		return nil, err
	}
	if !t.enabled() {
		return nil, nil
	}
	return newReloader(t)
}
