package bucket

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/varvedb/varve/pkg/disk"
)

// identityFile names a bucket that is a folder.
const identityFile = ".varve-bucket"

// CheckSame returns an error if a bucket that is a folder is another one than before, by what the file note remembers: a file system that is not
// mounted leaves an empty folder. Other buckets have names, which do not come and go.
func (o *Opened) CheckSame(note string) error {
	if o.LocalDir == "" {
		return nil
	}
	before, err := readText(note)
	if err != nil {
		return err
	}
	mark := filepath.Join(o.LocalDir, identityFile)
	now, err := readText(mark)
	if err != nil {
		return err
	}
	if before != "" && now != before {
		return fmt.Errorf("the bucket's folder %s is another one than before: is it mounted? If it is meant to be another one, remove %s", o.LocalDir, note)
	}
	if now == "" {
		if now, err = identify(mark); err != nil {
			return err
		}
	}
	if before == "" {
		return disk.WriteFile(note, []byte(now))
	}
	return nil
}

// identify gives the bucket a name, unless another process has just done so.
func identify(mark string) (string, error) {
	aside := mark + "-" + rand.Text()
	if err := disk.WriteFile(aside, []byte(rand.Text())); err != nil {
		return "", err
	}
	defer os.Remove(aside)
	err := os.Link(aside, mark)
	if err != nil && !errors.Is(err, fs.ErrExist) {
		err = os.Rename(aside, mark) // not every file system has links
		if err != nil {
			return "", fmt.Errorf("name the bucket: %w", err)
		}
	}
	return readText(mark)
}

func readText(name string) (string, error) {
	content, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return strings.TrimSpace(string(content)), err
}
