package promparser

import (
	"reflect"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Copy returns a syntax tree that can be modified without affecting expr, which must not have been evaluated. Use it
// instead of parsing a text again: Prometheus modifies a tree when it preprocesses or evaluates it.
//
// The copy has the same positions. It shares only the functions and the label matchers, which are immutable. A pointer
// to a matcher thus identifies a selector in all copies, and no regular expression is compiled twice.
func Copy(expr parser.Expr) parser.Expr {
	unshare(reflect.ValueOf(&expr).Elem())
	return expr
}

// unshare replaces all that v refers to with copies. Reflection covers the nodes and fields that Prometheus may add.
func unshare(v reflect.Value) {
	isImmutable := v.Type() == reflect.TypeFor[*labels.Matcher]() || v.Type() == reflect.TypeFor[*parser.Function]()
	if isImmutable || !v.CanSet() || v.IsZero() {
		return
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		target := reflect.Indirect(v.Elem()) // An interface holds a pointer to a node.
		clone := reflect.New(target.Type())
		clone.Elem().Set(target)
		unshare(clone.Elem())
		v.Set(clone)
	case reflect.Slice:
		v.Set(reflect.AppendSlice(reflect.MakeSlice(v.Type(), 0, v.Len()), v))
		for i := range v.Len() {
			unshare(v.Index(i))
		}
	case reflect.Struct:
		for i := range v.NumField() {
			unshare(v.Field(i))
		}
	}
}
