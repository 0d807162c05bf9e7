// Package authtest lets tests call handlers that expect to run behind an auth.Guard.
package authtest

import (
	"net/http"

	"github.com/varvedb/varve/pkg/auth"
)

// Open passes requests to h with the tenants from their header, or else defaultTenant, and an unrestricted principal.
func Open(defaultTenant string, h http.Handler) http.Handler {
	guard, err := auth.NewGuard(auth.Config{AnonymousScopes: auth.AllScopes(), DefaultTenant: defaultTenant})
	if err != nil {
		panic(err)
	}
	return guard.Protect(auth.Policy{Scope: auth.Read, Tenancy: auth.ManyTenants}, h)
}
