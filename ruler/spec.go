package ruler

import (
	"errors"
	"strings"
	"unicode/utf8"

	"github.com/prometheus/common/model"
	"go.yaml.in/yaml/v3"
)

// These types have the YAML form of Prometheus' rule files. Unlike those of rulefmt, they survive being encoded.

type fileSpec struct {
	Groups []groupSpec `yaml:"groups"`
}

type groupSpec struct {
	Name        text            `yaml:"name"`
	Interval    model.Duration  `yaml:"interval,omitempty"`
	QueryOffset *model.Duration `yaml:"query_offset,omitempty"`
	Limit       int             `yaml:"limit,omitempty"`
	Rules       []ruleSpec      `yaml:"rules"`
	Labels      map[text]text   `yaml:"labels,omitempty"`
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
