package cliutil

import (
	"net/http"
	"os"
	"strings"

	"github.com/prometheus/common/config"

	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/pkg/tenant"
)

// ClientFlags are the flags with which a command authenticates to a server. There is no flag for the token itself,
// because other users can see a command line.
type ClientFlags struct {
	TokenFile string `type:"path" placeholder:"FILE" help:"File that contains a token or a JWT. Defaults to the token in the environment variable VARVE_TOKEN."`
	CAFile    string `name:"tls.ca-file" type:"path" placeholder:"FILE" help:"CA certificates for verifying the server. Defaults to those of the system."`
	CertFile  string `name:"tls.cert-file" type:"path" placeholder:"FILE" and:"certificate" help:"Client certificate."`
	KeyFile   string `name:"tls.key-file" type:"path" placeholder:"FILE" and:"certificate" help:"Private key of the client certificate."`
}

// Client returns an HTTP client that sends the token, and the tenant unless that is empty. It reads the token's file
// for every request, so that the token can be rotated.
func (f *ClientFlags) Client(tenantID string) (*http.Client, error) {
	c := config.DefaultHTTPClientConfig
	c.ProxyFromEnvironment = true
	c.TLSConfig = config.TLSConfig{CAFile: f.CAFile, CertFile: f.CertFile, KeyFile: f.KeyFile}
	if f.TokenFile != "" {
		c.Authorization = &config.Authorization{Type: "Bearer", CredentialsFile: f.TokenFile}
	} else if token := strings.TrimSpace(os.Getenv("VARVE_TOKEN")); token != "" {
		c.Authorization = &config.Authorization{Type: "Bearer", Credentials: config.Secret(token)}
	}
	if tenantID != "" {
		c.HTTPHeaders = &config.Headers{Headers: map[string]config.Header{tenant.Header: {Values: []string{tenantID}}}}
	}
	return secret.NewClient(c, "varve")
}
