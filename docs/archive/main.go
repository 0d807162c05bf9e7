// Command archive writes the manual and the deployment files of a release archive to a directory. scripts/dist.sh runs
// it from the repository root, and adds the binaries and their licenses.
//
// Usage: archive DIRECTORY URL
//
// Links to files that the archive lacks are changed to point below URL, which shows the repository at the release's
// revision.
package main

import (
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "archive:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) != 2 {
		return errors.New("usage: archive DIRECTORY URL")
	}
	dir := args[0]
	site, err := url.Parse(args[1])
	if err != nil {
		return err
	}
	untracked, err := untrackedFiles()
	if err != nil {
		return err
	}
	repo := os.DirFS(".")
	c, err := chooseContents(repo, untracked)
	if err != nil {
		return err
	}
	for _, name := range c.files {
		if err := copyFile(repo, name, filepath.Join(dir, name), c, site); err != nil {
			return fmt.Errorf("copy %s: %w", name, err)
		}
	}
	return nil
}

// untrackedFiles lists the files among the roots that Git does not track, such as a token that was left beside an
// example. A source tree that is not a Git checkout has none.
func untrackedFiles() ([]string, error) {
	if _, err := os.Stat(".git"); errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	cmd := exec.Command("git", append([]string{"ls-files", "--others", "-z", "--"}, roots...)...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("list untracked files: %w", err)
	}
	return strings.Split(string(out), "\x00"), nil
}

// copyFile keeps symbolic links, which the chart has, and the permissions of scripts.
func copyFile(repo fs.FS, name, to string, c *contents, site *url.URL) error {
	info, err := fs.Lstat(repo, name)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
		return err
	}
	if info.Mode().Type() == fs.ModeSymlink {
		target, err := fs.ReadLink(repo, name)
		if err != nil {
			return err
		}
		return os.Symlink(target, to)
	}
	data, err := fs.ReadFile(repo, name)
	if err != nil {
		return err
	}
	if isPage(name) {
		data = []byte(c.relink(name, string(data), site))
	}
	return os.WriteFile(to, data, info.Mode().Perm())
}
