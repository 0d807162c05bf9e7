// Package promparser is the only way to Prometheus' PromQL parser, which cannot be canceled and has no limits of its
// own. Whatever it parses has passed Limiter.Check. A test in cmd/varve forbids other callers.
package promparser

import (
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/features"
)

// Parser implements parser.Parser. The zero value applies the limits to each call, and is safe for concurrent use.
type Parser struct {
	// Limiter, if set, applies them to all calls together.
	Limiter *Limiter
}

// FeatureFlags is the value of Prometheus' --enable-feature that describes the PromQL which Parser accepts. It includes
// features that no longer need a flag, because linters still look for them.
const FeatureFlags = "promql-experimental-functions,promql-binop-fill-modifiers," +
	"promql-duration-expr,promql-extended-range-selectors"

func unlimited() parser.Parser {
	// Always enabled: existing dashboards and rules may use these features, and other queries are unaffected.
	return parser.NewParser(parser.Options{EnableExperimentalFunctions: true, EnableBinopFillModifiers: true})
}

func (p Parser) check(texts ...string) error {
	if p.Limiter == nil {
		p.Limiter = &Limiter{}
	}
	for _, text := range texts {
		if err := p.Limiter.Check(text); err != nil {
			return err
		}
	}
	return nil
}

// ParseExpr implements parser.Parser.
func (p Parser) ParseExpr(text string) (parser.Expr, error) {
	if err := p.check(text); err != nil {
		return nil, err
	}
	return unlimited().ParseExpr(text)
}

// ParseMetric implements parser.Parser.
func (p Parser) ParseMetric(text string) (labels.Labels, error) {
	if err := p.check(text); err != nil {
		return labels.EmptyLabels(), err
	}
	return unlimited().ParseMetric(text)
}

// ParseMetricSelector implements parser.Parser.
func (p Parser) ParseMetricSelector(text string) ([]*labels.Matcher, error) {
	if err := p.check(text); err != nil {
		return nil, err
	}
	return unlimited().ParseMetricSelector(text)
}

// ParseMetricSelectors implements parser.Parser.
func (p Parser) ParseMetricSelectors(texts []string) ([][]*labels.Matcher, error) {
	if err := p.check(texts...); err != nil {
		return nil, err
	}
	return unlimited().ParseMetricSelectors(texts)
}

// ParseSeriesDesc implements parser.Parser. It always fails, because that notation is for tests and has no bounds.
func (Parser) ParseSeriesDesc(string) (labels.Labels, []parser.SequenceValue, error) {
	return labels.EmptyLabels(), nil, invalid("series descriptions are not supported")
}

// RegisterFeatures implements parser.Parser.
func (Parser) RegisterFeatures(r features.Collector) { unlimited().RegisterFeatures(r) }
