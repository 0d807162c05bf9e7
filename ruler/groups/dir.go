package groups

import (
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/varvedb/varve/pkg/input"
)

var (
	ruleFileName = regexp.MustCompile(`(?i)^[^/]+\.(yml|yaml|json|rules)$`)
	// setAside matches the names of documentation, and of the copies that tools and people put aside.
	setAside = regexp.MustCompile(`(?i)^readme|~$|#$|\.(md|new|tmp|bak|old|orig|disabled|dpkg-\w+|rpm\w+)$`)
	// ruleKeys matches a key that every rule file or source file has.
	ruleKeys = regexp.MustCompile(`(?m)\bgroups["']?\s*:|^source:|"source"\s*:`)
)

// ReadDir returns an encoding of the rule files in DIR/<tenant> for LoadDir. It is equal for equal files. It includes
// the names of files that have rules, but the wrong name or place, so that LoadDir reports them.
func ReadDir(dir string) ([]byte, error) {
	files := map[string][]byte{}
	if err := readRuleFiles(dir, "", files); err != nil {
		return nil, err
	}
	return json.Marshal(files)
}

// maxDirDepth ends a cycle of symbolic links.
const maxDirDepth = 8

// readRuleFiles adds the files in and below the subdirectory sub to files, by their path from dir.
func readRuleFiles(dir, sub string, files map[string][]byte) error {
	entries, err := os.ReadDir(filepath.Join(dir, sub))
	if err != nil {
		return err
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), ".") { // Kubernetes keeps the versions of a volume in hidden directories.
			continue
		}
		key := path.Join(sub, e.Name())
		file := filepath.Join(dir, key)
		depth := strings.Count(key, "/") // 0 for a tenant's directory, and 1 for its files.
		info, statErr := os.Stat(file)   // It follows the links of a Kubernetes volume.
		switch {
		case depth == 0 && (statErr != nil || info.IsDir()):
			err = readRuleFiles(dir, key, files)
		case depth == 1 && ruleFileName.MatchString(e.Name()):
			files[key], err = os.ReadFile(file)
		case depth == 0 && ruleFileName.MatchString(e.Name()):
			files[key] = nil
		case statErr != nil || setAside.MatchString(e.Name()):
		case info.IsDir() && depth < maxDirDepth:
			_ = readRuleFiles(dir, key, files) // Nothing in it would be loaded, so it need not be readable.
		case hasRules(file, info):
			files[key] = nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// hasRules tells misplaced rules from scripts, licenses and promtool's tests, which may lie beside rule files.
func hasRules(file string, info fs.FileInfo) bool {
	if !info.Mode().IsRegular() {
		return false
	}
	f, err := os.Open(file)
	if err != nil {
		return false
	}
	defer f.Close()
	head, _ := io.ReadAll(io.LimitReader(f, 64<<10))
	text, _ := input.Text(head) // The limit may cut a character in two.
	return ruleKeys.Match(text)
}

// checkRuleFileName returns an error unless a file in a tenant's directory is one that is loaded.
func checkRuleFileName(file string) error {
	if ruleFileName.MatchString(file) {
		return nil
	}
	return fmt.Errorf("%s has rules, but is not loaded; move it to a name such as gpus.yml directly in the tenant's "+
		"directory, or add .disabled to its name", file)
}
