package transport

import (
	"cmp"
	"errors"
	"log/slog"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// TLS configures authentication and encryption between members. The zero value means plaintext.
//
// The PEM files are reloaded when they change, which affects only new connections. If a reload fails, the last valid
// configuration stays in use.
type TLS struct {
	// Secret is the cluster's shared secret, from which certificates are derived unless the files are set. It may be nil.
	Secret *Secret
	// CertFile and KeyFile hold the member's certificate chain and key. The certificate is used as both server and
	// client, so any extended key usage must include serverAuth and clientAuth.
	CertFile, KeyFile string
	// CAFile holds the CAs that sign member certificates.
	CAFile string
	// ServerName is a name shared by all certificates from CAFile. If it is empty, a certificate must match the dialed
	// host, which may be an IP address from gossip.
	ServerName string
	// Log, if non-nil, receives reload events and handshake failures.
	Log *slog.Logger
}

// Validate checks that t is consistent and that its files can be loaded.
func (t TLS) Validate() error {
	_, err := t.credentials()
	return err
}

// Enabled reports whether connections use mutual TLS.
func (t TLS) Enabled() bool { return t.Secret != nil || t.hasFiles() }

func (t TLS) logger() *slog.Logger { return cmp.Or(t.Log, slog.New(slog.DiscardHandler)) }

func (t TLS) hasFiles() bool { return t.CertFile+t.KeyFile+t.CAFile+t.ServerName != "" }

func (t TLS) credentials() (credentials.TransportCredentials, error) {
	switch {
	case !t.Enabled():
		return insecure.NewCredentials(), nil
	case !t.hasFiles():
		fromSecret := func() configs { return configs{server: t.Secret.TLS, client: t.Secret.TLS} }
		return newMutualTLS(fromSecret, memberName, t.logger()), nil
	case t.CertFile == "" || t.KeyFile == "" || t.CAFile == "":
		return nil, errors.New("mutual TLS needs a certificate, a key and a CA file")
	}
	files, err := newReloader(t)
	if err != nil {
		return nil, err
	}
	return newMutualTLS(files.latest, t.ServerName, t.logger()), nil
}
