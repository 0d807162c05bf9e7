package main

import (
	"cmp"
	"io/fs"
	"os"
	"os/exec"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

const site = "https://example.net/blob/abc"

// enterSourceTree changes to a new directory that holds the roots and the given files.
func enterSourceTree(t *testing.T, files map[string]string) {
	tree := fstest.MapFS{"docs": {Mode: fs.ModeDir}, "deploy": {Mode: fs.ModeDir}}
	for _, name := range []string{"LICENSE", "NOTICE", "README.md", "CHANGELOG.md"} {
		tree[name] = &fstest.MapFile{}
	}
	for name, text := range files {
		tree[name] = &fstest.MapFile{Data: []byte(text)}
	}
	t.Chdir(t.TempDir())
	require.NoError(t, os.CopyFS(".", tree))
}

func TestLinks(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{name: "heading", text: "[a](#b)"},
		{name: "other site", text: "[a](https://example.org/a.go)"},
		{name: "deployed file", text: "[a](unit/a.service)"},
		{name: "deployed directory", text: "[a](unit/)"},
		{name: "page among sources", text: "[a](../pkg/README.md#b)"},
		{name: "code", text: "`[a](../pkg/a.go)`\n```\n[a](../pkg/a.go)\n```\n"},
		{"source file", `[é](../pkg/a.go#L3 "title")`, "[é](" + site + `/pkg/a.go#L3 "title")`},
		{"sources beside a page", "[a](../pkg) [b](../pkg/README.md)", "[a](" + site + "/pkg) [b](../pkg/README.md)"},
		{"directory of only sources", "[a](tool)", "[a](" + site + "/deploy/tool)"},
		{"page in test data", "[a](testdata/a.md)", "[a](" + site + "/deploy/testdata/a.md)"},
		{"definition", "[a]: ../pkg/a.go\n", "[a]: " + site + "/pkg/a.go\n"},
		{"several after code", "`x` [`a`](tool) [b](../pkg)", "`x` [`a`](" + site + "/deploy/tool) [b](" + site + "/pkg)"},
	} {
		t.Run(c.name, func(t *testing.T) {
			enterSourceTree(t, map[string]string{
				"deploy/page.md": c.text, "deploy/tool/main.go": "", "deploy/testdata/a.md": "",
				"deploy/unit/a.service": "", "pkg/README.md": "", "pkg/a.go": "",
			})
			require.NoError(t, run([]string{"out", site}))
			got, err := os.ReadFile("out/deploy/page.md")
			require.NoError(t, err)
			require.Equal(t, cmp.Or(c.want, c.text), string(got))
		})
	}
}

func TestPagesAreIncludedIfReachable(t *testing.T) {
	enterSourceTree(t, map[string]string{
		"README.md":     "[a](a/first.md)",
		"a/first.md":    "[b](../b/second.md)",
		"b/second.md":   "[back](../a/first.md)",
		"b/unlinked.md": "",
	})
	require.NoError(t, run([]string{"out", site}))
	require.FileExists(t, "out/a/first.md")
	require.FileExists(t, "out/b/second.md")
	require.NoFileExists(t, "out/b/unlinked.md")
}

func TestLinkToMissingPageFails(t *testing.T) {
	enterSourceTree(t, map[string]string{"README.md": "[a](missing.md)"})
	require.ErrorContains(t, run([]string{"out", site}), "missing.md")
}

func TestUntrackedFilesAreLeftOut(t *testing.T) {
	enterSourceTree(t, map[string]string{".gitignore": "*.token", "deploy/tracked.yaml": "", "deploy/ignored.token": ""})
	require.NoError(t, exec.Command("git", "init").Run())
	require.NoError(t, exec.Command("git", "add", ".").Run())
	require.NoError(t, os.WriteFile("deploy/untracked.yaml", nil, 0o600))

	require.NoError(t, run([]string{"out", site}))
	require.FileExists(t, "out/deploy/tracked.yaml")
	require.NoFileExists(t, "out/deploy/ignored.token")
	require.NoFileExists(t, "out/deploy/untracked.yaml")
}
