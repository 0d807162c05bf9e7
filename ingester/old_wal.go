package ingester

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
)

// CheckNoOldWAL fails if a tenant in dir, which is Config.Dir, has a WAL in Prometheus' format. Development builds
// before 0.1 wrote those, and a start would overlook their samples.
func CheckNoOldWAL(dir string) error {
	segments, _ := fs.Glob(os.DirFS(dir), "*/w[ab]l/[0-9]*") // The pattern is valid.
	if len(segments) == 0 {
		return nil
	}
	return fmt.Errorf("%s is the WAL of a development build, which this release cannot read; "+
		"flush the samples with that build, and then move the WAL out of the data directory",
		filepath.Join(dir, path.Dir(segments[0])))
}
