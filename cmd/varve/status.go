package main

import (
	"cmp"
	"context"
	"math"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
)

// serveSession tells a client what its credential allows, and what this process serves.
func (s *server) serveSession(w http.ResponseWriter, r *http.Request) {
	p := auth.FromContext(r.Context())
	matchers := []string{}
	defaultTenant := ""
	for _, m := range p.Matchers {
		matchers = append(matchers, m.String())
	}
	if f := s.flags.Tenant; !f.Required && p.HasTenant(f.Default) {
		defaultTenant = f.Default
	}
	session := map[string]any{
		"credential": p.Name, "tenants": p.Tenants, "matchers": matchers, "defaultTenant": defaultTenant,
		"version": buildInfo().Version, "querier": s.queryAPI != nil, "cluster": s.cluster != nil,
		"currency": s.flags.capacity.Currency, "scopes": p.Scopes, "links": s.links,
		"department":   p.Department,
		"alertmanager": len(s.flags.Alertmanager.URL) > 0, "acceptsWrites": s.flags.roles.Has(gossip.Distributor),
	}
	// The header may come from a gateway, whose users must not learn of each other.
	if r.Header.Get(tenant.Header) == "" {
		session["tenantsWithData"] = s.tenantsWithData(r.Context())
	}
	httpapi.WriteData(w, session)
}

// tenantsWithData returns the readable tenants of the ingesters or, if those have none, of the bucket. It is a hint for
// which the UI waits, so it is empty rather than late or incomplete.
func (s *server) tenantsWithData(ctx context.Context) []string {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	names, err := s.activeTenants(ctx)
	if err == nil && len(names) == 0 {
		names, err = s.catalog.Tenants(ctx)
	}
	if err != nil {
		return []string{}
	}
	return append([]string{}, s.readableTenants(ctx, names)...) // Never null in JSON.
}

// serveHealth reports what is down. It involves no tenant, so it also answers while this member cannot serve any.
func (s *server) serveHealth(w http.ResponseWriter, r *http.Request) {
	var health struct {
		cluster.Health
		NotReady   string   `json:"notReady,omitempty"`
		LostRanges []string `json:"lostRanges,omitempty"`
	}
	if s.cluster != nil {
		health.Health = s.cluster.Health()
	}
	if isRestricted := len(auth.FromContext(r.Context()).Matchers) > 0; isRestricted {
		for i := range health.Down {
			health.Down[i].Name = "" // By default, it is the host's name.
		}
	}
	if err := s.ready(); err != nil {
		health.NotReady = err.Error()
	}
	for _, lost := range s.lostRanges() {
		health.LostRanges = append(health.LostRanges, lost.String())
	}
	httpapi.WriteData(w, health)
}

// serveQueryLimits tells a client, such as the UI, how long the time range of its queries may be.
func (s *server) serveQueryLimits(w http.ResponseWriter, r *http.Request) {
	var lowest time.Duration // 0 stands for no limit.
	for _, name := range tenant.AllFromContext(r.Context()) {
		if limit := s.limits(name).MaxQueryLength; limit > 0 && (lowest == 0 || limit < lowest) {
			lowest = limit
		}
	}
	httpapi.WriteData(w, map[string]any{"maxQueryLength": lowest.Seconds()})
}

// serveTenantStatus reports a tenant's limits, its retention rules, what it has in the bucket, and the samples that
// were rejected as too old, along with what the distributors have recently accepted and rejected, and what is
// wrong with the senders' labels.
func (s *server) serveTenantStatus(w http.ResponseWriter, r *http.Request) {
	name, _ := tenant.FromContext(r.Context()) // The route's policy guarantees one.
	withSizes, err := strconv.ParseBool(cmp.Or(r.FormValue("sizes"), "false"))
	if err != nil {
		httpapi.WriteFailure(w, httpapi.BadData, "sizes must be true or false")
		return
	}
	l := s.limits(name)
	status := map[string]any{
		"limits":    l.Values(),
		"retention": append([]string{}, l.Retention...), // Never null in JSON.
	}

	// Each part reports its own error, because the others are of use without it.
	if err := s.addBucketStatus(r.Context(), name, withSizes, status); err != nil {
		status["bucketError"] = err.Error()
	}

	tooOld, err := s.tooOldSamples(r.Context(), name)
	if tooOld.Samples > 0 {
		status["tooOld"] = tooOld
	}
	if err != nil {
		status["tooOldError"] = err.Error()
	}

	responses, err := s.ingestionStatuses(r.Context(), name)
	if err != nil {
		status["ingestionError"] = err.Error()
	}
	ingestion := distributor.SumIngestion(responses)
	status["ingestion"] = ingestion
	if since := s.ingestionCompleteSince(); !since.IsZero() {
		status["ingestionCompleteSince"] = since.UnixMilli()
	}
	if len(ingestion.OTLPRejections) > 0 {
		status["otlpRejections"] = ingestion.OTLPRejections
	}

	problems, err := s.ruler.Model.SenderProblems(r.Context(), name, s.ruler.Survey)
	if len(problems) > 0 {
		status["senderProblems"] = problems
	}
	if err != nil {
		status["senderProblemsError"] = err.Error()
	}

	if others := s.otherTenants(r.Context(), name); len(others) > 0 {
		status["otherTenants"] = others
	}
	if auth.FromContext(r.Context()).IsServerAdmin() {
		status["bucket"] = s.bucket.Name()
	}
	httpapi.WriteData(w, status)
}

// addBucketStatus adds the tenant's blocks and undoable operations to status. The catalog has all but their sizes,
// which take the manifests of all of history. The Status page, which refreshes itself, asks for sizes only on request.
func (s *server) addBucketStatus(ctx context.Context, tenant string, withSizes bool, status map[string]any) error {
	status["resolutions"] = summarizeBlocks(nil, nil) // The response has this key even after an error.
	snapshot, err := s.bucketStore.Snapshot(ctx, tenant)
	if err != nil {
		return err
	}
	version := snapshot.Version()
	sizes := map[string]int64{}
	hiddenBytes := func(catalog.Operation) int64 { return 0 }
	if withSizes {
		view, err := snapshot.View(ctx, math.MinInt64, math.MaxInt64)
		if err != nil {
			return err
		}
		for _, m := range view.Listing().Live() {
			sizes[m.Name()] = m.WholeBlock().Bytes()
		}
		hiddenBytes = view.Listing().HiddenBytes
	}
	status["resolutions"] = summarizeBlocks(version.Blocks, sizes)
	status["undoable"] = undoable(ctx, version, hiddenBytes)
	return nil
}

// otherTenants returns the active tenants, except the given one, that the credential of ctx may read.
func (s *server) otherTenants(ctx context.Context, tenant string) []string {
	names, _ := s.activeTenants(ctx) // They are only a hint, and the same failure shows in tooOldError.
	return slices.DeleteFunc(s.readableTenants(ctx, names), func(name string) bool { return name == tenant })
}

// readableTenants returns those of the tenants that still exist and that the credential of ctx may read, sorted.
func (s *server) readableTenants(ctx context.Context, names []string) []string {
	p := auth.FromContext(ctx)
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(name string) bool {
		return !p.HasTenant(name) || s.catalog.LastSeen(name).Deleted()
	})
}

type undoableStatus struct {
	catalog.Entry
	EstimatedBytes int64 `json:"estimatedBytes,omitzero"`
}

// undoable returns the operations that can be undone, newest first. Only admins learn what was deleted, and by whom.
func undoable(ctx context.Context, v *catalog.Version, hiddenBytes func(catalog.Operation) int64) []undoableStatus {
	list := []undoableStatus{}
	for _, op := range slices.Backward(v.Undoable()) {
		if !slices.Contains(auth.FromContext(ctx).Scopes, auth.Admin) {
			op.Reason = ""
			op.Writer = ""
		}
		list = append(list, undoableStatus{Entry: op.Entry(), EstimatedBytes: hiddenBytes(op)})
	}
	return list
}

// activeTenants returns the tenants of the ingesters, possibly with duplicates.
func (s *server) activeTenants(ctx context.Context) ([]string, error) {
	if s.cluster != nil {
		return s.cluster.Tenants(ctx)
	}
	if s.ingester == nil {
		return nil, nil
	}
	return s.ingester.Tenants(), nil
}

func (s *server) tooOldSamples(ctx context.Context, tenant string) (ingester.TooOld, error) {
	if s.cluster != nil {
		return s.cluster.TooOld(ctx, tenant)
	}
	if s.ingester == nil {
		return ingester.TooOld{}, nil
	}
	return s.ingester.TooOld(tenant), nil
}

func (s *server) ingestionStatuses(ctx context.Context, tenant string) ([]*clusterpb.IngestionStatusResponse, error) {
	if s.cluster != nil {
		return s.cluster.IngestionStatus(ctx, tenant)
	}
	if s.distributor == nil {
		return nil, nil
	}
	return []*clusterpb.IngestionStatusResponse{s.distributor.IngestionStatus(tenant)}, nil
}

// ingestionCompleteSince returns the time before which ingestionStatuses may lack writes. It is zero if there are no
// distributors.
func (s *server) ingestionCompleteSince() time.Time {
	if s.cluster != nil {
		return s.cluster.IngestionCompleteSince()
	}
	if s.distributor == nil {
		return time.Time{}
	}
	return s.flags.now().Add(-s.uptime())
}

// resolutionStatus sums up the blocks of one resolution. Times are Unix seconds.
type resolutionStatus struct {
	Seconds int64 `json:"seconds"` // 0 for raw samples.
	Blocks  int   `json:"blocks"`
	Bytes   int64 `json:"bytes,omitzero"`
	From    int64 `json:"from"`
	To      int64 `json:"to"`
}

// summarizeBlocks returns the totals of the blocks that are not disposable, from the finest resolution on. sizes has
// the bytes of each block by the name of its manifest, or is empty.
func summarizeBlocks(refs []catalog.Ref, sizes map[string]int64) []resolutionStatus {
	totals := []resolutionStatus{}
	seen := map[string]bool{}
	compareResolution := func(t resolutionStatus, seconds int64) int { return cmp.Compare(t.Seconds, seconds) }
	for _, ref := range refs {
		if block.IsDisposable(ref.Manifest) {
			continue
		}
		seconds := ref.Resolution / 1000
		i, found := slices.BinarySearchFunc(totals, seconds, compareResolution)
		if !found {
			totals = slices.Insert(totals, i, resolutionStatus{Seconds: seconds, From: ref.From / 1000})
		}
		t := &totals[i]
		t.From = min(t.From, ref.From/1000)
		t.To = max(t.To, ref.To/1000)

		// A monthly block appears once for each of its days, but counts only once.
		if !seen[ref.Manifest] {
			seen[ref.Manifest] = true
			t.Blocks++
			t.Bytes += sizes[ref.Manifest]
		}
	}
	return totals
}
