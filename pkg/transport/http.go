package transport

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"

	"github.com/prometheus/exporter-toolkit/web"
)

// ServeHTTP serves s on l and closes l. After a shutdown it returns http.ErrServerClosed.
//
// webConfigFile is a Prometheus web configuration file, reloaded for each connection and request. If it is empty, there
// is no TLS or authentication. Otherwise s.Handler and s.TLSConfig are replaced, so s must be served only once.
func ServeHTTP(l net.Listener, s *http.Server, webConfigFile string, log *slog.Logger) error {
	if webConfigFile == "" {
		return s.Serve(l)
	}
	defer l.Close() // ServeMultiple leaves l open if the config is invalid
	err := web.ServeMultiple([]net.Listener{l}, s, &web.FlagConfig{WebConfigFile: &webConfigFile}, log)
	if err == nil || errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return fmt.Errorf("serve HTTP on %s with web config %s: %w", l.Addr(), webConfigFile, err)
}

// ValidateWeb checks a web configuration file and the files it references. An empty path is valid.
func ValidateWeb(file string) error {
	if err := web.Validate(file); err != nil {
		return fmt.Errorf("web config %s: %w", file, err)
	}
	return nil
}
