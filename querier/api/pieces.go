package api

import (
	"context"
	"errors"
	"net/http"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/split"
)

// pieceEndpoint stands in the description of a piece, which no HTTP endpoint receives.
const pieceEndpoint = "piece"

// ServePiece implements split.Handler. A piece, a part of another querier's query, is subject to the same limits as a
// query, but does not wait for a slot of the gate. Its sender holds one too, so waiting could deadlock two queriers.
func (a *API) ServePiece(
	ctx context.Context, p *split.Piece, send func(context.Context, *split.Result) error,
) (err error) {
	if ctx, err = querier.PieceContext(ctx, p); err != nil {
		return err
	}
	desc := description{
		ID: p.GetQueryId(), Endpoint: pieceEndpoint,
		Query: truncate(string(p.GetQuery())), Client: truncate(p.GetCoordinator()),
	}
	isRangeQuery := p.GetStep() > 0
	if isRangeQuery {
		desc.Start = formatTime(p.GetStart())
		desc.End = formatTime(p.GetEnd())
		desc.Step = formatStep(p.GetStep())
	} else {
		desc.Time = formatTime(p.GetStart())
	}

	admitted, q, err := a.admit(ctx, desc)
	if err != nil {
		return err
	}
	defer func() { a.finish(q, pieceStatus(admitted, err)) }()
	if !q.claim(a.queryGate).Granted() {
		return series.Errorf(series.Unavailable, "all query slots are in use; %s", a.describeLimit(ctx, a.queryGate))
	}
	q.start()

	ctx, cancel := context.WithTimeout(admitted, a.cfg.Timeout)
	defer cancel()
	result, err := a.querier.EvaluatePiece(ctx, p)
	if err != nil {
		return err
	}
	// The result is sent frame by frame, so there is no encoded body to reserve memory for.
	q.startSending(0)
	return send(ctx, result)
}

// pieceStatus returns the HTTP status that stands for the outcome of a piece in the slow-query log.
func pieceStatus(ctx context.Context, err error) int {
	// ErrIndivisible is no failure. It tells the sender to evaluate the query as a whole.
	if err == nil || errors.Is(err, split.ErrIndivisible) {
		return http.StatusOK
	}
	if _, ok := errors.AsType[*split.QueryError](err); ok {
		return http.StatusUnprocessableEntity
	}
	return querier.ClassifyError(ctx, err).Code
}
