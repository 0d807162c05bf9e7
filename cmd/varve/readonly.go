package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/installation"
)

// completeReadOnly reduces the process to a querier.
func (f *serveCmd) completeReadOnly() error {
	if !f.roles.Has(gossip.Querier) || len(f.Cluster.Join) > 0 {
		return errors.New("--read-only: runs a querier on its own, so remove --target and --cluster.join")
	}
	f.roles = gossip.Querier
	return nil
}

// makeBucketReadOnly takes the place of guardBucket with --read-only. Any installation's bucket may be read, but an
// empty one is most likely mistyped.
func (s *server) makeBucketReadOnly(ctx context.Context) error {
	s.bucket.Bucket = installation.ReadOnly(s.bucket.Bucket)
	if err := installation.CheckFormats(ctx, s.flags.StoragePath, s.bucket); err != nil {
		return err
	}
	tenants, err := s.catalog.Tenants(ctx)
	if err != nil {
		return err
	}
	if len(tenants) == 0 {
		return fmt.Errorf("--read-only: bucket %s has nothing under %s/; check --objstore.config-file",
			s.bucket.Where(), block.RootPrefix)
	}
	return nil
}

// refuseChanges wraps the handler of a route for --read-only.
// It only provides a clear response. The bucket itself rejects writes; see makeBucketReadOnly.
func refuseChanges(policy auth.Policy, h http.HandlerFunc) http.HandlerFunc {
	if policy.Public || policy.Scope == auth.Read || policy.Tenancy == auth.AllTenants || policy.AdmitsServerAdmins {
		return h // These read, or manage only the process and its queries.
	}
	return func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			h(w, r)
		} else {
			serveReadOnly(w, r)
		}
	}
}

func serveReadOnly(w http.ResponseWriter, _ *http.Request) {
	httpapi.WriteFailure(w, httpapi.Forbidden, installation.ErrReadOnly.Error())
}

// noIngesters is a source.Recent without samples.
type noIngesters struct{}

func (noIngesters) Scan(context.Context, source.Request) (source.Selection, error) {
	return &source.List{}, nil
}

func (noIngesters) Labels(context.Context, source.Request, string) ([]string, annotations.Annotations, error) {
	return nil, nil, nil
}

func (noIngesters) Exemplars(
	context.Context, string, int64, int64, ...[]*labels.Matcher,
) ([]exemplar.QueryResult, error) {
	return nil, nil
}

func (noIngesters) Metadata(context.Context, string, string) (map[string][]metadata.Metadata, error) {
	return nil, nil
}

func (noIngesters) HeadStats(context.Context, string, ...[]*labels.Matcher) (*source.HeadStats, error) {
	return nil, nil
}

func (noIngesters) AddVersions(context.Context, string, versions.Hours) error { return nil }
