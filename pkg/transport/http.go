package wire

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"

	"github.com/prometheus/exporter-toolkit/web"
)

// ServeHTTP serves s on l, which it closes, until s is shut down; the error is then
// http.ErrServerClosed. webConfigFile is Prometheus' web config file: TLS, client certificates,
// users with bcrypt hashes, headers. It is read again with each connection and request. Without one
// HTTP is plain and open. With one, s.Handler and s.TLSConfig are replaced: serve s once.
func ServeHTTP(l net.Listener, s *http.Server, webConfigFile string, log *slog.Logger) error {
	if webConfigFile == "" {
		return s.Serve(l)
	}
	defer l.Close() // a config that is refused leaves it open
	err := web.ServeMultiple([]net.Listener{l}, s, &web.FlagConfig{WebConfigFile: &webConfigFile}, log)
	if err == nil || errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return fmt.Errorf("serve HTTP on %s with web config %s: %w", l.Addr(), webConfigFile, err)
}

// ValidateWeb says what is wrong with a web config file, or with the files that it names. No
// file is fine.
func ValidateWeb(file string) error {
	if err := web.Validate(file); err != nil {
		return fmt.Errorf("web config %s: %w", file, err)
	}
	return nil
}
