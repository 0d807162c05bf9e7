package docs

import (
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/docs/markdown"
)

var repo = os.DirFS("..")

var (
	codeSpanRE = regexp.MustCompile("`[^`]*`")
	citationRE = regexp.MustCompile(`(?:^|[^\w./-])(?:\.\./)*(docs/[\w/-]+\.(?:md|sql))`)
	flagRE     = regexp.MustCompile(`--[a-z][a-z-]*(?:\.[a-z][a-z-]*)+`)
	metricRE   = regexp.MustCompile(`\bvarve_[a-z][a-z0-9_]*`)
)

func TestLinks(t *testing.T) {
	for _, page := range findFiles(t, ".md") {
		for _, link := range markdown.Links(readFile(t, page)) {
			assert.NoError(t, checkLink(repo, page, link.Destination), "%s: link %s", page, link.Destination)
		}
	}
}

func TestAlertsLinkToRunbook(t *testing.T) {
	const site = "https://github.com/varvedb/varve/blob/main/"
	var file struct {
		Groups []struct {
			Rules []struct {
				Alert       string
				Annotations map[string]string
			}
		}
	}
	require.NoError(t, yaml.Unmarshal([]byte(readFile(t, "deploy/prometheus/varve-alerts.yml")), &file))
	require.NotEmpty(t, file.Groups)
	for _, group := range file.Groups {
		for _, r := range group.Rules {
			link := "docs/guides/runbook.md#" + strings.ToLower(r.Alert)
			assert.Equal(t, site+link, r.Annotations["runbook_url"])
			assert.NoError(t, checkLink(repo, "README.md", link))
		}
	}
}

func TestCitedPagesExist(t *testing.T) {
	for _, name := range findFiles(t, ".go", ".yml", ".yaml", ".sh", ".sql", ".proto", ".service", "Makefile") {
		for _, match := range citationRE.FindAllStringSubmatch(readFile(t, name), -1) {
			_, err := fs.Stat(repo, match[1])
			assert.NoError(t, err, "%s refers to a missing documentation page", name)
		}
	}
}

func TestMentionedFlagsExist(t *testing.T) {
	checkMentions(t, flagRE, "docs/reference/configuration.md")
}

func TestMentionedMetricsExist(t *testing.T) {
	checkMentions(t, metricRE, "docs/reference/metrics.md")
}

func TestMarkdownParsing(t *testing.T) {
	const page = "# The `a_b` flag, v1.0\n[one](a.md#b) [two\nlines](c.md \"title\") `[span](x)`\n" +
		"```sh\n# comment [block](y)\n```\n## Notes\n## Notes\n[ref]: d.md\n"
	var destinations []string
	for _, link := range markdown.Links(page) {
		destinations = append(destinations, link.Destination)
	}
	assert.Equal(t, []string{"a.md#b", "c.md", "d.md"}, destinations)
	assert.Equal(t, []string{"the-a_b-flag-v10", "notes", "notes-1"}, markdown.Anchors(page))
}

// checkMentions checks that every match of re in the user documentation also occurs in a generated reference.
func checkMentions(t *testing.T, re *regexp.Regexp, reference string) {
	known := re.FindAllString(strings.ReplaceAll(readFile(t, reference), `\_`, "_"), -1)
	require.NotEmpty(t, known)
	// Two labels, and a metric that users write.
	known = append(known, "varve_tenant", "varve_sum_of", "varve_ignore_stalls")
	for _, page := range findFiles(t, ".md") {
		if page != "README.md" && !strings.HasPrefix(page, "docs/") {
			continue
		}
		for _, name := range re.FindAllString(readFile(t, page), -1) {
			if !slices.Contains(known, name) {
				t.Errorf("%s mentions %s, which is not in %s", page, name, reference)
			}
		}
	}
}

// checkLink returns an error if a relative link on page refers to a file or heading that tree lacks.
func checkLink(tree fs.FS, page, link string) error {
	u, err := url.Parse(link)
	if err != nil || u.IsAbs() {
		return err
	}
	target := markdown.Target(page, u)
	if _, err := fs.Stat(tree, target); err != nil {
		return err
	}
	if u.Fragment == "" || path.Ext(target) != ".md" {
		return nil
	}
	text, err := fs.ReadFile(tree, target)
	if err != nil {
		return err
	}
	if !slices.Contains(markdown.Anchors(string(text)), u.Fragment) {
		return fmt.Errorf("%s has no heading #%s", target, u.Fragment)
	}
	return nil
}

// findFiles returns the files whose names end in one of the suffixes, relative to the repository root. It skips .git
// and the directories that .gitignore lists in the form /dir/.
func findFiles(t *testing.T, suffixes ...string) []string {
	ignored := append(strings.Fields(readFile(t, ".gitignore")), "/.git/")
	var names []string
	err := fs.WalkDir(repo, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && slices.Contains(ignored, "/"+name+"/") {
			return fs.SkipDir
		}
		if d.Type().IsRegular() && slices.ContainsFunc(suffixes, func(s string) bool { return strings.HasSuffix(name, s) }) {
			names = append(names, name)
		}
		return nil
	})
	require.NoError(t, err)
	require.NotEmpty(t, names)
	return names
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	content, err := fs.ReadFile(repo, name)
	require.NoError(t, err)
	return string(content)
}
