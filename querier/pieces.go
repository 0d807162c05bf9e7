package querier

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/split"
)

// A piece is the part of a split query that one querier evaluates: either a range of its steps, or, if the piece lists
// nodes, those nodes of the plan on one shard of the series. The coordinator is the querier that received the query. It
// cuts the pieces and merges their results in split.go.

// newPiece returns a piece that covers the whole query.
func (q *query) newPiece() *split.Piece {
	s := q.statement
	return &split.Piece{
		Query: []byte(q.String()), Start: s.Start.UnixMilli(), End: s.End.UnixMilli(), Step: s.Interval.Milliseconds(),
		LookbackDelta: s.LookbackDelta.Milliseconds(), StartTimestamps: q.parsed.StartTimestamps,
		WholeFrom: q.whole.From, WholeTo: q.whole.To,
	}
}

// setRequestOptions copies the restriction and the request options of ctx to a piece, for PieceContext.
func setRequestOptions(ctx context.Context, p *split.Piece) {
	opts := requestOptions(ctx)
	p.QueryId = opts.QueryID
	p.PartialResponse = opts.PartialResponse
	p.NoDedup = opts.NoDedup
	p.NoAliases = opts.NoAliases
	p.Restriction = tenant.RestrictionFromContext(ctx).Selector
	if opts.MaxResolution != nil {
		p.MaxResolution = new(opts.MaxResolution.Milliseconds())
	}
}

// PieceContext returns a context with the tenant, restriction and request options of another querier's piece.
func PieceContext(ctx context.Context, p *split.Piece) (context.Context, error) {
	if err := tenant.Validate(p.GetTenant()); err != nil {
		return nil, err
	}
	if text := p.GetRestriction(); text != "" {
		var matchers block.Selector
		if err := matchers.UnmarshalText([]byte(text)); err != nil {
			return nil, err
		}
		if err := tenant.CheckMatchers(matchers); err != nil {
			return nil, err
		}
		ctx = tenant.Restrict(ctx, matchers)
	}
	opts := RequestOptions{NoDedup: p.GetNoDedup(), NoAliases: p.GetNoAliases(), PartialResponse: p.GetPartialResponse()}
	if p.MaxResolution != nil {
		opts.MaxResolution = new(time.Duration(p.GetMaxResolution()) * time.Millisecond)
	}
	return WithRequestOptions(tenant.NewContext(ctx, p.GetTenant()), opts), nil
}

// EvaluatePiece evaluates a piece for another querier, without splitting it or using the results cache. ctx must come
// from PieceContext. The caller must limit concurrency. Errors that the other querier would meet too are returned as
// *split.QueryError.
func (q *Querier) EvaluatePiece(ctx context.Context, p *split.Piece) (*split.Result, error) {
	s := q.engine.splitter
	if s == nil || p.GetConfigHash() != s.configHash {
		return nil, series.Errorf(series.Unavailable, "queriers have different replica labels or metric aliases")
	}
	if err := s.catchUp(ctx, p); err != nil {
		return nil, err
	}
	expr, err := q.engine.parser.ParseExpr(string(p.GetQuery()))
	if err != nil {
		return nil, series.Errorf(series.Internal, "prepare piece: %w", err) // The coordinator has accepted the query.
	}
	result, err := q.engine.evaluatePiece(ctx, p, expr)
	if err == nil || ctx.Err() != nil || errors.Is(err, split.ErrIndivisible) {
		return result, err
	}

	code, _ := StatusCode(err)
	isRejected := code == http.StatusBadRequest || code == http.StatusUnprocessableEntity
	if isEvaluationError(err) || isRejected {
		return nil, &split.QueryError{Message: err.Error(), BadData: code == http.StatusBadRequest}
	}
	return nil, err
}

// catchUp syncs the block list if the coordinator may know of changes that this querier does not. Otherwise the piece
// could miss an import or a deletion, and the coordinator would cache that result as current.
func (s *splitter) catchUp(ctx context.Context, p *split.Piece) error {
	hash, age, err := s.stores.bucket.ListVersion(ctx, p.GetTenant())
	if err != nil {
		return err
	}
	isSameList := hash == p.GetBlocksHash()
	// Comparing ages needs no synchronized clocks. The piece's time in transit only makes the local list look older,
	// which at worst causes a needless sync.
	isNewerList := age.Milliseconds() < p.GetBlocksAge()
	if isSameList || isNewerList {
		return nil
	}
	return s.stores.bucket.Sync(ctx, p.GetTenant())
}

// masksHash identifies the tombstones that mask the tenant's samples: those of the catalog's active operations, such as
// deletions and replacing backfills.
func (s *splitter) masksHash(ctx context.Context, tenantID string) (hash uint64, _ error) {
	snap, err := s.stores.snapshot(ctx, tenantID)
	if err != nil {
		return 0, err
	}
	for _, op := range snap.Version().Operations {
		if op.State.Active() && len(op.Tombstones) > 0 {
			// The first tombstone identifies its operation, and a sum does not depend on their order.
			hash += xxhash.Sum64(op.Tombstones[0].ID[:])
		}
	}
	return hash, nil
}

// masksChanged reports whether a deletion, a replacing backfill or an undo may apply to only some pieces of a query.
// Pieces need not agree on other commits: uploads and compactions are frequent, and change no result.
func (s *splitter) masksChanged(ctx context.Context, p *split.Piece) bool {
	hash, err := s.masksHash(ctx, p.GetTenant())
	if err != nil {
		return false // A piece reports by itself that it lacks the bucket.
	}
	return hash != p.GetMasksHash()
}

// evaluatePiece evaluates a piece in this process, given its query as parsed. The result has a matrix for each of the
// piece's nodes, or a single one if the piece was cut by time.
func (e engine) evaluatePiece(ctx context.Context, p *split.Piece, expr parser.Expr) (*split.Result, error) {
	parsed := plan.Query{Text: string(p.GetQuery()), StartTimestamps: p.GetStartTimestamps(), EvalStmt: parser.EvalStmt{
		Expr: expr, Start: time.UnixMilli(p.GetStart()), End: time.UnixMilli(p.GetEnd()),
		Interval:      time.Duration(p.GetStep()) * time.Millisecond,
		LookbackDelta: time.Duration(p.GetLookbackDelta()) * time.Millisecond,
	}}
	q, err := e.newQuery(ctx, queryable{stores: e.stores}, parsed)
	if err != nil {
		return nil, series.Errorf(series.Internal, "prepare piece: %w", err) // The coordinator has accepted the query.
	}
	q.whole = block.TimeRange{From: p.GetWholeFrom(), To: p.GetWholeTo()}
	var matrices []promql.Matrix
	bySeries := len(p.GetNodes()) > 0
	if bySeries {
		q.run = func(ctx context.Context, x *exec.Execution, root *plan.Node) (r promql.Result) {
			matrices, r.Warnings, r.Err = runShard(ctx, x, root, p)
			r.Value = slices.Concat(matrices...) // so that they remain reserved
			return r
		}
	}

	result, _ := q.execLocally(ctx, false)
	// ErrIndivisible makes the coordinator discard all pieces and evaluate the query alone. That also cures changed
	// masks, because a single evaluation reads one version of the catalog.
	if errors.Is(result.Err, exec.ErrNeedsAllSeries) || e.splitter.masksChanged(ctx, p) {
		return nil, split.ErrIndivisible
	}
	if result.Err != nil {
		return nil, classifyQueryError(ctx, result.Err)
	}
	if !bySeries {
		matrix, err := result.Matrix()
		return &split.Result{Matrices: []promql.Matrix{matrix}, Annotations: result.Warnings}, err
	}
	return &split.Result{Matrices: matrices, Annotations: result.Warnings}, nil
}

// runShard evaluates the nodes of a piece that was cut by series.
func runShard(
	ctx context.Context, x *exec.Execution, root *plan.Node, p *split.Piece,
) ([]promql.Matrix, annotations.Annotations, error) {
	var nodes []plan.Shardable
	// The piece names nodes by their index in the coordinator's plan. This plan is the same, because the queriers agree
	// on their version and configHash, and query.attempt does not vectorize a shard.
	shardable := plan.FindShardable(root)
	for _, i := range p.GetNodes() {
		if int(i) >= len(shardable) {
			return nil, nil, series.Errorf(series.Internal, "plan has no shardable node %d", i)
		}
		nodes = append(nodes, shardable[i])
	}
	shard := encoding.Shard{Index: p.GetShardIndex(), Count: p.GetShardCount()}
	if err := shard.Validate(); err != nil {
		return nil, nil, series.Errorf(series.Internal, "%w", err)
	}
	for _, sc := range root.Scans() {
		sc.Shard = shard
	}
	return x.RunShard(ctx, nodes)
}
