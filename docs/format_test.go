package docs

import (
	"cmp"
	"encoding"
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"path"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// The tests in this file compare the tables of formatPage with the code. They find a table by the heading of its first
// column, such as "Manifest field".
const formatPage = "docs/reference/storage-format.md"

func TestFormatListsFields(t *testing.T) {
	cases := []struct {
		table   string
		structs []any // The table lists the fields of all of them.
	}{
		{"Commit field", []any{catalog.Commit{}}},
		{"Version field", []any{catalog.Version{}}},
		{"Reference field", []any{catalog.Ref{}, catalog.RetiredRef{}, catalog.Target{}}},
		{"Time range field", []any{block.TimeRange{}}},
		{"Position field", []any{block.CommitRef{}}},
		{"Settings field", []any{catalog.Settings{}}},
		{"Operation field", []any{catalog.Operation{}}},
		{"Tombstone field", []any{block.StoredTombstone{}, block.Replacement{}}},
		{"Replacement field", []any{block.StoredReplacement{}}},
		{"Manifest field", []any{block.Manifest{}, block.StoredManifest{}}},
		{"Clause field", []any{block.Clause{}}},
		{"File entry field", []any{block.File{}}},
		{"Shard field", []any{block.Shard{}}},
		{"Alert field", []any{rules.Alert{}}},
		{"Queue field", []any{late.Entries{}}},
		{"Late samples field", []any{late.Samples{}}},
		{"Gap field", []any{late.Gap{}}},
		{"Backup field", []any{backup.Record{}}},
		{"Saved tenant field", []any{backup.Saved{}}},
		{"Installation field", []any{installation.Record{}}},
		{"Registry field", []any{registry.Entry{}}},
		{"Lost range field", []any{series.LostRange{}}},
	}
	hasTable := map[reflect.Type]bool{}
	for _, c := range cases {
		for _, s := range c.structs {
			hasTable[reflect.TypeOf(s)] = true
		}
	}
	for _, c := range cases {
		t.Run(c.table, func(t *testing.T) {
			var keys []string
			for _, s := range c.structs {
				for key, typ := range jsonFields(reflect.TypeOf(s)) {
					keys = append(keys, key)
					if nested := nestedStruct(typ); nested != nil {
						assert.True(t, hasTable[nested], "%s holds a %s, which needs a table and a case here", key, nested)
					}
				}
			}
			checkTable(t, c.table, keys)
		})
	}
}

// Reflection cannot reach unexported types, so this test reads the source.
func TestFormatListsFieldsOfPrivateRecords(t *testing.T) {
	for _, c := range []struct{ table, dir, typeName string }{
		{"Rule group field", "ruler/groups", "storedGroup"},
		{"Checkpoint field", "ruler/live", "Checkpoint"},
		{"Quarantine field", "ruler/quarantine", "crashRecord"},
		{"Note field", "ruler/recompute", "Note"},
		{"Statement field", "gpu/capacity/billing", "statement"},
		{"Billed day field", "gpu/capacity/billing", "billedDay"},
		{"Line field", "gpu/capacity/billing", "lineItem"},
		{"Price field", "gpu/capacity/billing", "Price"},
		{"Origin field", "admin/backup", "origin"},
		{"Heartbeat field", "pkg/installation", "heartbeat"},
		{"Inventory field", "ingester/datadir", "inventoryRecord"},
		{"Tenant inventory field", "ingester/datadir", "TenantInventory"},
		{"Head inventory field", "ingester/head", "Inventory"},
		{"Standalone field", "cluster", "standaloneRecord"},
	} {
		t.Run(c.table, func(t *testing.T) {
			checkTable(t, c.table, declaredKeys(t, c.dir, c.typeName))
		})
	}
}

func TestFormatListsKindsAndStates(t *testing.T) {
	kinds := slices.Concat(constants(t, "blocks/catalog", "Kind"), constants(t, "admin/backup", "catalog.Kind"))
	listedKinds := slices.Concat(listed(t, "Commit kind"), listed(t, "Operation kind"))
	assert.ElementsMatch(t, kinds, listedKinds, "list A is from the code, and list B from %s", formatPage)
	checkTable(t, "Operation state", constants(t, "blocks/block", "TombstoneState"))
	checkTable(t, "Aggregate kind", constants(t, "blocks/block", "AggregateKind"))
}

// checkTable checks that a table lists all stored names, and no others.
func checkTable(t *testing.T, table string, stored []string) {
	t.Helper()
	documented := listed(t, table)
	for _, name := range stored {
		assert.Contains(t, documented, name, "%s: table %q lacks %s", formatPage, table, name)
	}
	for _, name := range documented {
		assert.Contains(t, stored, name, "%s: table %q lists %s, which is not stored", formatPage, table, name)
	}
}

// listed returns the names in the first column of all tables in which that column has the given heading.
func listed(t *testing.T, heading string) (names []string) {
	for paragraph := range strings.SplitSeq(readFile(t, formatPage), "\n\n") {
		if !strings.HasPrefix(paragraph, "| "+heading+" |") {
			continue
		}
		for row := range strings.Lines(paragraph) {
			firstCell, _, _ := strings.Cut(strings.TrimPrefix(row, "|"), "|")
			for _, span := range codeSpanRE.FindAllString(firstCell, -1) {
				names = append(names, strings.Trim(span, "`"))
			}
		}
	}
	require.NotEmpty(t, names, "%s has no table %q", formatPage, heading)
	return names
}

// jsonKey returns the key of a struct field, or false if the field is not stored.
func jsonKey(field string, tag reflect.StructTag) (string, bool) {
	key, _, _ := strings.Cut(tag.Get("json"), ",")
	return cmp.Or(key, field), token.IsExported(field) && key != "-"
}

// jsonFields returns the types of a struct's stored fields by key, including those of embedded structs.
func jsonFields(typ reflect.Type) map[string]reflect.Type {
	fields := map[string]reflect.Type{}
	for _, f := range reflect.VisibleFields(typ) {
		if key, stored := jsonKey(f.Name, f.Tag); stored && !f.Anonymous {
			fields[key] = f.Type
		}
	}
	return fields
}

// nestedStruct returns the struct whose fields appear in the JSON of typ, such as File for []File, or nil.
func nestedStruct(typ reflect.Type) reflect.Type {
	switch reflect.New(typ).Interface().(type) {
	case json.Marshaler, encoding.TextMarshaler:
		return nil
	}
	switch typ.Kind() {
	case reflect.Struct:
		return typ
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return nestedStruct(typ.Elem())
	default:
		return nil
	}
}

// declaredKeys returns the JSON keys of a struct that is declared in dir, including those of embedded structs.
func declaredKeys(t *testing.T, dir, typeName string) (keys []string) {
	if sibling, name, isImported := strings.Cut(typeName, "."); isImported {
		return declaredKeys(t, path.Join(dir, "..", sibling), name)
	}
	specs := declarations(t, dir, token.TYPE)
	i := slices.IndexFunc(specs, func(s ast.Spec) bool { return s.(*ast.TypeSpec).Name.Name == typeName })
	require.NotEqual(t, -1, i, "%s has no type %s", dir, typeName)
	for _, field := range specs[i].(*ast.TypeSpec).Type.(*ast.StructType).Fields.List {
		if len(field.Names) == 0 {
			keys = append(keys, declaredKeys(t, dir, types.ExprString(field.Type))...)
		}
		var tag reflect.StructTag
		if field.Tag != nil {
			tag = reflect.StructTag(unquote(t, field.Tag))
		}
		for _, name := range field.Names {
			if key, stored := jsonKey(name.Name, tag); stored {
				keys = append(keys, key)
			}
		}
	}
	return keys
}

// constants returns the values of the string constants of a type in dir. It omits "", which is never stored.
func constants(t *testing.T, dir, typeName string) (values []string) {
	for _, spec := range declarations(t, dir, token.CONST) {
		constant := spec.(*ast.ValueSpec)
		if constant.Type == nil || types.ExprString(constant.Type) != typeName {
			continue
		}
		if value := unquote(t, constant.Values[0]); value != "" {
			values = append(values, value)
		}
	}
	return values
}

// declarations returns the top-level types or constants of the package in dir, without those of its tests.
func declarations(t *testing.T, dir string, keyword token.Token) (specs []ast.Spec) {
	names, err := fs.Glob(repo, dir+"/*.go")
	require.NoError(t, err)
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, readFile(t, name), parser.SkipObjectResolution)
		require.NoError(t, err)
		for _, decl := range file.Decls {
			if group, ok := decl.(*ast.GenDecl); ok && group.Tok == keyword {
				specs = append(specs, group.Specs...)
			}
		}
	}
	return specs
}

func unquote(t *testing.T, literal ast.Expr) string {
	text, err := strconv.Unquote(types.ExprString(literal))
	require.NoError(t, err)
	return text
}
