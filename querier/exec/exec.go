// Package exec executes query plans with operators that stream series by series.
//
// Most operators transform one series at a time, on as many goroutines as the stream has parts. The others, such as
// aggregations, consume their input when they are built, and retain only what their result needs. All retained memory
// counts against the budget in the query's context.
//
// These terms recur throughout the package:
//
//   - A part is the share of a stream's series that one goroutine reads.
//   - The rank of a series is its position in an order that the expression defines, as sort does. Parts are read
//     concurrently, so the order of arrival cannot express that.
//   - Fragments are series of a stream that have equal labels and different steps. They are joined in the result.
//   - The metadata of a series are its metric name, type and unit.
//
// Results, errors and annotations are those of Prometheus' engine, which also evaluates the nodes that have no operator
// here. See docs/design/queries.md.
package exec

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Leaf is an open scan. See reader.Reader for the methods.
type Leaf interface {
	Schema() stream.Schema
	Size() int64
	Split(n int) []encoding.ID
	Read(ctx context.Context, from, to *encoding.ID, keep func(*stream.Labels) bool) stream.Iterator
	Err() error
	RowsRead() int64
	Annotations() annotations.Annotations
}

// Env is what an execution needs from the querier.
type Env struct {
	// Open opens a scan. It is called concurrently. It returns nil if native histograms require the fallback.
	Open func(ctx context.Context, sc *plan.Scan) (Leaf, error)
	// Projection returns the projection of a scan under a plan.Vectorized node.
	Projection func(sc *plan.Scan) Projection
	// Fallback evaluates one node with Prometheus' engine.
	Fallback func(ctx context.Context, call EngineCall) *promql.Result
	// Workers is the maximum number of parts per stream, and RowsPerWorker the scan size that justifies each of them.
	Workers       int
	RowsPerWorker int64
	// MaxShared limits the bytes that are kept of the result of a shared node. Zero means no limit.
	MaxShared int64
	// Sink, if set, receives the series of a range query, whose result is then empty.
	Sink rules.Sink
	// Analyze collects the statistics for Observe.
	Analyze bool

	// Overlaps says what becomes of duplicate series; see overlap.go, which alone uses the remaining fields.
	Overlaps Overlaps
	// HasReplicas reports whether the query reads a tenant that has HA replicas in its range.
	HasReplicas func() (bool, error)
	// Identity, if set, gives two series of the result the same key if they may not share a step.
	Identity  func(labels.Labels) uint64
	Replanner plan.Replanner
	// Nested calls f with the environment of a further execution, and then releases what that has opened or reserved.
	Nested func(ctx context.Context, f func(context.Context, Env) error) error
}

// Execution is one run of a plan.
type Execution struct {
	env     Env
	ctx     context.Context
	cancel  context.CancelCauseFunc
	budget  *budget.Budget
	root    *plan.Node
	outputs []*plan.Node // the root, or the nodes passed to RunShard
	isShard bool
	instant bool // the query is an instant query
	nodes   map[*plan.Node]*node
	bounds  []encoding.ID // between the parts of every scan
	// overlap is the time, in ns, by which the goroutines of finished drains have exceeded the elapsed time.
	overlap atomic.Int64
}

// node is the state of a plan node.
type node struct {
	*plan.Node
	x    *Execution
	leaf Leaf // nil unless the node is an open scan
	// result is set if the node has been evaluated for all of its consumers. tooLarge is set if that was given up.
	result   func() value
	tooLarge bool
	// In a query that is split by series, Merge sets shards to the node's results from all shards. An aggregation whose
	// groups span shards passes on its intermediate states instead of values: returnsStates is set where it runs on a
	// shard, and merging where the states are combined.
	evaluatedByShards      bool
	shards                 promql.Matrix
	returnsStates, merging bool

	// The state of semi-join reductions; see semijoin.go.
	newFilter  func() func(*stream.Labels) bool // if set, says which series of a scan to read
	sizeKnown  bool                             // size has computed the next two fields
	scanSize   int64
	aggregated bool

	contests map[int]map[uint64]*contest // by input and key; see overlap.go

	mu        sync.Mutex // guards annos
	annos     annotations.Annotations
	algorithm string // for Observe

	reserved                            atomic.Int64 // bytes
	numSeries, numSamples, bytes, nanos atomic.Int64 // for Observe
	lookupTime                          time.Duration
}

// isInstant reports whether n is evaluated once, for an instant query. Only then may ranks depend on which series exist
// at a step. A range query must break ties alike wherever it is cut into pieces, even into those with a single step.
func (n *node) isInstant() bool { return n.x.instant && n.Steps.Len() == 1 }

// value is the result of a node: a scalar, or else a stream.
type value struct {
	stream.Stream
	scalar scalar
	// unionScheme is the IDScheme of the operands, if the stream is the result of merging them with "or". Its IDs then
	// keep all promises of that scheme, except that they may repeat.
	unionScheme string
}

// scalar holds a value for each step, or a single one for all of them.
type scalar []float64

func (s scalar) at(step int) float64 {
	if len(s) == 1 {
		return s[0]
	}
	return s[step]
}

// New returns an execution of the plan with the given root.
func New(root *plan.Node, env Env) *Execution {
	x := &Execution{env: env, root: root, outputs: []*plan.Node{root}, nodes: map[*plan.Node]*node{}}
	for _, n := range root.Nodes() {
		x.nodes[n] = &node{Node: n, x: x}
	}
	return x
}

// Run executes the plan. The result of a range query is a sorted matrix. That of an instant query has the type of the
// expression, and is sorted by labels unless the expression orders it. The result stays reserved in the budget.
func (x *Execution) Run(ctx context.Context, instant bool) (parser.Value, annotations.Annotations, error) {
	x.instant = instant
	var result parser.Value
	annos, err := x.run(ctx, func() (err error) {
		result, err = x.nodes[x.root].evaluate()
		return err
	})
	if err != nil {
		return nil, annos, err
	}
	return result, annos, nil
}

// run opens the scans and calls evaluate. It returns the annotations of all nodes.
func (x *Execution) run(ctx context.Context, evaluate func() error) (annotations.Annotations, error) {
	x.ctx, x.cancel = context.WithCancelCause(ctx)
	defer x.cancel(nil)
	x.budget = budget.FromContext(ctx)
	err := protect(func() error {
		if err := x.openScans(); err != nil {
			return err
		}
		return evaluate()
	})
	if isDuplicate(err) {
		err = cmp.Or(x.checkOverlap(), err)
	}

	var annos annotations.Annotations
	for _, pn := range byLastUse(x.root) { // A later annotation replaces an equal one, as in Prometheus.
		n := x.nodes[pn]
		if n.leaf != nil {
			annos.Merge(n.leaf.Annotations())
			if leafErr := n.leaf.Err(); leafErr != nil { // Missing labels may have caused err.
				err = leafErr
			}
		}
		annos.Merge(n.annos)
		if !slices.Contains(x.outputs, pn) || err != nil {
			n.release()
		}
	}
	return annos, err
}

// byLastUse returns the nodes in the order in which Prometheus would finish the last occurrence of each.
// Prometheus evaluates inputs from left to right, and then their parent. Visiting in the opposite order meets the last
// occurrence of a shared node first. For (a + b) * a, the result is b, +, a, *.
func byLastUse(root *plan.Node) (nodes []*plan.Node) {
	seen := map[*plan.Node]bool{}
	var visit func(*plan.Node)
	visit = func(n *plan.Node) {
		if !seen[n] {
			seen[n] = true
			nodes = append(nodes, n)
			for _, input := range slices.Backward(n.Inputs) {
				visit(input)
			}
		}
	}
	visit(root)
	slices.Reverse(nodes)
	return nodes
}

// protect converts panics to errors. Prometheus' functions panic with an error if a parameter is invalid.
func protect(f func() error) (err error) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case runtime.Error:
			err = series.Errorf(series.Internal, "BUG: panic in query execution: %w\n%s", p, debug.Stack())
		case error:
			err = p
		default:
			err = fmt.Errorf("%v", p)
		}
	}()
	return f()
}

// maxConcurrentOpens limits how many scans look up their series at a time.
const maxConcurrentOpens = 4

// openScans opens the scans that the outputs need, and divides the series IDs into parts according to the largest.
func (x *Execution) openScans() error {
	var scans []*node
	needed := map[*plan.Node]bool{}
	for _, n := range x.root.Nodes() {
		isNeeded := needed[n] || slices.Contains(x.outputs, n)
		if !isNeeded || x.nodes[n].evaluatedByShards {
			continue
		}
		// Nodes lists a node before its inputs, so one pass finds all that are needed.
		for _, input := range n.Inputs {
			needed[input] = true
		}
		if n.Op == plan.OpScan {
			scans = append(scans, x.nodes[n])
		}
	}

	err := x.parallel(len(scans), maxConcurrentOpens, func(i int) error {
		n := scans[i]
		start := time.Now()
		defer func() { n.lookupTime = time.Since(start) }()
		leaf, err := x.env.Open(x.ctx, n.Scan)
		if err != nil {
			return err
		}
		n.leaf = leaf
		return nil
	})
	if err != nil {
		return err
	}

	// All scans share the bounds, so that a merge join finds matching series in the same part of both operands.
	var largest int64
	for _, n := range scans {
		if n.leaf == nil {
			continue
		}
		if size := n.leaf.Size(); size > largest {
			largest = size
			parts := min(int64(x.env.Workers), size/x.env.RowsPerWorker)
			x.bounds = n.leaf.Split(int(parts))
		}
	}
	return nil
}

// parallel calls f for each index below n. The first error cancels the execution, unless a node will
// recover from it.
func (x *Execution) parallel(n, limit int, f func(i int) error) error {
	if n == 1 {
		return f(0)
	}
	var group errgroup.Group
	group.SetLimit(max(1, limit))
	call := func(i int) error {
		err := protect(func() error { return f(i) })
		// build recovers from errTooLarge by not keeping the result, and buildOperator from errIrregular by falling back.
		recoverable := errors.Is(err, errTooLarge) || errors.Is(err, errIrregular)
		if err != nil && !recoverable {
			x.cancel(err)
		}
		return err
	}
	var err error
	for i := range n {
		if i == n-1 && n <= limit { // This goroutine would only wait, and a new one must first grow its stack.
			err = call(i)
		} else {
			group.Go(func() error { return call(i) })
		}
	}
	err = cmp.Or(group.Wait(), err)
	if x.ctx.Err() != nil {
		// The group may have seen a mere cancellation before the error that caused it.
		return context.Cause(x.ctx)
	}
	return err
}

// drain reads the parts of a stream concurrently. newSink returns the function that receives the series of a part. It
// reports the memory that it retains to the meter.
func (n *node) drain(in stream.Stream, newSink func(part int, m *meter) func(*stream.Series) error) error {
	// Add the time of each part and subtract the elapsed time: two parts that run side by side for 3s overlap by 3s.
	defer n.x.addTime(&n.x.overlap, -1)()
	return n.x.parallel(in.Parts, in.Parts, func(part int) error {
		defer n.x.addTime(&n.x.overlap, 1)()
		m := &meter{n: n}
		next := n.cancelable(in).Open(part)
		sink := newSink(part, m)
		for {
			s, err := next()
			if err != nil {
				_ = m.flush(0) // The error of the input takes precedence.
				return err
			}
			if s == nil {
				return m.flush(0)
			}
			if err := sink(s); err != nil {
				return err
			}
			if err := m.flush(meterBatch); err != nil {
				return err
			}
		}
	})
}

// meter counts the bytes that one goroutine retains for a node, and reserves them in batches.
type meter struct {
	n     *node
	bytes int
}

const meterBatch = 32 << 10

// flush reserves the counted bytes, if there are at least atLeast.
func (m *meter) flush(atLeast int) error {
	if m.bytes == 0 || m.bytes < atLeast {
		return nil
	}
	bytes := m.bytes
	m.bytes = 0
	return m.n.reserve(int64(bytes))
}

// reserve charges bytes to the query's budget until release is called or the query ends.
func (n *node) reserve(bytes int64) error {
	if err := n.x.budget.Reserve(bytes); err != nil {
		return err
	}
	n.reserved.Add(bytes)
	n.bytes.Add(bytes)
	return nil
}

// releaser returns a function that releases what the node holds now, but not what it reserves later.
func (n *node) releaser() func() {
	bytes := n.reserved.Load()
	return sync.OnceFunc(func() {
		n.reserved.Add(-bytes)
		n.x.budget.Release(bytes)
	})
}

func (n *node) release() { n.x.budget.Release(n.reserved.Swap(0)) }

// annotationBytes approximates the size of an annotation, including its copies in the result.
const annotationBytes = 768

// annotate adds annotations to the result. A parameter can cause a distinct one at each step, so it reserves memory for
// them, and panics with an error if that fails or the query is canceled. See protect.
func (n *node) annotate(annos annotations.Annotations) {
	if len(annos) == 0 {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	before := len(n.annos)
	n.annos.Merge(annos)
	added := int64(len(n.annos) - before)
	if err := n.x.budget.Reserve(added * annotationBytes); err != nil {
		panic(err)
	}
	if err := n.x.ctx.Err(); err != nil {
		panic(err)
	}
}

func (n *node) warn(err error) { n.annotate(annotations.New().Add(err)) }

// cancelable ends in with the context's error once the query is canceled or has timed out. Every series passes it on
// its way into an operator, so a canceled query does at most one more operator's work on one series, however deep the
// plan is and whatever a series costs. The check is an atomic load.
func (n *node) cancelable(in stream.Stream) stream.Stream {
	out := in
	out.Open = func(part int) stream.Iterator {
		next := in.Open(part)
		return func() (*stream.Series, error) {
			s, err := next()
			if s != nil && n.x.ctx.Err() != nil {
				return nil, n.x.ctx.Err()
			}
			return s, err
		}
	}
	return out
}

// sortFunc is like slices.SortFunc, but panics with the context's error once the query is canceled. See protect.
func sortFunc[T any](n *node, list []T, compare func(a, b T) int) {
	slices.SortFunc(list, func(a, b T) int {
		if err := n.x.ctx.Err(); err != nil {
			panic(err)
		}
		return compare(a, b)
	})
}

// measure returns a function that adds the time since the call to the node's statistics.
func (n *node) measure() func() { return n.x.addTime(&n.nanos, 1) }

// addTime returns a function that adds sign times the ns since the call to total, if the execution is analyzed.
func (x *Execution) addTime(total *atomic.Int64, sign int64) func() {
	if !x.env.Analyze {
		return func() {}
	}
	start := time.Now()
	return func() { total.Add(sign * int64(time.Since(start))) }
}

// Observe adds the algorithm and the statistics of a node to its explanation. It requires Env.Analyze.
func (x *Execution) Observe(pn *plan.Node, e *plan.Explanation) {
	n := x.nodes[pn]
	if n.algorithm != "" && n.Op != plan.OpFallback {
		e.Details = append(e.Details, n.algorithm)
	}
	if n.tooLarge {
		e.Details = append(e.Details, "evaluated for each use: too large to keep")
	}
	e.Stats = &plan.Stats{
		Series: n.numSeries.Load(), Samples: n.numSamples.Load(), Bytes: n.bytes.Load(),
		Seconds: time.Duration(n.nanos.Load()).Seconds(), LookupSeconds: n.lookupTime.Seconds(),
	}
	if n.leaf != nil {
		e.Stats.SamplesRead = n.leaf.RowsRead()
	}
}
