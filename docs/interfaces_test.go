package docs

import (
	"flag"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// releasedList has a line for each documented command, flag and path of a release, such as "varve query",
// "varve query --time" or "/api/v1/write". It only grows.
const releasedList = "testdata/released-interfaces.txt"

var release = flag.Bool("release", false, "add the interfaces that are documented now to "+releasedList)

var (
	flagNameRE = regexp.MustCompile(`--[a-z][a-z0-9.-]*`)
	pathRE     = regexp.MustCompile("`(?:[A-Z]+ )?(/[^`? ]+)")
)

func TestChangelogNamesRemovedInterfaces(t *testing.T) {
	current := documentedInterfaces(t)
	released := strings.Split(strings.TrimSpace(readFile(t, "docs/"+releasedList)), "\n")
	if *release {
		all := slices.Compact(slices.Sorted(slices.Values(slices.Concat(released, current))))
		require.NoError(t, os.WriteFile(releasedList, []byte(strings.TrimSpace(strings.Join(all, "\n"))+"\n"), 0o666))
	}
	require.Empty(t, unexplained(released, current, readFile(t, "CHANGELOG.md")),
		`these are no longer documented: restore them, or name them under "### Upgrading" in CHANGELOG.md`)
}

func TestRemovalWithoutUpgradeStepIsFound(t *testing.T) {
	current := documentedInterfaces(t)
	for _, c := range []struct {
		name, released, upgrading string
		explained                 bool
	}{
		{"kept flag", "varve query --time", "", true},
		{"flag of the parent command", "varve bucket ls --format", "", true},
		{"server flag", "varve serve --old", "- Remove `--older`.", false},
		{"named server flag", "varve serve --old", "- Remove `--old`.", true},
		{"flag that another command keeps", "varve version --time", "- `varve query` needs `--time`.", false},
		{"named flag", "varve version --time", "- `varve version` has lost\n  `--time`.", true},
		{"flag and command in different steps", "varve version --time", "- `varve version`\n- `--time`", false},
		{"command", "varve gpu old", "- Replace `varve gpu older`.", false},
		{"flag of a named command", "varve gpu old --node", "- Replace `varve gpu old`.", true},
		{"path", "/api/v1/old", "- Replace `/api/v1/old/too`.", false},
		{"named path", "/api/v1/old", "- Replace `POST /api/v1/old`.", true},
		{"mention in another section", "/api/v1/old", "### Queries\n\n- `/api/v1/old` is faster.", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			missing := unexplained([]string{c.released}, current, "### Upgrading\n\n"+c.upgrading+"\n")
			require.Equal(t, c.explained, len(missing) == 0)
		})
	}
}

// documentedInterfaces returns the entries for releasedList that the references have now.
func documentedInterfaces(t *testing.T) (entries []string) {
	var command string
	for line := range strings.Lines(readFile(t, "docs/reference/configuration.md")) {
		if strings.HasPrefix(line, "## varve ") {
			command = strings.TrimSpace(strings.TrimPrefix(line, "## "))
			entries = append(entries, command)
		}
		if strings.HasPrefix(line, "| `--") {
			names, _, _ := strings.Cut(line, " | ")
			for _, name := range flagNameRE.FindAllString(names, -1) {
				entries = append(entries, command+" "+name)
			}
		}
	}
	return append(entries, submatches(pathRE, readFile(t, "docs/reference/http-api.md"))...)
}

// unexplained returns the released entries that have gone, and that no upgrade step of the changelog names.
func unexplained(released, current []string, changelog string) (entries []string) {
	steps := upgradeSteps(changelog)
	isNamed := func(names ...string) bool {
		return slices.ContainsFunc(steps, func(step []string) bool {
			return !slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(step, name) })
		})
	}
	for _, entry := range released {
		command, name, isFlag := strings.Cut(entry, " --")
		name = "--" + name
		var fine bool
		switch {
		case slices.Contains(current, entry):
			fine = true
		case !isFlag || !slices.Contains(current, command): // The step for a command covers its flags.
			fine = isNamed(command)
		case command == "varve serve":
			fine = isNamed(name)
		default:
			parent := command[:strings.LastIndex(command, " ")]
			fine = slices.Contains(current, parent+" "+name) || isNamed(command, name)
		}
		if !fine {
			entries = append(entries, entry)
		}
	}
	return entries
}

// upgradeSteps returns the code spans and paths of each list item in the sections that are titled "Upgrading".
func upgradeSteps(changelog string) (steps [][]string) {
	for _, section := range regexp.MustCompile(`(?m)^#{2,3} `).Split(changelog, -1) {
		if !strings.HasPrefix(section, "Upgrading\n") {
			continue
		}
		for _, item := range strings.Split(section, "\n- ")[1:] {
			item = strings.Join(strings.Fields(item), " ")
			names := submatches(pathRE, item)
			for _, span := range codeSpanRE.FindAllString(item, -1) {
				names = append(names, strings.Trim(span, "`"))
			}
			steps = append(steps, names)
		}
	}
	return steps
}

func submatches(re *regexp.Regexp, text string) (found []string) {
	for _, match := range re.FindAllStringSubmatch(text, -1) {
		found = append(found, match[1])
	}
	return found
}
