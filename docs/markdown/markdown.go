// Package markdown finds the links and headings of the repository's Markdown pages, as GitHub renders them.
package markdown

import (
	"fmt"
	"net/url"
	"path"
	"regexp"
	"strings"
)

var (
	codeBlockRE   = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	codeSpanRE    = regexp.MustCompile("`[^`]*`")
	linkRE        = regexp.MustCompile(`(?m)\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)`)
	headingRE     = regexp.MustCompile(`(?m)^#+ +(.+)$`)
	punctuationRE = regexp.MustCompile(`[^\pL\pN _-]`)
)

// Link is the destination of an inline link, an image or a link definition.
type Link struct {
	Destination string
	Offset      int // Of the destination in the page, in bytes.
}

// Links returns the links outside of code, in the order of the page.
func Links(text string) []Link {
	prose := blank(codeSpanRE, blank(codeBlockRE, text))
	var links []Link
	for _, match := range linkRE.FindAllStringSubmatchIndex(prose, -1) {
		// Only one group matches, and the other's offsets are -1: the first for [text](url), and the second for
		// "[name]: url".
		from, to := max(match[2], match[4]), max(match[3], match[5])
		links = append(links, Link{Destination: text[from:to], Offset: from})
	}
	return links
}

// blank overwrites the matches of re with spaces, so that the remaining text keeps its offsets.
func blank(re *regexp.Regexp, text string) string {
	return re.ReplaceAllStringFunc(text, func(match string) string { return strings.Repeat(" ", len(match)) })
}

// Target returns the file or directory to which a relative link on page refers. Like page, the result is relative to
// the repository root.
func Target(page string, link *url.URL) string {
	if link.Path == "" {
		return page
	}
	return path.Join(path.Dir(page), link.Path)
}

// Anchors returns the IDs that GitHub generates for the headings of a page.
func Anchors(text string) []string {
	var ids []string
	seen := map[string]int{}
	for _, match := range headingRE.FindAllStringSubmatch(blank(codeBlockRE, text), -1) {
		id := strings.ReplaceAll(punctuationRE.ReplaceAllString(strings.ToLower(match[1]), ""), " ", "-")
		seen[id]++
		if seen[id] > 1 {
			id = fmt.Sprintf("%s-%d", id, seen[id]-1)
		}
		ids = append(ids, id)
	}
	return ids
}
