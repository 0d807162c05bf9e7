package gpu

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// Spec defines the model of one tenant. It is immutable.
type Spec struct {
	// Group has the rules and alerts that read the model's series. It must be evaluated after each step of a Recorder.
	Group *rules.Group
	// Sources holds the tenant's source files as one YAML stream.
	Sources string
	// Inputs select the series that a Recorder reads, and Output those that it writes. A Recorder also reads Context: the
	// series that describe targets and hosts. These series mean nothing without Inputs, and senders without GPUs have them
	// too.
	Inputs, Context []rules.Selector
	Output          rules.Selector

	cfg      Config
	readers  []source.Reader
	settings float64 // Identifies what determines the recorded series, apart from samples. Each step records it.

	verdicts []failure.Verdict
	horizon  int64 // See WithHorizon.
}

// sourceSeparator joins a tenant's source files into one YAML stream.
const sourceSeparator = "\n--- # Next file.\n"

// JoinSources is the inverse of SplitSources.
func JoinSources(files [][]byte) string { return string(bytes.Join(files, []byte(sourceSeparator))) }

// SplitSources returns the files in Spec.Sources.
func SplitSources(sources string) [][]byte {
	if sources == "" {
		return nil
	}
	return bytes.Split([]byte(sources), []byte(sourceSeparator))
}

// Spec returns the model of a tenant, given the groups that extend it and the source files. Parse must have accepted
// them.
func (m *Model) Spec(overrides []*rules.Group, sources [][]byte) *Spec {
	if len(overrides)+len(sources) == 0 {
		return m.plain
	}
	return m.newSpec(overrides, sources)
}

func (m *Model) newSpec(overrides []*rules.Group, sources [][]byte) *Spec {
	s := &Spec{
		Group:   m.group(overrides),
		Sources: JoinSources(sources),
		Inputs:  []rules.Selector{rules.Named(ActionMetric)},
		Output:  rules.Named(trackedMetrics()...),
		cfg:     m.cfg,
		readers: m.readers(sources),
	}
	s.settings = s.hashSettings()
	for _, r := range source.AllReads(s.readers) {
		if isContext(r) {
			s.Context = append(s.Context, r.Scan.Inputs...)
		} else {
			s.Inputs = append(s.Inputs, r.Scan.Inputs...)
		}
	}
	return s
}

// isContext reports whether a read belongs to Spec.Context.
func isContext(r *source.Read) bool {
	return r.Field == source.FieldTargetInfo || r.Traits&source.OfHost != 0
}

// readers returns the reads of all sources, given a tenant's source files.
func (m *Model) readers(custom [][]byte) []source.Reader {
	if len(custom) == 0 {
		return m.builtinReaders
	}
	sources, _ := loadSources(custom...) // New and Parse have checked the files.
	readers := source.Readers(sources, m.cfg)

	// Mark the tenant's own reads, which the scanner limits in memory and lets fail permanently without failing the
	// step. A file may change only part of a built-in source, so a read counts as the tenant's own only if no built-in
	// read has the same query and keeps the same labels.
	describe := func(r *source.Read) string {
		if r.Field == source.FieldTargetInfo { // It keeps the labels of all sources, including the tenant's.
			return r.Scan.Expr(0 /* interval */)
		}
		return fmt.Sprint(r.Scan.Expr(0 /* interval */), r.Schema.Names)
	}
	builtin := map[string]bool{}
	for _, r := range source.AllReads(m.builtinReaders) {
		builtin[describe(r)] = true
	}
	for _, r := range source.AllReads(readers) {
		r.Custom = !builtin[describe(r)]
		if r.Then != nil {
			r.Then.Custom = r.Custom
		}
	}
	return readers
}

// InputMetrics returns the sorted names of the exporters' metrics that the model and its rules read, with their
// aliases. It cannot name the metrics that a tenant's rule selects by an open pattern; see [OpenSelectors].
func (s *Spec) InputMetrics() []string {
	selectors := slices.Concat(s.Inputs, s.Context, selectorsOf(s.Group))
	names := sentMetrics(selectors)
	return sortedSet(s.cfg.Aliases.Expand(names...))
}

// GPULabels returns the labels by which the model's inputs identify a GPU, in the order of their sources.
func (s *Spec) GPULabels() (names []string) {
	for _, r := range source.AllReads(s.readers) {
		for _, name := range r.Labels.ID {
			if !slices.Contains(names, name) {
				names = append(names, name)
			}
		}
	}
	return names
}

// WithVerdicts returns a copy of s that applies an operator's verdicts, which must be in the order in which they
// were made. They are inputs, like samples, so steps that were recorded without them still have the same settings.
func (s *Spec) WithVerdicts(verdicts []failure.Verdict) *Spec {
	clone := *s
	clone.verdicts = verdicts
	return &clone
}

// WithHorizon returns a copy of s whose replays also apply what the steps after their range have found, up to a time.
func (s *Spec) WithHorizon(t int64) *Spec {
	clone := *s
	clone.horizon = t
	return &clone
}

// Recording returns a copy of s without alerts.
func (s *Spec) Recording() *Spec {
	clone := *s
	clone.Group = s.Group.Recording()
	return &clone
}

// AddTo makes a replay compute the model and its group, starting from the stored checkpoint before its time range.
func (s *Spec) AddTo(replay *rules.Replay) *Recorder {
	r := NewRecorder(s, Options{MaxBytes: replay.MaxBytes, Horizon: max(s.horizon, replay.MaxTime)})
	next := func(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (m promql.Matrix, _ bool, _ error) {
		active, err := r.Record(ctx, query, steps, appendTo(&m))
		return rules.Concat(m, nil), active, err // Record may write a series in several parts.
	}
	replay.Groups = append(slices.Clip(replay.Groups), s.Group)
	replay.Feed = &rules.Feed{Output: s.Output, Group: s.Group, Next: next}
	return r
}

// appendTo returns a WriteFunc that collects the series in dst.
func appendTo(dst *promql.Matrix) output.WriteFunc {
	return func(_ context.Context, m promql.Matrix) error {
		for _, s := range m {
			*dst = append(*dst, promql.Series{Metric: s.Metric, Floats: slices.Clone(s.Floats)})
		}
		return nil
	}
}
