// Package docs embeds the runbooks and the pages that they link to, so that Varve can serve them offline. Its tests
// check that the documentation is consistent with the repository.
package docs

import (
	"embed"
	"io/fs"
)

//go:embed glossary.md guides/*.md reference/*.md
var files embed.FS

// Files returns the glossary, the guides and the references, in Markdown.
func Files() fs.FS { return files }
