package web

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Link leads from the page of a GPU, a node, a rack or a workload to another tool.
type Link struct {
	Title string `json:"title"`
	// URL has placeholders such as {node}, which src/components/external.tsx fills in.
	URL string `json:"url"`
}

var (
	hasUser          = regexp.MustCompile(`^\w+://[^/?#]*@`)
	placeholder      = regexp.MustCompile(`\{(\w+)\}`)
	placeholderNames = strings.Fields(
		"tenant cluster rack node gpu uuid team namespace workload start end start_ms end_ms")
)

// ParseLink parses a title and a URL, as in "Logs=https://logs.example.com/?host={node}".
func ParseLink(text string) (Link, error) {
	title, url, _ := strings.Cut(text, "=")
	isHTTP := strings.HasPrefix(url, "http://") || strings.HasPrefix(url, "https://")
	if title == "" || !isHTTP {
		return Link{}, errors.New("expected a title and an HTTP URL, such as Logs=https://logs.example.com/?host={node}")
	}
	if hasUser.MatchString(url) {
		return Link{}, errors.New("the URL must have no user or password, because every reader sees it")
	}
	for _, match := range placeholder.FindAllStringSubmatch(url, -1) {
		if !slices.Contains(placeholderNames, match[1]) {
			return Link{}, fmt.Errorf("unknown placeholder %s, want one of %s", match[0], strings.Join(placeholderNames, ", "))
		}
	}
	return Link{Title: title, URL: url}, nil
}
