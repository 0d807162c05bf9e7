package groups

import (
	"errors"
	"strings"
	"unicode/utf8"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
)

// These types have the YAML form of Prometheus' rule files. Unlike those of rulefmt, they survive being encoded.

type fileSpec struct {
	Groups []groupSpec `yaml:"groups"`
}

type groupSpec struct {
	Name        text            `yaml:"name"`
	Interval    model.Duration  `yaml:"interval,omitempty"`
	QueryOffset *model.Duration `yaml:"query_offset,omitempty"`
	Limit       input.Int       `yaml:"limit,omitempty"`
	Rules       []ruleSpec      `yaml:"rules"`
	Labels      map[text]text   `yaml:"labels,omitempty"`

	// rules.Parse interprets these fields of Mimir and Thanos. They are kept, so that clients get back what they stored.
	EvaluationDelay *model.Duration `yaml:"evaluation_delay,omitempty"`
	SourceTenants   []text          `yaml:"source_tenants,omitempty"`
	Align           bool            `yaml:"align_evaluation_time_on_interval,omitempty"`
	PartialResponse text            `yaml:"partial_response_strategy,omitempty"`
}

// uploadSpec is the body of a request that stores a group. It may repeat the namespace of the path.
type uploadSpec struct {
	groupSpec `yaml:",inline"`
	Namespace string `yaml:"namespace"`
}

type ruleSpec struct {
	Record        text           `yaml:"record,omitempty"`
	Alert         text           `yaml:"alert,omitempty"`
	Expr          text           `yaml:"expr"`
	For           model.Duration `yaml:"for,omitempty"`
	KeepFiringFor model.Duration `yaml:"keep_firing_for,omitempty"`
	Labels        map[text]text  `yaml:"labels,omitempty"`
	Annotations   map[text]text  `yaml:"annotations,omitempty"`
}

// newGroupSpec describes a group as it runs, and as /api/v1/rules shows it: its rules have the group's labels.
func newGroupSpec(g *rules.Group) groupSpec {
	spec := groupSpec{
		Name: text(g.Name), Interval: model.Duration(g.Interval), QueryOffset: new(model.Duration(g.Offset)),
		Limit: input.Int(g.Limit),
	}
	for _, r := range g.Rules {
		rule := ruleSpec{
			Expr: text(r.Text()), For: model.Duration(r.For), KeepFiringFor: model.Duration(r.KeepFiringFor),
			Labels: textMap(r.Labels), Annotations: textMap(r.Annotations),
		}
		if r.Alerting {
			rule.Alert = text(r.Name)
		} else {
			rule.Record = text(r.Name)
		}
		spec.Rules = append(spec.Rules, rule)
	}
	return spec
}

func textMap(ls labels.Labels) map[text]text {
	m := map[text]text{}
	ls.Range(func(l labels.Label) { m[text(l.Name)] = text(l.Value) })
	return m
}

// text is a string that decodes to what was encoded. Left to itself, the encoder writes several lines as a block, which
// it indents wrongly if they start with white space, and the key << as a merge.
type text string

// MarshalYAML implements yaml.Marshaler.
func (t text) MarshalYAML() (any, error) {
	s := string(t)
	if !utf8.ValidString(s) {
		return nil, errors.New("a name or value is not valid UTF-8")
	}
	needsEscape := func(r rune) bool { return r < ' ' || r > '~' }
	if s != "<<" && !strings.ContainsFunc(s, needsEscape) {
		return s, nil
	}
	return &yaml.Node{Kind: yaml.ScalarNode, Style: yaml.DoubleQuotedStyle, Value: s}, nil
}
