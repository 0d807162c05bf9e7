package rules

import (
	"errors"
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"
)

// section is a part of a file within which the names of groups are unique: all of a Prometheus rule file, or the spec
// of one PrometheusRule object.
type section struct {
	// name becomes Group.File, such as "team.yml" or "cluster.yml:monitoring/gpus". The state of alerts is stored under
	// it, so it must not depend on the order or number of the objects.
	name string
	node *yaml.Node // The mapping with the key "groups".
}

// object is a Kubernetes object, or a list of them.
type object struct {
	Kind     string
	Metadata struct{ Namespace, Name string }
	Spec     yaml.Node
	Items    []yaml.Node
}

func findSections(file string, documents []*yaml.Node) ([]section, error) {
	if len(documents) == 1 && !hasKind(documents[0]) {
		return []section{{name: file, node: documents[0]}}, nil
	}
	var sections []section
	for _, document := range documents {
		if !hasKind(document) {
			return nil, fmt.Errorf("%d:%d: multiple YAML documents are supported only if all are PrometheusRule objects",
				document.Line, document.Column)
		}
		found, err := objectSections(file, document)
		if err != nil {
			return nil, err
		}
		sections = append(sections, found...)
	}
	lines := map[string]int{}
	for _, s := range sections {
		if line, repeated := lines[s.name]; repeated {
			return nil, fmt.Errorf("%d:%d: PrometheusRule %s is already defined at line %d",
				s.node.Line, s.node.Column, strings.TrimPrefix(s.name, file+":"), line)
		}
		lines[s.name] = s.node.Line
	}
	return sections, nil
}

func hasKind(document *yaml.Node) bool {
	var head struct{ Kind string }
	return document.Decode(&head) == nil && head.Kind != ""
}

// objectSections returns the section of a PrometheusRule, or those of a list's items.
func objectSections(file string, node *yaml.Node) ([]section, error) {
	var o object
	if err := node.Decode(&o); err != nil {
		return nil, err
	}
	if o.Kind != "List" && o.Kind != "PrometheusRuleList" {
		if err := o.validate(); err != nil {
			return nil, fmt.Errorf("%d:%d: object %.80q: %w", node.Line, node.Column, o.name(), err)
		}
		return []section{{name: file + ":" + o.name(), node: &o.Spec}}, nil
	}
	// With "items" misspelled, the list would pass for an empty one.
	if err := allowFields(node, "apiVersion", "kind", "metadata", "items"); err != nil {
		return nil, err
	}
	var sections []section
	for i := range o.Items {
		found, err := objectSections(file, &o.Items[i])
		if err != nil {
			return nil, err
		}
		sections = append(sections, found...)
	}
	return sections, nil
}

func (o *object) name() string {
	if o.Metadata.Namespace == "" {
		return o.Metadata.Name
	}
	return o.Metadata.Namespace + "/" + o.Metadata.Name
}

func (o *object) validate() error {
	switch {
	case o.Kind != "PrometheusRule":
		return fmt.Errorf("kind must be PrometheusRule, got %.80q", o.Kind)
	case o.Metadata.Name == "":
		return errors.New("metadata.name is missing")
	case len(o.name()) > maxNameBytes:
		return fmt.Errorf("name is longer than %d bytes", maxNameBytes)
	case o.Spec.ShortTag() == "!!null":
		return errors.New("spec is missing or empty")
	}
	return nil
}
