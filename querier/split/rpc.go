package split

import (
	"context"
	"errors"
	"io"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/querierpb"
)

// Handler evaluates pieces for other queriers.
// A piece is a part of a query that one querier can evaluate on its own.
type Handler interface {
	// ServePiece evaluates a piece and passes the result to send, along with the context that counted its reads. An
	// error means that this querier cannot evaluate the piece, unless it is a *QueryError or ErrIndivisible.
	ServePiece(ctx context.Context, piece *Piece, send func(context.Context, *Result) error) error
}

// QueryError is an error that any querier would return for a piece, so that a retry is pointless.
type QueryError struct {
	Message string
	BadData bool // The HTTP status is 400 instead of 422.
}

// Error returns the message.
func (e *QueryError) Error() string { return e.Message }

// ErrIndivisible is the answer to a piece if the data shows that the query must be evaluated as a whole. It is the
// fault of neither the query nor the querier.
var ErrIndivisible = errors.New("query cannot be split")

// codeIndivisible stands for ErrIndivisible. Package transport has no other use for it.
const codeIndivisible = codes.OutOfRange

// Register registers the querier service.
func Register(s grpc.ServiceRegistrar, h Handler) {
	querierpb.RegisterQuerierServer(s, server{handler: h})
}

type server struct {
	querierpb.UnimplementedQuerierServer
	handler Handler
}

func (s server) Evaluate(piece *Piece, stream frameStream) (err error) {
	defer recoverTo(&err)
	err = s.handler.ServePiece(stream.Context(), piece, func(ctx context.Context, r *Result) error {
		return sendResult(stream, r, string(piece.GetQuery()), querystats.FromContext(ctx))
	})
	if e, ok := errors.AsType[*QueryError](err); ok {
		queryErr := &querierpb.QueryError{Message: []byte(e.Message), BadData: e.BadData}
		return stream.Send(&querierpb.Frame{Summary: &querierpb.Summary{Error: queryErr}})
	}
	if errors.Is(err, ErrIndivisible) {
		return status.Error(codeIndivisible, err.Error())
	}
	return transport.ToStatus(err)
}

// frameBytes is the target size of a frame.
const frameBytes = 256 << 10

type frameStream = grpc.ServerStreamingServer[querierpb.Frame]

// sendResult sends the series in frames. The last frame has the summary, which shows that the result is complete.
func sendResult(stream frameStream, r *Result, query string, read *querystats.Stats) error {
	frame := &querierpb.Frame{}
	size := 0
	for node, matrix := range r.Matrices {
		for _, s := range matrix {
			encoded := encodeSeries(s)
			encoded.Node = uint32(node)
			frame.Series = append(frame.Series, encoded)
			size += len(encoded.Labels) + len(encoded.Times) + 8*len(encoded.Floats) + len(encoded.Histograms)
			if size >= frameBytes {
				if err := stream.Send(frame); err != nil {
					return err
				}
				frame = &querierpb.Frame{}
				size = 0
			}
		}
	}
	frame.Summary = &querierpb.Summary{Annotations: encodeAnnotations(r.Annotations, query), Stats: read.Reads()}
	return stream.Send(frame)
}

// Client sends pieces to another querier.
type Client struct {
	name string
	rpc  querierpb.QuerierClient
}

// NewClient returns a client for the querier with the given node name.
func NewClient(name string, conn grpc.ClientConnInterface) *Client {
	return &Client{name: "querier " + name, rpc: querierpb.NewQuerierClient(conn)}
}

// Evaluate evaluates a piece. It charges the result to the budget of ctx, and adds what the querier has read to the
// statistics of ctx.
func (c *Client) Evaluate(ctx context.Context, piece *Piece) (_ *Result, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.rpc.Evaluate(ctx, piece)
	if err != nil {
		return nil, transport.FromStatus(c.name, err)
	}

	memory := budget.FromContext(ctx)
	reserved := int64(0)
	defer func() {
		if err != nil {
			memory.Release(reserved)
		}
	}()

	// A piece asks for the results of some nodes of the plan, or, if it lists none, for that of the whole query.
	result := &Result{Matrices: make([]promql.Matrix, max(1, len(piece.GetNodes())))}
	builder := labels.NewScratchBuilder(0)
	for {
		frame, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil, series.Errorf(series.Internal, "%s: result ended without a summary", c.name)
		}
		if status.Code(err) == codeIndivisible {
			return nil, ErrIndivisible
		}
		if err != nil {
			return nil, transport.FromStatus(c.name, err)
		}

		size := decodedBytes(frame.GetSeries())
		if err := memory.Reserve(size); err != nil {
			return nil, err
		}
		reserved += size
		for _, encoded := range frame.GetSeries() {
			if int(encoded.GetNode()) >= len(result.Matrices) {
				return nil, series.Errorf(series.Internal, "%s: decode result: unknown node", c.name)
			}
			s, err := decodeSeries(encoded, &builder)
			if err != nil {
				return nil, series.Errorf(series.Internal, "%s: decode result: %w", c.name, err)
			}
			result.Matrices[encoded.GetNode()] = append(result.Matrices[encoded.GetNode()], s)
		}

		if summary := frame.GetSummary(); summary != nil {
			if e := summary.GetError(); e != nil {
				return nil, &QueryError{Message: string(e.GetMessage()), BadData: e.GetBadData()}
			}
			result.Annotations = decodeAnnotations(summary.GetAnnotations())
			querystats.FromContext(ctx).Add(summary.GetStats())
			return result, nil
		}
	}
}
