package main

import (
	"io"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/alecthomas/kong"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/cliutil"
)

func TestCommandConventions(t *testing.T) {
	reference, err := os.ReadFile("../../docs/reference/configuration.md")
	require.NoError(t, err)
	sectionOf := func(cmd *kong.Node) string {
		_, rest, _ := strings.Cut(string(reference), "\n## "+cmd.FullPath()+"\n")
		section, _, _ := strings.Cut(rest, "\n## ")
		return section
	}
	synonyms := strings.Fields("json html csv yaml output min-time max-time from to since until at day date")
	requireTenant := []string{"bucket delete-tenant", "bucket erase", "token create"}

	for _, cmd := range newParser(&commands{}).Model.Leaves(true) {
		t.Run(cmd.Path(), func(t *testing.T) {
			require.NotEmpty(t, sectionOf(cmd), "the reference lacks the command")
			section := sectionOf(cmd.Parent) + sectionOf(cmd)

			tenantRequired := false
			for _, f := range visibleFlags(cmd) {
				require.Contains(t, section, "`--"+f.Name+"`")
				require.NotContains(t, synonyms, f.Name, "use --format, --start, --end or --time")

				isTime := slices.Contains([]string{"start", "end", "time"}, f.Name)
				require.Equal(t, isTime, f.Target.Type() == reflect.TypeFor[cliutil.TimeFlag](), "type of --%s", f.Name)
				require.Equal(t, isTime, f.PlaceHolder == "TIME", "placeholder of --%s", f.Name)
				switch f.Name {
				case "format":
					require.Contains(t, []string{"text", "auto"}, f.Default)
					if cmd.Path() != "export" { // It writes files.
						require.Contains(t, f.EnumSlice(), "text")
					}
				case "tenant":
					tenantRequired = f.Required
				}
			}
			require.Equal(t, slices.Contains(requireTenant, cmd.Path()), tenantRequired, "--tenant is required")
		})
	}
}

func TestEveryMistypedCommandGetsASuggestion(t *testing.T) {
	var visit func(*kong.Node)
	visit = func(parent *kong.Node) {
		for _, cmd := range parent.Children {
			t.Run(cmd.Path(), func(t *testing.T) {
				swapped := cmd.Name[1:2] + cmd.Name[:1] + cmd.Name[2:]
				_, _, err := parse(append(strings.Fields(parent.Path()), swapped), io.Discard, io.Discard)
				require.Regexp(t, `did you mean .*"`+cmd.Name+`"`, err)
			})
			visit(cmd)
		}
	}
	visit(newParser(&commands{}).Model.Node)
}

func TestUsageErrors(t *testing.T) {
	for _, tc := range []struct{ name, line, want string }{
		{"typo before flags", "capcity --range=7d", `did you mean "capacity"`},
		{"typo after flags", "--query.timeout=1m serv", `did you mean "serve"`},
		{"typo in help", "help capcity", `did you mean "capacity"`},
		{"missing parent", "doctor", `did you mean "varve gpu doctor"`},
		{"wrong parent", "gpu check", `"varve rules check" or "varve config check"`},
		{"nothing similar", "frobnicate", "unexpected argument frobnicate$"},
		{"surplus argument", "query up log", "unexpected argument log$"},
		{"unknown flag", "version --json", "unknown flag --json$"},
		{"CSV of a report", "capacity --format=csv", "requires --table"},
		{"filter of runs in a report", "capacity --user=ada", "require --table=runs"},
		{"HTML of a table", "capacity --format=html --table=teams", "requires --format=csv"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := execute(t, strings.Fields(tc.line)...)
			require.Regexp(t, tc.want, err)
		})
	}
}
