package runs

import (
	"math"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/rules"
)

// factSink is a rules.Sink for the query of a fact. For 100,000 runs, building and sorting the label sets of a matrix
// would take longer than reading the samples.
type factSink struct {
	names   []string                 // The labels that amounts keep.
	shared  map[string]labels.Labels // By their joined values. Many runs have the same labels, such as phase="idle".
	builder labels.ScratchBuilder

	found tally.Amounts
	ids   []RunID // The run of each amount.
}

// startFact starts to read a fact in a scope. The result is complete only after rd.Wait.
func startFact(rd *tally.Reader, f fact, in tally.Scope, matchers ...string) *factSink {
	names := append([]string{"cluster"}, factQueries[f].by...) // Prices depend on the cluster.
	sink := &factSink{names: names, shared: map[string]labels.Labels{}, builder: labels.NewScratchBuilder(len(names))}
	rd.StartInto(sink, factQuery(f, in, matchers...), in.End)
	return sink
}

// Size counts each amount twice, because it has the ID of its run.
func (s *factSink) Size() int { return 2 * tally.AmountBytes * len(s.found) }

// Retract drops everything, because the query has only one step.
func (s *factSink) Retract(int64) {
	s.found = nil
	s.ids = nil
}

func (s *factSink) Add(_ uint64, ls rules.LabelReader, points []promql.FPoint) {
	if math.IsNaN(points[0].F) {
		return
	}
	id := RunID{
		Cluster: ls.Get("cluster"), Namespace: ls.Get("namespace"), Workload: ls.Get("workload"), Run: ls.Get("run"),
	}
	if ls.Get(run.BeganUnnamed) != "" { // A run keeps the identity with which it began.
		id.Cluster = ""
	}
	s.ids = append(s.ids, id)
	s.found = append(s.found, tally.Amount{Labels: s.keptOf(ls), Value: points[0].F})
}

func (s *factSink) keptOf(ls rules.LabelReader) labels.Labels {
	var key []byte
	for _, name := range s.names {
		key = append(key, ls.Get(name)...)
		key = append(key, tally.KeySeparator...)
	}
	if kept, ok := s.shared[string(key)]; ok {
		return kept
	}
	s.builder.Reset()
	for _, name := range s.names {
		if value := ls.Get(name); value != "" {
			s.builder.Add(name, value)
		}
	}
	s.builder.Sort()
	kept := s.builder.Labels()
	s.shared[string(key)] = kept
	return kept
}
