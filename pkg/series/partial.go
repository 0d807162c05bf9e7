package series

import "context"

type partialKey struct{}

// AllowPartial returns a context that allows partial responses: a query skips unreadable data and reports it in a
// warning.
func AllowPartial(ctx context.Context) context.Context {
	return context.WithValue(ctx, partialKey{}, true)
}

// PartialAllowed reports whether ctx allows partial responses. If it does not, unreadable data fails the query.
func PartialAllowed(ctx context.Context) bool {
	allowed, _ := ctx.Value(partialKey{}).(bool)
	return allowed
}
