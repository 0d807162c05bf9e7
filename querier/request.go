package querier

import (
	"context"
	"time"
)

// RequestOptions are per-request settings. They travel in the context because Prometheus' API and engine sit between
// the HTTP handler and the querier. The zero value gives the default behavior.
type RequestOptions struct {
	// QueryID identifies the request among the active queries. The pieces of a split query are listed under it too.
	QueryID string
	// NoDedup returns HA replicas as separate series.
	NoDedup bool
	// NoAliases disables metric and label aliases.
	NoAliases bool
	// PartialResponse skips unreadable data and reports it in a warning, instead of failing the request.
	PartialResponse bool
	// NoWarnings indicates that the response cannot carry warnings, so an unavailable bucket must fail the request.
	NoWarnings bool
	// RemoteRead changes what happens if a selector requires an HA replica on days that no longer store it. PromQL would
	// warn, but a remote read of samples fails, and a remote series lookup returns the deduplicated series.
	RemoteRead bool
	// RequireComplete fails a read of raw samples if some of them have expired, where PromQL would add an annotation.
	RequireComplete bool
	// MaxResolution is the coarsest resolution to read. Nil allows all resolutions; zero allows only raw samples.
	MaxResolution *time.Duration
	// NoCache bypasses the results cache, which is then neither read nor written.
	NoCache bool
	// Unrecorded keeps the request out of the record of reads, because it only examines which metrics there are.
	Unrecorded bool
	// OnError, if set, is called with each ingester or bucket error. It must be safe for concurrent use.
	OnError func(context.Context, error)

	explanation  *Explanation // set by WithExplanation
	plainAliases bool         // see rules.Query.PlainAliases
}

type requestOptionsKey struct{}

// WithRequestOptions returns a context that applies opts to the queries run with it.
func WithRequestOptions(ctx context.Context, opts RequestOptions) context.Context {
	return context.WithValue(ctx, requestOptionsKey{}, opts)
}

func requestOptions(ctx context.Context) RequestOptions {
	opts, _ := ctx.Value(requestOptionsKey{}).(RequestOptions)
	return opts
}

func reportError(ctx context.Context, err error) {
	if onError := requestOptions(ctx).OnError; onError != nil {
		onError(ctx, err)
	}
}

// AllowsPartialResponse reports whether the request of ctx has RequestOptions.PartialResponse.
func AllowsPartialResponse(ctx context.Context) bool { return requestOptions(ctx).PartialResponse }
