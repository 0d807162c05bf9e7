package secret

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"strings"

	"github.com/prometheus/common/config"

	"github.com/varvedb/varve/pkg/input"
)

// LoadHTTPConfig reads a file in the format of Prometheus' http_config. Its errors quote no values.
func LoadHTTPConfig(path string) (*config.HTTPClientConfig, error) {
	c, content, err := config.LoadHTTPConfigFile(path)
	if err == nil {
		_, err = input.ParseYAML(content) // The library ignores a second document.
	}
	if err == nil || errors.As(err, new(*fs.PathError)) || strings.HasPrefix(err.Error(), "at most one of") {
		return c, err
	}
	return nil, YAMLError(err)
}

// NewClient is config.NewClientFromConfig, but reads the files of tokens, passwords and certificates as input.Text.
// They are read again for each request, so that they can be rotated. It changes the structs that c points to.
func NewClient(c config.HTTPClientConfig, name string) (*http.Client, error) {
	// The library reads a file itself, but asks a manager for a reference.
	refer := func(file, ref *string) {
		if *file != "" {
			*ref, *file = *file, ""
		}
	}
	refer(&c.TLSConfig.CAFile, &c.TLSConfig.CARef)
	refer(&c.TLSConfig.CertFile, &c.TLSConfig.CertRef)
	refer(&c.TLSConfig.KeyFile, &c.TLSConfig.KeyRef)
	if a := c.Authorization; a != nil {
		refer(&a.CredentialsFile, &a.CredentialsRef)
	}
	if a := c.BasicAuth; a != nil {
		refer(&a.UsernameFile, &a.UsernameRef)
		refer(&a.PasswordFile, &a.PasswordRef)
	}
	if a := c.OAuth2; a != nil {
		refer(&a.ClientSecretFile, &a.ClientSecretRef)
	}
	return config.NewClientFromConfig(c, name, config.WithSecretManager(files{}))
}

// files is a config.SecretManager whose references are paths.
type files struct{}

func (files) Fetch(_ context.Context, path string) (string, error) {
	content, err := input.ReadFile(path)
	text := strings.TrimSpace(string(content))
	if err == nil && text == "" {
		return "", fmt.Errorf("%s is empty", path)
	}
	return text, err
}
