package tenant

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/relabel"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
)

// Overrides holds the limits of all tenants. It is immutable.
type Overrides struct {
	Defaults Limits             // For tenants that are not in Tenants.
	Tenants  map[string]*Limits // Complete, with the defaults filled in.
}

// For returns the limits of a tenant.
func (s *Overrides) For(name string) *Limits {
	if t := s.Tenants[name]; t != nil {
		return t
	}
	return &s.Defaults
}

// ParseLimits parses a limits file, whose format docs/guides/limits.md describes. A tenant's section overrides the
// file's defaults, which override the given ones, key by key. Errors name the line.
func ParseLimits(content []byte, defaults Limits) (*Overrides, error) {
	root, err := parseDocument(content)
	if err != nil {
		return nil, err
	}
	s := &Overrides{Defaults: defaults, Tenants: map[string]*Limits{}}
	// Keys are visited in sorted order, so the defaults are complete before the tenants copy them.
	err = eachKey(root, func(key string, value *yaml.Node) error {
		switch key {
		case "defaults":
			return s.Defaults.override(value)
		case "tenants":
			return eachKey(value, s.addTenant)
		}
		return errors.New("unknown key, expected defaults or tenants")
	})
	return s, err
}

// addTenant gives a tenant a copy of the defaults, overridden by its section of the file.
func (s *Overrides) addTenant(name string, section *yaml.Node) error {
	if err := Validate(name); err != nil {
		return err
	}
	limits := s.Defaults
	s.Tenants[name] = &limits
	return limits.override(section)
}

func parseDocument(content []byte) (*yaml.Node, error) {
	file, err := input.ParseYAML(content)
	if err != nil {
		return nil, err
	}
	if file.Root == nil { // Most likely, the file is being rewritten.
		return nil, errors.New(`the file is empty; to set no limits, write "{}"`)
	}
	return file.Root, file.CheckCommas()
}

// resolveAlias returns the node that an alias such as *small refers to, and any other node unchanged.
func resolveAlias(node *yaml.Node) *yaml.Node {
	if node.Alias != nil {
		return node.Alias
	}
	return node
}

// lineError is an error at a line of the file.
type lineError struct{ error }

// atLine prefixes err with its line and key, unless it already has those of a nested key.
func atLine(line int, key string, err error) error {
	if err == nil || errors.As(err, &lineError{}) {
		return err
	}
	if typeErr, ok := errors.AsType[*yaml.TypeError](err); ok {
		return lineError{errors.New(typeErr.Errors[0])} // It starts with the line.
	}
	return lineError{fmt.Errorf("line %d: %s: %w", line, key, err)}
}

// eachKey calls f for the keys of a mapping in sorted order. It resolves aliases and merge keys, and rejects
// duplicates.
func eachKey(mapping *yaml.Node, f func(key string, value *yaml.Node) error) error {
	if mapping.Kind != yaml.MappingNode && mapping.ShortTag() != "!!null" {
		return lineError{fmt.Errorf("line %d: expected keys and values", mapping.Line)}
	}
	var values map[string]yaml.Node
	if err := mapping.Decode(&values); err != nil {
		return atLine(mapping.Line, "mapping", err)
	}

	// A key that was merged in with << is not in mapping.Content. Its errors name the line of its value instead.
	keyLines := map[string]int{}
	for pair := range slices.Chunk(mapping.Content, 2) {
		key := pair[0]
		keyLines[key.Value] = key.Line
	}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		value := values[key]
		if err := f(key, resolveAlias(&value)); err != nil {
			return atLine(cmp.Or(keyLines[key], value.Line), key, err)
		}
	}
	return nil
}

// override sets the limits that a section of the file lists.
func (l *Limits) override(section *yaml.Node) error {
	err := eachKey(section, func(key string, value *yaml.Node) error {
		if value.ShortTag() == "!!null" {
			return errors.New("missing value")
		}
		return l.set(key, value)
	})
	if err != nil {
		return err
	}
	return l.Validate()
}

func (l *Limits) set(key string, value *yaml.Node) (err error) {
	switch key {
	case "max_series":
		l.MaxSeries, err = parseNumber[int](value)
	case "ingestion_rate":
		l.IngestionRate, err = parseNumber[float64](value)
	case "ingestion_burst_size":
		l.IngestionBurstSize, err = parseNumber[int](value)
	case "metric_relabel_configs":
		l.Relabeling, err = parseRelabeling(value)
	case "otlp_translation_strategy":
		err = l.OTLPTranslation.UnmarshalText([]byte(value.Value))
	case "max_concurrent_queries":
		l.MaxConcurrentQueries, err = parseNumber[int](value)
	case "max_query_memory":
		l.MaxQueryMemory, err = parseSize(value)
	case "max_query_length":
		l.MaxQueryLength, err = parseDuration(value)
	case "max_rule_groups":
		l.MaxRuleGroups, err = parseNumber[int](value)
	case "max_rules_per_group":
		l.MaxRulesPerGroup, err = parseNumber[int](value)
	case "min_rule_interval":
		l.MinRuleInterval, err = parseDuration(value)
	case "max_alerts":
		l.MaxAlerts, err = parseNumber[int](value)
	case "retention":
		l.RetentionLine = value.Line
		l.Retention, err = parseRetention(value)
	default:
		return errors.New("unknown limit")
	}
	return err
}

func parseSize(value *yaml.Node) (int64, error) { return nonNegative(input.Size(value.Value)) }

func parseDuration(value *yaml.Node) (time.Duration, error) {
	return nonNegative(input.Duration(value.Value))
}

func parseNumber[T int | float64](value *yaml.Node) (T, error) {
	if _, isInt := any(T(0)).(int); isInt {
		n, err := nonNegative(input.Integer(value.Value))
		return T(n), err
	}
	f, err := nonNegative(input.Number(value.Value))
	return T(f), err
}

func nonNegative[T ~int64 | float64](v T, err error) (T, error) {
	if err == nil && v < 0 {
		return 0, fmt.Errorf("expected a non-negative number, got %v", v)
	}
	return v, err
}

// parseRetention accepts a list of rules, or a bare duration such as 30d as the only rule.
func parseRetention(list *yaml.Node) (rules []string, err error) {
	if _, err := parseDuration(list); err == nil {
		return []string{list.Value}, nil
	}
	if list.Kind != yaml.SequenceNode {
		return nil, errors.New("expected a list of rules")
	}
	if err := list.Decode(&rules); err != nil {
		return nil, err
	}
	if len(rules) < len(list.Content) { // The decoder skips empty items.
		return nil, errors.New("missing rule")
	}
	return rules, nil
}

var relabelKeys = []string{"source_labels", "separator", "regex", "modulus", "target_label", "replacement", "action"}

func parseRelabeling(list *yaml.Node) (r Relabeling, err error) {
	if list.Kind != yaml.SequenceNode {
		return r, errors.New("expected a list of rules")
	}
	for _, item := range list.Content {
		c, err := parseRelabelRule(item)
		if err != nil {
			return r, atLine(item.Line, "relabeling rule", err)
		}
		r.Rules = append(r.Rules, c)
		// Equal rules get equal keys, so that their cached results survive a reload.
		r.Key += fmt.Sprintf("%q %d\n", []any{
			c.Action, []model.LabelName(c.SourceLabels), c.Separator, c.Regex.String(), c.TargetLabel, c.Replacement,
		}, c.Modulus)
	}
	return r, nil
}

func parseRelabelRule(item *yaml.Node) (*relabel.Config, error) {
	// The decoder ignores unknown keys, so a misspelled regex would make the rule match every series.
	err := eachKey(resolveAlias(item), func(key string, value *yaml.Node) error {
		if !slices.Contains(relabelKeys, key) {
			return errors.New("unknown key in relabeling rule")
		}
		if input.IsNull(value) { // So would one without a value.
			return errors.New(`missing value; remove the key for the default, or write "" for an empty value`)
		}
		if key == "modulus" {
			return value.Decode(new(input.Int))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	c := &relabel.Config{}
	if err := item.Decode(c); err != nil {
		return nil, err
	}
	if err := c.Validate(model.UTF8Validation); err != nil {
		return nil, err
	}
	return c, nil
}
