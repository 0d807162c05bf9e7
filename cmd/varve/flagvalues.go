package main

import (
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/alecthomas/kong"
	"github.com/alecthomas/units"

	"github.com/varvedb/varve/pkg/input"
)

// valueMappers make package input read the values of all flags, from the command line and from the configuration
// file. Kong's own mappers read 010 as 8, and keep the space after a comma.
func valueMappers() []kong.Option {
	options := []kong.Option{
		kong.TypeMapper(reflect.TypeFor[time.Duration](), scalarMapper(input.Duration)),
		kong.TypeMapper(reflect.TypeFor[units.Base2Bytes](), scalarMapper(input.Size)),
		kong.TypeMapper(reflect.TypeFor[*units.Base2Bytes](), scalarMapper(input.Size)),
		kong.TypeMapper(reflect.TypeFor[map[string]string](), kong.MapperFunc(decodePairs)),
		kong.KindMapper(reflect.Slice, kong.MapperFunc(decodeList)),
		kong.KindMapper(reflect.Float64, scalarMapper(input.Number)),
		kong.NamedMapper("price", scalarMapper(input.Decimal)),
	}
	for kind := reflect.Int; kind <= reflect.Uint64; kind++ {
		options = append(options, kong.KindMapper(kind, scalarMapper(input.Integer)))
	}
	return options
}

func scalarMapper[T ~int64 | float64](parse func(string) (T, error)) kong.MapperFunc {
	return func(ctx *kong.DecodeContext, target reflect.Value) error {
		var text string
		if err := ctx.Scan.PopValueInto("flag", &text); err != nil {
			return err
		}
		v, err := parse(text)
		if err != nil {
			return err
		}
		target = reflect.Indirect(target)
		target.Set(reflect.ValueOf(v).Convert(target.Type()))
		overflowed := !target.Convert(reflect.TypeOf(v)).Equal(reflect.ValueOf(v))
		if overflowed || (v < 0 && target.CanUint()) {
			return fmt.Errorf("%s is out of range", text)
		}
		return nil
	}
}

// popTexts returns the value of a flag, or the items of a list in the configuration file.
func popTexts(ctx *kong.DecodeContext) ([]string, error) {
	token, err := ctx.Scan.PopValue("list")
	if items, ok := token.Value.([]string); ok {
		return items, nil
	}
	return []string{token.String()}, err
}

// decodeList appends to a list of strings. The items of a flag with sep:"none" may contain commas.
func decodeList(ctx *kong.DecodeContext, target reflect.Value) error {
	if ctx.Value.Flag == nil { // The shell has already separated arguments.
		return kong.NewRegistry().RegisterDefaults().ForValue(target).Decode(ctx, target)
	}
	items, err := popTexts(ctx)
	if err != nil {
		return err
	}
	if ctx.Value.Tag.Sep == ',' {
		if err := input.CheckList(items...); err != nil {
			return err
		}
		items = input.List(items...)
	}
	for _, item := range items {
		target.Set(reflect.Append(target, reflect.ValueOf(item).Convert(target.Type().Elem())))
	}
	return nil
}

// decodePairs adds NAME=VALUE pairs to a map.
func decodePairs(ctx *kong.DecodeContext, target reflect.Value) error {
	texts, err := popTexts(ctx)
	if err != nil {
		return err
	}
	if target.IsNil() {
		target.Set(reflect.MakeMap(target.Type()))
	}
	pairs := target.Interface().(map[string]string)
	for _, text := range texts {
		for _, pair := range kong.SplitEscaped(strings.TrimSpace(text), ctx.Value.Tag.MapSep) {
			name, value, ok := strings.Cut(pair, "=")
			if !ok {
				return fmt.Errorf("expected %s, got %q", ctx.Value.Flag.PlaceHolder, pair)
			}
			name = strings.TrimSpace(name)
			if _, repeated := pairs[name]; repeated {
				return fmt.Errorf("%q is set twice; keep one", name)
			}
			pairs[name] = strings.TrimSpace(value)
		}
	}
	return nil
}
