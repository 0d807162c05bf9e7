package cliutil

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
)

// ClientFlags are the flags with which a command authenticates to a server. There is no flag for the token itself,
// because other users can see a command line.
type ClientFlags struct {
	TokenFile string `type:"path" placeholder:"FILE" help:"File that contains a token or a JWT. Defaults to the token in the environment variable VARVE_TOKEN."`
	CAFile    string `name:"tls.ca-file" type:"path" placeholder:"FILE" help:"CA certificates for verifying the server. Defaults to those of the system."`
	CertFile  string `name:"tls.cert-file" type:"path" placeholder:"FILE" and:"certificate" help:"Client certificate."`
	KeyFile   string `name:"tls.key-file" type:"path" placeholder:"FILE" and:"certificate" help:"Private key of the client certificate."`
}

// Authorize adds the token, if there is one, to r. It reads the file every time, so that the token can be rotated.
func (f *ClientFlags) Authorize(r *http.Request) error {
	token := strings.TrimSpace(os.Getenv("VARVE_TOKEN"))
	if f.TokenFile != "" {
		content, err := os.ReadFile(f.TokenFile)
		if token = strings.TrimSpace(string(content)); token == "" {
			return fmt.Errorf("read --token-file: %w", cmp.Or(err, errors.New("the file is empty")))
		}
	}
	if token != "" {
		r.Header.Set("Authorization", "Bearer "+token)
	}
	return nil
}

// TLSConfig loads the files of the TLS flags.
func (f *ClientFlags) TLSConfig() (*tls.Config, error) {
	c := &tls.Config{}
	if f.CAFile != "" {
		content, err := os.ReadFile(f.CAFile)
		if c.RootCAs = x509.NewCertPool(); !c.RootCAs.AppendCertsFromPEM(content) {
			return nil, fmt.Errorf("read --tls.ca-file: %w", cmp.Or(err, errors.New("no certificates found")))
		}
	}
	if f.CertFile != "" {
		pair, err := tls.LoadX509KeyPair(f.CertFile, f.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("load --tls.cert-file and --tls.key-file: %w", err)
		}
		c.Certificates = []tls.Certificate{pair}
	}
	return c, nil
}
