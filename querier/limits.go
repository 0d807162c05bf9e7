package querier

import (
	"cmp"
	"regexp"
	"regexp/syntax"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/plan"
)

// subqueryStepBytes is about the memory that each step of a subquery takes, with a single series.
const subqueryStepBytes = 64

// checkStatement rejects subqueries with invalid steps, and label functions that would create huge values.
func checkStatement(s *parser.EvalStmt) (err error) {
	parser.Inspect(s.Expr, func(node parser.Node, _ []parser.Node) error {
		if n, ok := node.(*parser.SubqueryExpr); ok && n.Step != 0 && n.Step < time.Millisecond {
			err = series.Errorf(series.Invalid, "invalid subquery [%s:%s]: step must be at least 1ms",
				model.Duration(n.Range), n.Step)
		}
		return err
	})
	if err != nil {
		return err
	}
	_, err = labelSizes(s.Expr)
	return err
}

// subqueryBytes returns the least memory that evaluating the subqueries of s takes, so that a query with too many steps
// fails before anything is allocated for them.
func subqueryBytes(s *parser.EvalStmt) int64 {
	// Compute this as the engine does, including the overflow for extreme timestamps.
	rangeMillis := s.End.UnixNano()/1e6 - s.Start.UnixNano()/1e6
	steps := subquerySteps(s.Expr, float64(max(0, rangeMillis)))
	return int64(min(steps*subqueryStepBytes, 1<<62)) // The product may not fit an int64.
}

// subquerySteps returns the largest total number of steps of any chain of nested subqueries. rangeMillis is the length
// of the time range that node is evaluated over.
func subquerySteps(node parser.Node, rangeMillis float64) float64 {
	var own, nested float64
	switch n := node.(type) {
	case *parser.StepInvariantExpr:
		rangeMillis = 0 // evaluated once
	case *parser.SubqueryExpr:
		if n.Timestamp != nil {
			rangeMillis = 0 // every outer step uses the same range
		}
		rangeMillis += float64(n.Range.Milliseconds())
		own = rangeMillis / float64(cmp.Or(n.Step.Milliseconds(), subqueryStep))
	}
	for child := range parser.ChildrenIter(node) {
		nested = max(nested, subquerySteps(child, rangeMillis))
	}
	return own + nested
}

const (
	// storedLabelBytes is the assumed size of a stored label value.
	storedLabelBytes = 32
	// maxDerivedLabelBytes limits the estimated output of label_join and label_replace. Nested calls can double a
	// value's size at each level.
	maxDerivedLabelBytes = 64 << 10
)

// labelSizes estimates the bytes of each label value that node creates. It fails if one exceeds maxDerivedLabelBytes.
func labelSizes(node parser.Node) (map[string]int, error) {
	sizes := map[string]int{}
	for child := range parser.ChildrenIter(node) {
		childSizes, err := labelSizes(child)
		if err != nil {
			return nil, err
		}
		// Merge the smaller map into the larger, or deep nesting would take quadratic time.
		if len(childSizes) > len(sizes) {
			sizes, childSizes = childSizes, sizes
		}
		for name, size := range childSizes {
			sizes[name] = max(sizes[name], size)
		}
	}
	call, ok := node.(*parser.Call)
	if !ok || (call.Func.Name != "label_join" && call.Func.Name != "label_replace") {
		return sizes, nil
	}

	labelSize := func(name string) int {
		if size, ok := sizes[name]; ok {
			return size
		}
		return storedLabelBytes
	}
	var args []string
	for _, arg := range call.Args[1:] {
		args = append(args, plan.StringArg(arg))
	}
	target := args[0]
	var size int
	if call.Func.Name == "label_join" {
		separator := args[1]
		sources := args[2:]
		size = len(separator) * max(0, len(sources)-1)
		for _, source := range sources {
			size += labelSize(source)
		}
	} else {
		template := args[1]
		source := args[2]
		pattern := args[3]
		// The label is unchanged if the pattern does not match.
		size = max(labelSize(target), maxReplacementBytes(template, pattern, labelSize(source)))
	}
	if size > maxDerivedLabelBytes {
		return nil, series.Errorf(series.Invalid,
			"%s would create %d-byte values for label %q from %d-byte inputs, limit is %d",
			call.Func.Name, size, target, storedLabelBytes, maxDerivedLabelBytes)
	}
	sizes[target] = size
	return sizes, nil
}

// maxReplacementBytes returns an upper bound on the size of an expanded label_replace template.
func maxReplacementBytes(template, pattern string, inputBytes int) int {
	pattern = "^(?s:" + pattern + ")$" // anchored as in the engine
	compiled, err := regexp.Compile(pattern)
	if err != nil {
		return 0 // the engine will report the error
	}
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0
	}

	// Count references to capture groups by expanding the template with a distinct rune for each group. If A stands for
	// group 1, "$1-$1" becomes "A-A": two references and one literal byte.
	const (
		first     = '\U000F0000' // Unicode private use area
		runeBytes = 4
	)
	var groups strings.Builder
	var match []int
	for i := range compiled.NumSubexp() + 1 {
		match = append(match, groups.Len(), groups.Len()+runeBytes)
		groups.WriteRune(first + rune(i))
	}
	refs := make([]int, compiled.NumSubexp()+1)
	literal := 0
	for _, r := range string(compiled.ExpandString(nil, template, groups.String(), match)) {
		if i := int(r - first); i >= 0 && i < len(refs) {
			refs[i]++
		} else {
			literal += len(string(r))
		}
	}
	copies := refs[0] + maxCopies(tree, refs) // Group 0 is the whole input.
	return literal + inputBytes*copies
}

// maxCopies returns how many times one input byte can appear in the output, given the number of references to each
// capture group. References add up only for nested groups, because sibling groups capture different bytes.
func maxCopies(tree *syntax.Regexp, refs []int) int {
	n := 0
	for _, sub := range tree.Sub {
		n = max(n, maxCopies(sub, refs))
	}
	if tree.Op == syntax.OpCapture {
		n += refs[tree.Cap]
	}
	return n
}
