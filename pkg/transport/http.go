package transport

import (
	"crypto/tls"
	"errors"
)

// HTTPServerConfig returns the TLS configuration of an HTTP server, or nil for plaintext. If t has a CA file, clients
// may present a certificate. Those without one are admitted too, because they may have a token or be health probes.
func (t TLS) HTTPServerConfig() (*tls.Config, error) {
	if !t.hasFiles() {
		return nil, nil
	}
	if t.CertFile == "" || t.KeyFile == "" {
		return nil, errors.New("TLS server needs a certificate and a key")
	}
	files, err := newReloader(t)
	if err != nil {
		return nil, err
	}
	return &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		c := files.latest().server.Clone()
		c.NextProtos = []string{"h2", "http/1.1"}
		if c.ClientCAs != nil {
			c.ClientAuth = tls.VerifyClientCertIfGiven
		}
		return c, nil
	}}, nil
}
