package bucket

import (
	"io/fs"
	"strings"

	"github.com/varvedb/varve/pkg/series"
)

// ValidName reports whether name can be that of an object: a relative path without empty, "." or ".." elements. Joining
// such a name to a prefix never leaves the prefix. Backslashes are invalid because Azure treats them as slashes.
//
// A Client refuses invalid names. That is only a second line of defense, because path.Join resolves ".." before the
// Client sees it. Code that decodes a name must therefore validate it too.
func ValidName(name string) bool {
	return name != "." && fs.ValidPath(name) && !strings.ContainsAny(name, "\\\x00")
}

// validDir is like ValidName, but also accepts a trailing slash, and "" for the whole bucket.
func validDir(dir string) bool {
	return dir == "" || ValidName(strings.TrimSuffix(dir, "/"))
}

func errInvalidName(name string) error {
	return series.Errorf(series.Internal, "invalid object name %.200q", name)
}
