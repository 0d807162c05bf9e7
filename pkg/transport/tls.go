package wire

import (
	"errors"
	"fmt"
	"log/slog"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// TLS says how members prove who they are and hide what they say. The zero value is plaintext.
//
// The files are PEM, and are read again when they change, for the next connections; those that
// are open stay. A change that cannot be used (half written, a key that does not fit) leaves the
// last good files in use.
type TLS struct {
	// CertFile and KeyFile are this member's certificate, followed by intermediate ones, and its
	// key. One certificate serves in both directions: if it names extended key usages, it needs
	// serverAuth and clientAuth.
	CertFile, KeyFile string
	// CAFile has the certificates of the CAs that sign members' certificates. With it a server
	// asks for a client's certificate and refuses who has none of these CAs. Without it anyone
	// may connect to a server, and clients trust the system's CAs.
	CAFile string
	// ServerName is the name that all members' certificates have. Without it a certificate must
	// have the host that is dialled, which is an IP address where gossip said so.
	ServerName string
	// Log hears about files that were read again, or could not be. It may be nil.
	Log *slog.Logger `kong:"-" yaml:"-"`
}

// Validate says what is missing in t or in its files.
func (t TLS) Validate() error {
	switch {
	case t.CertFile != "" && t.KeyFile == "":
		return fmt.Errorf("TLS: the certificate %s has no key file with it", t.CertFile)
	case t.KeyFile != "" && t.CertFile == "":
		return fmt.Errorf("TLS: the key %s has no certificate file with it", t.KeyFile)
	case t.ServerName != "" && !t.enabled():
		// Who names a server expects it to be verified; plaintext would be a surprise.
		return fmt.Errorf("TLS: the server name %q is set, and neither a certificate nor a CA", t.ServerName)
	}
	_, err := read(t)
	return err
}

func (t TLS) enabled() bool { return t.CertFile != "" || t.CAFile != "" }

// ServerCredentials are for accepting connections.
func (t TLS) ServerCredentials() (credentials.TransportCredentials, error) {
	f, err := t.open()
	if err != nil {
		return nil, err
	}
	if f == nil {
		return insecure.NewCredentials(), nil
	}
	if t.CertFile == "" {
		return nil, errors.New("TLS: a server needs a certificate and a key beside the CA file " + t.CAFile)
	}
	return newServerCredentials(f), nil
}

// ClientCredentials are for dialling members.
func (t TLS) ClientCredentials() (credentials.TransportCredentials, error) {
	f, err := t.open()
	if err != nil {
		return nil, err
	}
	if f == nil {
		return plainCredentials{insecure.NewCredentials()}, nil
	}
	return &clientCredentials{files: f, name: t.ServerName}, nil
}

// open gives nil for plaintext.
func (t TLS) open() (*files, error) {
	if err := t.Validate(); err != nil {
		return nil, err
	}
	if !t.enabled() {
		return nil, nil
	}
	return openFiles(t)
}
