package auth

import (
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
)

// setCORSHeaders lets pages of the configured origins read responses. They must set the Authorization header
// themselves: browsers are not allowed to add stored credentials.
func (g *Guard) setCORSHeaders(h http.Header, r *http.Request) {
	if len(g.cfg.Origins) == 0 {
		return
	}
	h.Add("Vary", "Origin")
	if origin := r.Header.Get("Origin"); slices.Contains(g.cfg.Origins, origin) {
		h.Set("Access-Control-Allow-Origin", origin)
		h.Set("Access-Control-Allow-Methods", "GET, POST, PUT, DELETE")
		h.Set("Access-Control-Allow-Headers", "Authorization, Cache-Control, Content-Type, "+tenant.Header)
	}
}

// checkOrigin rejects requests that a foreign web page makes with the network access or stored credentials of a
// visitor's browser.
func (g *Guard) checkOrigin(r *http.Request) error {
	if g.crossOrigin.Check(r) != nil {
		return httpapi.Forbidden.Errorf("cross-origin request denied; see --web.cors.origin")
	}
	// With DNS rebinding, a site points its own name at 127.0.0.1, so that its requests are not cross-origin.
	fromNetwork := r.Context().Value(http.LocalAddrContextKey) != nil // Only an http.Server sets this key.
	if g.cfg.LocalOnly && fromNetwork && isPublicName(r.Host) {
		return httpapi.Forbidden.Errorf("without authentication, Varve accepts only local host names; " +
			"behind a proxy, set --auth.credentials-file or --auth.anonymous-scopes")
	}
	return nil
}

// isPublicName reports whether someone on the internet could control the DNS name in a Host header.
func isPublicName(hostPort string) bool {
	host := (&url.URL{Host: hostPort}).Hostname()
	return strings.Contains(host, ".") && net.ParseIP(host) == nil &&
		!strings.HasSuffix(host, ".localhost") && !strings.HasSuffix(host, ".internal")
}
