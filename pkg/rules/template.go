package rules

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"text/template/parse"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/template"
)

// text/template cannot be interrupted and has no limits. Templates are therefore rewritten when they are loaded, so
// that they report to a meter before each thing that they do. See meter.go for the functions that this inserts.

const (
	// maxTemplateBytes also bounds the recursion of the template parser.
	maxTemplateBytes = 16 << 10
	// maxRangeDepth is small, because leaving nested loops with an error takes quadratic time.
	maxRangeDepth = 10
	// maxFileTemplateBytes limits the time to parse a file. It covers the labels and annotations of all alerts, each
	// with templateOverhead, after YAML aliases and the labels of groups have been applied.
	maxFileTemplateBytes = 8 << 20
	templateOverhead     = 128

	templateName = "alert"
	// templateVariables are those that Prometheus documents for alert templates.
	templateVariables = "{{$labels := .Labels}}{{$value := .Value}}" +
		"{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}"
)

func isTemplate(text string) bool { return strings.Contains(text, "{{") }

// instrumentTemplates returns the metered form of each template of an alerting rule, by its text.
func instrumentTemplates(r *Rule) (metered map[string]string, err error) {
	metered = map[string]string{}
	for _, texts := range []labels.Labels{r.Labels, r.Annotations} {
		for name, text := range texts.Map() {
			if !isTemplate(text) {
				continue
			}
			if metered[text], err = instrument(templateVariables + text); err != nil {
				return nil, fmt.Errorf("template %q: %w", name, err)
			}
		}
	}
	return metered, nil
}

// instrument returns a template with the same output that calls the functions of a meter.
// For example, {{toUpper $x}} becomes {{toUpper ($x | _) | _}}, where _ charges for a value and passes it on.
func instrument(source string) (string, error) {
	// This rejects unknown functions, so a template cannot call those of the meter itself.
	check := template.NewTemplateExpander(context.Background(), source, templateName, nil, 0, nil, nil, nil)
	if err := check.ParseTest(); err != nil {
		return "", err
	}
	trees := map[string]*parse.Tree{}
	root := parse.New(templateName)
	root.Mode = parse.SkipFuncCheck
	if _, err := root.Parse(source, "", "", trees); err != nil {
		return "", err
	}
	var out strings.Builder
	for name, tree := range trees {
		if err := instrumentList(tree.Root, 0); err != nil {
			return "", err
		}
		if name == templateName {
			out.WriteString(tree.Root.String())
		} else {
			fmt.Fprintf(&out, "{{define %q}}%s{{end}}", name, tree.Root)
		}
	}
	return out.String(), nil
}

// instrumentList rewrites a list that is inside the given number of loops. The result is only fit to be printed.
func instrumentList(list *parse.ListNode, loops int) (err error) {
	if list == nil {
		return nil
	}
	var nodes []parse.Node
	for _, node := range list.Nodes {
		nodes = append(nodes, node)
		switch n := node.(type) {
		case *parse.TextNode:
			// Printing drops trimmed space, so "{ {{- $x}}" would become "{{{$x}}". Print such text as a string
			// constant.
			if slices.Contains(n.Text, '{') {
				n.Text = []byte("{{" + strconv.Quote(string(n.Text)) + "}}")
			}
		case *parse.ActionNode:
			isPrinted := len(n.Pipe.Decl) == 0
			instrumentPipe(n.Pipe, isPrinted)
		case *parse.IfNode:
			err = instrumentBranch(&n.BranchNode, loops)
		case *parse.WithNode:
			err = instrumentBranch(&n.BranchNode, loops)
		case *parse.RangeNode:
			if loops == maxRangeDepth {
				return fmt.Errorf("range is nested more than %d levels deep", maxRangeDepth)
			}
			err = instrumentBranch(&n.BranchNode, loops+1)
			bodyBytes := len(n.List.String())
			chargeIteration := action(fmt.Sprint(iterateFunc, " ", bodyBytes))
			n.List.Nodes = slices.Insert(n.List.Nodes, 0, chargeIteration)
		case *parse.TemplateNode:
			instrumentPipe(n.Pipe, false)
			// Bracket the call, which was appended above, so that the meter can limit the depth of recursion.
			nodes = append(nodes[:len(nodes)-1], action(enterFunc), n, action(leaveFunc))
		}
		if err != nil {
			return err
		}
	}
	list.Nodes = nodes
	return nil
}

func instrumentBranch(n *parse.BranchNode, loops int) error {
	instrumentPipe(n.Pipe, n.NodeType == parse.NodeRange) // Meter the operand of range, which sorts a map first.
	if err := instrumentList(n.List, loops); err != nil {
		return err
	}
	return instrumentList(n.ElseList, loops)
}

// instrumentPipe meters each value that a pipeline passes to a function or method, and optionally its result.
func instrumentPipe(pipe *parse.PipeNode, meterResult bool) {
	if pipe == nil {
		return
	}
	var commands []*parse.CommandNode
	for i, command := range pipe.Cmds {
		for k, arg := range command.Args {
			mayBeLarge := instrumentOperand(arg)
			if mayBeLarge && k > 0 { // Args[0] is the command itself.
				// An identifier prints its text verbatim, so it can carry any source. The tree is only printed, never
				// executed.
				command.Args[k] = parse.NewIdentifier(fmt.Sprintf("(%s | %s)", arg, useFunc))
			}
		}
		commands = append(commands, command)
		if name, ok := command.Args[0].(*parse.IdentifierNode); ok && name.Ident == "query" {
			// samplesFunc hides the methods of native histograms, which cannot be metered; see values.go.
			commands = append(commands, call(samplesFunc))
		}
		if meterResult || i+1 < len(pipe.Cmds) {
			commands = append(commands, call(useFunc))
		}
	}
	pipe.Cmds = commands
}

// instrumentOperand rewrites the pipelines in an operand, and reports whether its value can be larger than its text.
func instrumentOperand(operand parse.Node) bool {
	switch n := operand.(type) {
	case *parse.PipeNode:
		instrumentPipe(n, true)
		return false // It has been metered.
	case *parse.ChainNode:
		instrumentOperand(n.Node)
		return true
	case *parse.DotNode, *parse.FieldNode, *parse.VariableNode:
		return true
	}
	return false
}

func call(name string) *parse.CommandNode {
	return &parse.CommandNode{Args: []parse.Node{parse.NewIdentifier(name)}}
}

func action(text string) parse.Node { return &parse.TextNode{Text: []byte("{{" + text + "}}")} }
