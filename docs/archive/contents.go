package main

import (
	"fmt"
	"io/fs"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/varvedb/varve/docs/markdown"
)

// roots are the files and directories that the archive holds, except for what is only of use beside the source code.
// It also holds every Markdown page that a reader can reach from them.
var roots = []string{"LICENSE", "NOTICE", "README.md", "CHANGELOG.md", "docs", "deploy"}

// needsSources reports whether a file is source code or test data, or builds the image from the source code.
func needsSources(name string) bool {
	isTestData := slices.Contains(strings.Split(name, "/"), "testdata")
	buildsImage := strings.HasPrefix(name, "deploy/Dockerfile") || name == "deploy/compose.yaml"
	return path.Ext(name) == ".go" || isTestData || buildsImage
}

func isPage(name string) bool { return path.Ext(name) == ".md" }

// contents is what the archive takes from the repository. Each file keeps its path.
type contents struct {
	files []string
	// dirs are the directories of the roots that hold any of the files. Other directories are not listed even if they
	// hold a page, because a link to one of them means its source code.
	dirs map[string]bool
}

func chooseContents(repo fs.FS, untracked []string) (*contents, error) {
	c := &contents{dirs: map[string]bool{}}
	belongs := func(name string) bool { return !needsSources(name) && !slices.Contains(untracked, name) }

	for _, root := range roots {
		err := fs.WalkDir(repo, root, func(name string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || !belongs(name) {
				return err
			}
			c.files = append(c.files, name)
			for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
				c.dirs[dir] = true
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}

	// The list grows while it is read, so the links of the added pages are followed too.
	for i := 0; i < len(c.files); i++ {
		page := c.files[i]
		if !isPage(page) {
			continue
		}
		text, err := fs.ReadFile(repo, page)
		if err != nil {
			return nil, fmt.Errorf("read page: %w", err)
		}
		for _, link := range relativeLinks(page, string(text)) {
			if isPage(link.target) && belongs(link.target) && !c.has(link.target) {
				c.files = append(c.files, link.target)
			}
		}
	}
	return c, nil
}

func (c *contents) has(name string) bool { return c.dirs[name] || slices.Contains(c.files, name) }

// relink returns the text of a page, in which the links to what the archive lacks point below site.
func (c *contents) relink(page, text string, site *url.URL) string {
	// Going backward keeps the offsets of the remaining links valid.
	for _, link := range slices.Backward(relativeLinks(page, text)) {
		if c.has(link.target) {
			continue
		}
		online := site.JoinPath(link.target)
		online.Fragment = link.fragment
		text = text[:link.Offset] + online.String() + text[link.Offset+len(link.Destination):]
	}
	return text
}

// relativeLink is a link to a file or directory of the repository.
type relativeLink struct {
	markdown.Link
	target, fragment string
}

func relativeLinks(page, text string) []relativeLink {
	var links []relativeLink
	for _, link := range markdown.Links(text) {
		// TestLinks in docs rejects a destination that does not parse.
		if u, err := url.Parse(link.Destination); err == nil && !u.IsAbs() {
			links = append(links, relativeLink{Link: link, target: markdown.Target(page, u), fragment: u.Fragment})
		}
	}
	return links
}
