package rules

import (
	"errors"
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"
)

// section is a part of a file within which the names of groups are unique: all of a Prometheus rule file, one
// namespace of a file for mimirtool, or the spec of one PrometheusRule object.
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
	var sections []section
	for _, document := range documents {
		found, err := documentSections(file, document, len(documents) == 1)
		if err != nil {
			return nil, err
		}
		sections = append(sections, found...)
	}
	lines := map[string]int{}
	for _, s := range sections {
		if line, repeated := lines[s.name]; repeated {
			return nil, fmt.Errorf("%d:%d: %s is already defined at line %d",
				s.node.Line, s.node.Column, strings.TrimPrefix(s.name, file+":"), line)
		}
		lines[s.name] = s.node.Line
	}
	return sections, nil
}

func documentSections(file string, document *yaml.Node, isOnly bool) ([]section, error) {
	var head struct{ Kind, Namespace string }
	// The parser of the section has a better error for a document that is not a mapping.
	if err := document.Decode(&head); err != nil && document.Kind == yaml.MappingNode {
		return nil, err
	}
	switch {
	case head.Kind != "":
		return objectSections(file, document)
	case len(head.Namespace) > maxNameBytes:
		return nil, fmt.Errorf("%d:%d: namespace is longer than %d bytes", document.Line, document.Column, maxNameBytes)
	case head.Namespace != "":
		return []section{{name: file + ":" + head.Namespace, node: document}}, nil
	case isOnly:
		return []section{{name: file, node: document}}, nil
	}
	return nil, fmt.Errorf("%d:%d: multiple YAML documents are supported only if each is a PrometheusRule object or has "+
		"a namespace", document.Line, document.Column)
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
